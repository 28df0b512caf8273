//! Makes the constants of `telemetry::events` from the journal's catalog, which defines the events.

use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;

const CATALOG: &str = "../../systemd/aspen.catalog";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={CATALOG}");
    let (mut constants, mut all) = (String::new(), String::new());
    for entry in std::fs::read_to_string(CATALOG)?.split("\n-- ").skip(1) {
        let mut lines = entry.lines();
        let id = lines.next().unwrap_or_default();
        let mut next = |prefix: &str| lines.next().and_then(|line| line.strip_prefix(prefix));
        let head = next("# ").and_then(|line| line.split_once(':'));
        let ((name, fields), subject) = head.zip(next("Subject: ")).ok_or_else(|| {
            format!("{CATALOG}: `# NAME: FIELDS` and `Subject: ` must follow the id {id}")
        })?;
        let fields: Vec<&str> = fields.split_whitespace().collect();
        writeln!(
            constants,
            "/// {subject}.\npub const {name}: &str = {id:?};"
        )?;
        writeln!(
            all,
            "JournalEvent {{ name: {name:?}, id: {name}, fields: &{fields:?} }},"
        )?;
    }
    let code = format!(
        "{constants}/// Every event, roughly in order from the start of a node to its stop.\n\
         pub const ALL: &[JournalEvent] = &[{all}];"
    );
    let out = std::env::var_os("OUT_DIR").ok_or("cargo sets OUT_DIR")?;
    Ok(std::fs::write(Path::new(&out).join("events.rs"), code)?)
}
