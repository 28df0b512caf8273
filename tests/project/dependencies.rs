//! What `Cargo.lock` brings: crates that may be linked, from where they should come, in one version
//! each, for the compiler that `Cargo.toml` promises. The rules are those of `deny.toml`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use spdx::{Expression, ParseMode};
use toml_edit::DocumentMut;

/// Where crates come from, besides this repository.
const CRATES_IO: &str = "registry+https://github.com/rust-lang/crates.io-index";

/// Every crate that is compiled here, for the programs and for their tests.
fn crates() -> Vec<Value> {
    let cargo = std::env::var_os("CARGO").expect("cargo runs this");
    let arguments =
        "metadata --locked --offline --format-version 1 --filter-platform x86_64-unknown-linux-gnu";
    let output = Command::new(cargo).args(arguments.split(' ')).output();
    let output = output.unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    let resolved = metadata["resolve"]["nodes"].as_array().unwrap();
    let resolved: BTreeSet<_> = resolved
        .iter()
        .map(|node| node["id"].as_str().unwrap())
        .collect();
    let mut packages = metadata["packages"].as_array().unwrap().clone();
    packages.retain(|package| resolved.contains(package["id"].as_str().unwrap()));
    assert!(packages.len() > 100, "{}", packages.len());
    packages
}

fn rules() -> DocumentMut {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("deny.toml");
    std::fs::read_to_string(path).unwrap().parse().unwrap()
}

fn text(value: &Value, field: &str) -> String {
    value[field].as_str().unwrap_or_default().to_owned()
}

#[test]
fn deny_toml_allows_the_licence_of_every_crate() {
    let rules = rules();
    let allowed = rules["licenses"]["allow"].as_array().unwrap();
    let allowed: BTreeSet<_> = allowed.iter().map(|name| name.as_str().unwrap()).collect();
    for package in crates() {
        let (name, license) = (text(&package, "name"), text(&package, "license"));
        let license = Expression::parse_mode(&license, ParseMode::LAX);
        let license = license.unwrap_or_else(|error| panic!("{name}: {error}"));
        let fits = license.evaluate(|one| {
            let id = one.license.id();
            id.is_some_and(|id| allowed.contains(id.name))
        });
        assert!(fits, "{name}: {license}");
    }
}

#[test]
fn every_crate_comes_from_the_registry_or_from_this_repository() {
    for package in crates() {
        let (name, source) = (text(&package, "name"), text(&package, "source"));
        assert!(source.is_empty() || source == CRATES_IO, "{name}: {source}");
    }
}

#[test]
fn a_crate_has_two_versions_only_if_deny_toml_lists_the_exception() {
    let rules = rules();
    let skipped = rules["bans"]["skip"].as_array().unwrap();
    let skipped: BTreeSet<_> = skipped
        .iter()
        .map(|skip| skip.as_inline_table().unwrap()["crate"].as_str().unwrap())
        .collect();
    let mut versions = BTreeMap::<_, Vec<_>>::new();
    for package in crates() {
        let name = text(&package, "name");
        let version = format!("{name}@{}", text(&package, "version"));
        versions.entry(name).or_default().push(version);
    }
    let mut unused = skipped.clone();
    for versions in versions.values().filter(|versions| versions.len() > 1) {
        let unexplained = versions.iter().filter(|one| !unused.remove(one.as_str()));
        let unexplained: Vec<_> = unexplained.collect();
        assert_eq!(unexplained.len(), 1, "{versions:?}");
    }
    assert!(unused.is_empty(), "there once only: {unused:?}");
}

#[test]
fn a_program_that_only_embeds_the_migration_compiles_no_server() {
    let cargo = std::env::var_os("CARGO").expect("cargo runs this");
    let arguments =
        "tree --locked --offline -p aspen --no-default-features -e normal --prefix none";
    let output = Command::new(cargo).args(arguments.split(' ')).output();
    let tree = String::from_utf8(output.unwrap().stdout).unwrap();
    let names = BTreeSet::from_iter(tree.lines().filter_map(|line| line.split(' ').next()));
    assert!(names.contains("aspen-migration"), "{tree}");
    for name in ["openraft", "axum", "hyper", "aspen-node", "aspen-ctl"] {
        assert!(!names.contains(name), "{name}");
    }
}

/// A dependency that needs a newer compiler would fail only for users of the promised one.
#[test]
fn the_minimum_rust_version_is_new_enough_for_every_crate() {
    let number = |version: &str| -> Vec<u32> {
        let parts = version.split('.').map(|part| part.parse().unwrap());
        parts.chain([0, 0]).take(3).collect()
    };
    let promised = env!("CARGO_PKG_RUST_VERSION");
    for package in crates() {
        if let Some(needed) = package["rust_version"].as_str() {
            let name = text(&package, "name");
            assert!(number(needed) <= number(promised), "{name}: {needed}");
        }
    }
    let readme = include_str!("../../README.md");
    assert!(readme.contains(&format!("Rust ({promised} or newer)")));
}
