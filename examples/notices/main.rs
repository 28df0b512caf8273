//! Writes the licence notices of all code that is linked into the programs, and a list of that
//! code:
//!
//! ```text
//! cargo run --example notices -- OUTDIR
//! ```
//!
//! makes `copyright`, paragraphs in Debian's format; `licenses`, an SPDX expression of all; and
//! `sbom.json`, a list for scanners (CycloneDX 1.5). `packaging/build` puts them where they belong. The
//! same tree and compiler give the same files, without the network.
//!
//! If a crate offers the Apache License as a choice, that licence is chosen. Aspen ships its text
//! already, and it requires only the notices in a NOTICE file.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

mod standard_library;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Aspen's own licence covers these.
const OWN_CRATES: [&str; 6] = [
    "aspen",
    "aspen-base",
    "aspen-client",
    "aspen-ctl",
    "aspen-migration",
    "aspen-node",
];

const APACHE: &str = "Apache-2.0";
/// A phrase that occurs only in the text of the Apache License.
const APACHE_TERMS: &str = "TERMS AND CONDITIONS FOR USE, REPRODUCTION";

/// Prefixes of the names of licence and notice files.
const LEGAL: [&str; 6] = [
    "license",
    "licence",
    "copying",
    "copyright",
    "notice",
    "unlicense",
];

/// A crate that the programs are linked with.
struct Crate {
    name: String,
    version: String,
    /// Its licences as an SPDX expression.
    license: String,
    authors: Vec<String>,
    /// The names and texts of its licence files, including those of bundled C sources.
    legal: BTreeMap<String, String>,
}

fn main() -> Result<()> {
    let dir = std::env::args_os().nth(1).ok_or("usage: notices OUTDIR")?;
    let dir = Path::new(&dir);
    std::fs::create_dir_all(dir)?;
    let mut crates = linked()?;
    for part in standard_library::parts()? {
        // The standard library may contain a crate that the programs use too.
        let is_same = |one: &Crate| (&one.name, &one.version) == (&part.name, &part.version);
        if !crates.iter().any(is_same) {
            crates.push(part);
        }
    }
    std::fs::write(dir.join("copyright"), copyright(&crates)?)?;
    std::fs::write(dir.join("licenses"), licenses(&crates))?;
    let sbom = serde_json::to_string_pretty(&sbom(&crates)?)?;
    std::fs::write(dir.join("sbom.json"), sbom)?;
    Ok(())
}

/// All crates that are linked into the programs: no build dependencies, dev-dependencies or macros.
fn linked() -> Result<Vec<Crate>> {
    let tree = "tree --locked --edges normal,no-proc-macro --prefix none --no-dedupe --format {p}";
    let tree = stdout_of(&cargo(), tree)?;
    let mut names: BTreeSet<_> = tree
        .lines()
        .filter_map(|line| {
            let (name, rest) = line.split_once(" v")?;
            Some((name, rest.split(' ').next()?))
        })
        .collect();
    names.retain(|(name, _)| !OWN_CRATES.contains(name));
    let host = stdout_of("rustc", "-vV")?;
    let host = host.lines().find_map(|line| line.strip_prefix("host: "));
    let host = host.ok_or("rustc does not say what it compiles for")?;
    let metadata = format!("metadata --locked --format-version=1 --filter-platform={host}");
    let metadata: Value = serde_json::from_str(&stdout_of(&cargo(), &metadata)?)?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let packages = metadata["packages"].as_array();
    let mut crates = Vec::new();
    for package in packages.into_iter().flatten() {
        let (name, version) = (text(&package["name"]), text(&package["version"]));
        if !names.contains(&(name.as_str(), version.as_str())) {
            continue;
        }
        let manifest = text(&package["manifest_path"]);
        let dir = Path::new(&manifest).parent();
        let authors = package["authors"].as_array();
        crates.push(Crate {
            name,
            version,
            license: spdx(&text(&package["license"])),
            authors: authors.into_iter().flatten().map(text).collect(),
            legal: legal(dir.ok_or("a crate without a directory")?)?,
        });
    }
    borrow_licences_from_sys_crates(&mut crates);
    match crates.len() == names.len() {
        true => Ok(crates),
        false => Err(format!("cargo knows {} of {} crates", crates.len(), names.len()).into()),
    }
}

