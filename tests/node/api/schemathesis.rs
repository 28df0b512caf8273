//! Schemathesis generates valid and invalid requests from `/openapi.json`. Every response must be
//! documented, and none may be 5xx.
//!
//! The tool is <https://schemathesis.io>, from PyPI:
//! `python3 -m venv target/schemathesis && target/schemathesis/bin/pip install schemathesis`.

use std::path::{Path, PathBuf};
use std::process::Command;

use common::fixture::{quick_scratch, scratch};
use common::node::node_on;
use common::seed::{choose, is_sampled};

/// Requests for each operation and phase, beside those that follow from the
/// description itself.
fn examples() -> &'static str {
    if is_sampled() { "15" } else { "60" }
}

fn tool() -> Option<PathBuf> {
    let ours = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/schemathesis/bin");
    // `python` is a link to the system's Python, which may have been removed.
    match ours.join("python").exists() {
        true => Some(ours.join("schemathesis")),
        false => common::find("schemathesis"),
    }
}

#[test(slow)]
fn every_response_matches_the_openapi_description() {
    let Some(tool) = tool() else {
        common::skip("tools from PyPI and npm");
        return;
    };
    for backend in choose(1, ["sqlite", "redb"]) {
        // A briefly slow disk causes a 503, which the tool counts as a failure.
        let (dir, work) = (quick_scratch(), scratch());
        let mut node = node_on(&dir).env("ASPEN_STORAGE_BACKEND", backend).start();
        let address = node.ready();
        let run = Command::new(&tool)
            .current_dir(&*work)
            .arg("--config-file")
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/node/api/schemathesis.toml"))
            // All checks run by default. Naming them here would override the exceptions in the file.
            .args(["run", "--no-color", "--max-examples", examples()])
            .arg(format!("--seed={}", common::seed::seed()))
            // A shutdown would make all later requests fail.
            .args(["--exclude-path", "/admin/shutdown"])
            // Override the default address in the description.
            .arg(format!("--url=http://{address}/v1"))
            .arg(format!("http://{address}/openapi.json"))
            .output()
            .unwrap();
        let report = String::from_utf8_lossy(&run.stdout);
        assert!(run.status.success(), "{report}");
        assert!(report.contains(" passed"), "{report}");
        node.stop().with(0);
    }
}