/// A crate `NAME` without a licence file gets the files of `libNAME-sys`, if that has the same
/// version and licence: both are then parts of one release. mimalloc is published like that.
fn borrow_licences_from_sys_crates(crates: &mut [Crate]) {
    let release = |one: &Crate, name: String| (name, one.version.clone(), one.license.clone());
    let files: BTreeMap<_, _> = crates
        .iter()
        .map(|one| (release(one, one.name.clone()), one.legal.clone()))
        .collect();
    for one in crates.iter_mut().filter(|one| one.legal.is_empty()) {
        if let Some(files) = files.get(&release(one, format!("lib{}-sys", one.name))) {
            one.legal.clone_from(files);
        }
    }
}

/// Converts the old `A/B` notation to an SPDX expression.
fn spdx(license: &str) -> String {
    license.replace(" / ", " OR ").replace('/', " OR ")
}

/// The files about licences in a directory: their names and texts.
fn legal(top: &Path) -> Result<BTreeMap<String, String>> {
    let (mut found, mut left) = (BTreeMap::new(), vec![top.to_owned()]);
    while let Some(dir) = left.pop() {
        for entry in std::fs::read_dir(dir)? {
            let path = entry?.path();
            let name = path.file_name().unwrap_or_default();
            let name = name.to_string_lossy().to_lowercase();
            if path.is_dir() {
                left.push(path);
            } else if LEGAL.iter().any(|begin| name.starts_with(begin)) && !name.ends_with(".rs") {
                let text = String::from_utf8_lossy(&std::fs::read(&path)?).replace('\r', "");
                found.insert(path.strip_prefix(top)?.display().to_string(), text);
            }
        }
    }
    Ok(found)
}

fn cargo() -> String {
    std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned())
}

/// Runs a program in this package's directory and returns its standard output.
fn stdout_of(program: &str, arguments: &str) -> Result<String> {
    let mut command = Command::new(program);
    command
        .args(arguments.split(' '))
        .current_dir(env!("CARGO_MANIFEST_DIR"));
    let output = command.output()?;
    match output.status.success() {
        true => Ok(String::from_utf8(output.stdout)?),
        false => Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr)).into()),
    }
}

impl Crate {
    /// Whether the Apache License alone is enough.
    fn offers_apache(&self) -> bool {
        !self.license.contains(" AND ") && self.license.split(" OR ").any(|one| one == APACHE)
    }

    /// The texts that must go with the programs.
    fn notices(&self) -> Result<BTreeSet<String>> {
        let mut texts = self.legal.clone();
        if self.offers_apache() {
            let is_notice = |name: &str| name.contains("NOTICE") || name.contains("THIRD-PARTY");
            texts.retain(|name, _| is_notice(name));
        } else if texts.is_empty() {
            return Err(format!(
                "{} {}: no text of {}",
                self.name, self.version, self.license
            )
            .into());
        }
        // The package contains the Apache License already.
        texts.retain(|_, text| !text.contains(APACHE_TERMS));
        Ok(texts
            .into_values()
            .map(|text| text.trim().to_owned())
            .collect())
    }

    /// The copyright holders from the crate's licence files, or else the authors from its manifest.
    /// The standard library gets both.
    fn holders(&self) -> BTreeSet<String> {
        let texts = self.legal.values().map(String::as_str);
        let texts = texts.collect::<Vec<_>>().join("\n");
        let is_holder = |line: &&str| {
            line.starts_with("Copyright") && line.contains(|c: char| c.is_ascii_digit())
        };
        // Some list them with an "or" at the end of each line.
        let lines = texts
            .lines()
            .map(|line| line.trim().trim_end_matches(" or"));
        let lines = lines.filter(is_holder);
        let mut holders: BTreeSet<_> = lines.map(str::to_owned).collect();
        if holders.is_empty() || self.name == standard_library::NAME {
            holders.extend(self.authors.iter().cloned());
        }
        if holders.is_empty() {
            holders.insert(format!("The authors of {}", self.name));
        }
        holders
    }
}

/// A paragraph for all crates under the Apache License, and one for each of the others.
fn copyright(crates: &[Crate]) -> Result<String> {
    let mut text = String::new();
    let (apache, others): (Vec<_>, Vec<_>) = crates.iter().partition(|one| one.offers_apache());
    paragraph(&mut text, &apache, APACHE)?;
    for one in others {
        // Texts of the same licence name different holders, so each text gets its own licence name.
        let names = one
            .license
            .replace(" AND ", "-and-")
            .replace(" OR ", "-or-");
        paragraph(&mut text, &[one], &format!("{names}-of-{}", one.name))?;
    }
    Ok(text)
}

fn paragraph(text: &mut String, crates: &[&Crate], license: &str) -> Result<()> {
    let (mut holders, mut notices) = (BTreeSet::new(), BTreeSet::new());
    text.push_str("\nFiles:");
    for one in crates {
        writeln!(text, " {}-{}/*", one.name, one.version)?;
        holders.extend(one.holders());
        notices.extend(one.notices()?);
    }
    let holders = holders.into_iter().collect::<Vec<_>>().join("\n ");
    let notices = notices.into_iter().collect::<Vec<_>>().join("\n\n");
    writeln!(text, "Copyright: {holders}\nLicense: {license}")?;
    // The text of the Apache License appears once, before all these paragraphs.
    if license == APACHE && !notices.is_empty() {
        writeln!(text, "Comment: Notices that come with them:")?;
    }
    for line in notices.lines().map(str::trim_end) {
        writeln!(text, " {}", if line.is_empty() { "." } else { line })?;
    }
    Ok(())
}

/// The SPDX expression of all licences that apply together.
fn licenses(crates: &[Crate]) -> String {
    let mut all = BTreeSet::from([APACHE]);
    for one in crates.iter().filter(|one| !one.offers_apache()) {
        // Take the last alternative: the first may be "Unlicense", which some lawyers reject.
        all.extend(
            one.license
                .split(" AND ")
                .filter_map(|part| part.trim_matches(['(', ')']).split(" OR ").last()),
        );
    }
    all.into_iter().collect::<Vec<_>>().join(" AND ")
}

fn sbom(crates: &[Crate]) -> Result<Value> {
    let lock = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.lock"))?;
    let checksum = |one: &Crate| {
        let entry = format!("name = \"{}\"\nversion = \"{}\"\n", one.name, one.version);
        let entry = lock
            .split("\n\n")
            .find(|package| package.contains(&entry))?;
        let (_, rest) = entry.split_once("checksum = \"")?;
        rest.split('"').next()
    };
    let (itself, crates): (Vec<_>, Vec<_>) = crates
        .iter()
        .partition(|one| one.name == standard_library::NAME);
    let mut components: Vec<_> = crates
        .into_iter()
        .map(|one| {
            let purl = format!("pkg:cargo/{}@{}", one.name, one.version);
            let hashes = checksum(one).map(|sum| json!({"alg": "SHA-256", "content": sum}));
            json!({
                "type": "library", "bom-ref": purl, "purl": purl, "name": one.name, "version": one.version,
                "licenses": [{"expression": one.license}], "hashes": hashes.into_iter().collect::<Vec<_>>(),
            })
        })
        .collect();
    // The standard library is in no registry, so scanners identify it by its CPE name.
    for one in itself {
        let cpe = format!("cpe:2.3:a:rust-lang:rust:{}:*:*:*:*:*:*:*", one.version);
        components.push(json!({
            "type": "library", "bom-ref": one.name, "name": one.name, "version": one.version,
            "licenses": [{"expression": one.license}], "cpe": cpe,
        }));
    }
    // It is bundled in libsqlite3-sys.
    let sqlite = rusqlite::version();
    components.push(json!({
        "type": "library", "bom-ref": "sqlite", "name": "sqlite", "version": sqlite,
        "cpe": format!("cpe:2.3:a:sqlite:sqlite:{sqlite}:*:*:*:*:*:*:*"),
    }));
    let (name, version) = (env!("CARGO_PKG_NAME"), env!("CARGO_PKG_VERSION"));
    let itself =
        json!({"type": "application", "bom-ref": "aspen", "name": name, "version": version});
    Ok(json!({
        "bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1,
        "metadata": {"component": itself}, "components": components,
    }))
}
