//! What is in the packages, and what the distributions' own checkers say of them.

use crate::packages::artifacts::{Kind, package};
use common::has;
use common::rig::text;
use std::collections::BTreeSet;
use std::process::Command;

/// A program's standard output and error; `None` if the program is not installed.
fn output_of(program: &str, arguments: &[&str]) -> Option<String> {
    let output = has(&[program]).then(|| Command::new(program).args(arguments).output())?;
    let output = output.unwrap();
    Some(text(&output.stdout) + &text(&output.stderr))
}

/// The plain files in a package.
fn files(kind: Kind) -> Option<BTreeSet<String>> {
    let package = package(kind)?;
    let package = package.to_str().unwrap();
    let listed = match kind {
        Kind::Deb => output_of("dpkg-deb", &["--contents", package])?,
        Kind::Rpm => output_of("rpm", &["-qplv", package])?,
    };
    let plain = listed.lines().filter(|line| line.starts_with('-'));
    let path = |line: &str| {
        let path = line.split_whitespace().last().unwrap();
        path.strip_prefix('.').unwrap_or(path).to_owned()
    };
    Some(plain.map(path).collect())
}

/// The files that both packages install under the same names.
const COMMON: [&str; 56] = [
    "/usr/bin/aspen-migrate",
    "/usr/bin/aspen-node",
    "/usr/bin/aspenctl",
    "/usr/lib/systemd/catalog/aspen.catalog",
    "/usr/lib/systemd/system/aspen-backup.service",
    "/usr/lib/systemd/system/aspen-backup.timer",
    "/usr/lib/systemd/system/aspen-backup@.service",
    "/usr/lib/systemd/system/aspen-node.service",
    "/usr/lib/systemd/system/aspen-node@.service",
    "/usr/lib/systemd/system/aspen-renew.service",
    "/usr/lib/systemd/system/aspen-renew.timer",
    "/usr/lib/systemd/system-preset/50-aspen.preset",
    "/usr/lib/sysusers.d/aspen.conf",
    "/usr/lib/tmpfiles.d/aspen.conf",
    "/usr/libexec/aspen/backup-nodes",
    "/usr/libexec/aspen/check-host",
    "/usr/libexec/aspen/restart-nodes",
    "/usr/libexec/aspen/set-up",
    "/usr/share/aspen/aspen-node.default",
    "/usr/share/aspen/config.toml",
    "/usr/share/aspen/grafana/aspen.json",
    "/usr/share/aspen/legacy-package.sh",
    "/usr/share/aspen/logrotate",
    "/usr/share/aspen/needrestart.conf",
    "/usr/share/aspen/prometheus/aspen.rules.yml",
    "/usr/share/bash-completion/completions/aspen-migrate",
    "/usr/share/bash-completion/completions/aspen-node",
    "/usr/share/bash-completion/completions/aspenctl",
    "/usr/share/doc/aspen/README.md",
    "/usr/share/doc/aspen/clients/python/aspen_client/_client.py",
    "/usr/share/doc/aspen/clients/python/pyproject.toml",
    "/usr/share/doc/aspen/docs/README.md",
    "/usr/share/doc/aspen/docs/develop/http-api.md",
    "/usr/share/doc/aspen/docs/get-started/install.md",
    "/usr/share/doc/aspen/docs/internals/design.md",
    "/usr/share/doc/aspen/docs/operate/troubleshooting.md",
    "/usr/share/doc/aspen/docs/pictures/architecture.svg",
    "/usr/share/doc/aspen/docs/pictures/migration.svg",
    "/usr/share/doc/aspen/docs/pictures/status-page.png",
    "/usr/share/doc/aspen/docs/reference/benchmarks.md",
    "/usr/share/doc/aspen/docs/reference/compatibility.md",
    "/usr/share/doc/aspen/docs/reference/glossary.md",
    "/usr/share/doc/aspen/docs/reference/journal.md",
    "/usr/share/doc/aspen/docs/reference/metrics.md",
    "/usr/share/doc/aspen/examples/python/app.py",
    "/usr/share/doc/aspen/packaging/examples/Caddyfile",
    "/usr/share/doc/aspen/packaging/examples/ansible/roles/aspen/tasks/main.yml",
    "/usr/share/doc/aspen/packaging/examples/compose.yaml",
    "/usr/share/doc/aspen/packaging/examples/haproxy.cfg",
    "/usr/share/doc/aspen/packaging/examples/nginx.conf",
    "/usr/share/fish/vendor_completions.d/aspen-migrate.fish",
    "/usr/share/fish/vendor_completions.d/aspen-node.fish",
    "/usr/share/fish/vendor_completions.d/aspenctl.fish",
    "/usr/share/man/man1/aspen-migrate.1.gz",
    "/usr/share/man/man1/aspenctl.1.gz",
    "/usr/share/man/man8/aspen-node.8.gz",
];

#[track_caller]
fn assert_holds(kind: Kind, extra: &[&str]) {
    let Some(files) = files(kind) else { return };
    let wanted: BTreeSet<_> = COMMON.iter().chain(extra).copied().collect();
    let found: BTreeSet<_> = files.iter().map(String::as_str).collect();
    // New documentation pages and files of the client libraries and the role need not be listed here.
    let is_page = |path: &str| {
        path.strip_prefix("/usr/share/doc/aspen/")
            .is_some_and(|rest| {
                rest.ends_with(".md")
                    || rest.starts_with("clients/")
                    || rest.starts_with("packaging/examples/ansible/")
            })
    };
    let missing: Vec<_> = wanted.difference(&found).collect();
    let unknown: Vec<_> = found.difference(&wanted).filter(|p| !is_page(p)).collect();
    assert!(
        missing.is_empty() && unknown.is_empty(),
        "{missing:?} {unknown:?}"
    );
}

/// The package has no file in /etc, because dpkg would prompt about it during some upgrade.
#[test]
fn the_debian_package_contains_the_expected_files_and_no_conffile() {
    assert_holds(
        Kind::Deb,
        &[
            "/usr/share/doc/aspen/changelog.Debian.gz",
            "/usr/share/doc/aspen/changelog.gz",
            "/usr/share/doc/aspen/copyright",
            "/usr/share/lintian/overrides/aspen",
            "/usr/share/zsh/vendor-completions/_aspen-migrate",
            "/usr/share/zsh/vendor-completions/_aspen-node",
            "/usr/share/zsh/vendor-completions/_aspenctl",
        ],
    );
}

/// The package has no file in /etc, because rpm would replace or remove it during some upgrade.
#[test]
fn the_rpm_contains_the_expected_files_and_no_configuration_file() {
    assert_holds(
        Kind::Rpm,
        &[
            "/usr/libexec/aspen/usr/bin/aspen-migrate",
            "/usr/libexec/aspen/usr/bin/aspen-node",
            "/usr/libexec/aspen/usr/lib/systemd/system/aspen-node.service",
            "/usr/libexec/aspen/usr/lib/systemd/system/aspen-node@.service",
            "/usr/libexec/aspen/usr/lib/sysusers.d/aspen.conf",
            "/usr/libexec/aspen/usr/lib/tmpfiles.d/aspen.conf",
            "/usr/share/doc/aspen/CHANGELOG.md",
            "/usr/share/licenses/aspen/LICENSE",
            "/usr/share/licenses/aspen/NOTICES",
            "/usr/share/zsh/site-functions/_aspen-migrate",
            "/usr/share/zsh/site-functions/_aspen-node",
            "/usr/share/zsh/site-functions/_aspenctl",
        ],
    );
    let Some(package) = package(Kind::Rpm) else {
        return;
    };
    let Some(config) = output_of("rpm", &["-qpc", package.to_str().unwrap()]) else {
        return;
    };
    assert_eq!(config, "");
}

/// A page that the manual or the journal's catalog names must be installed.
#[test]
fn every_link_of_the_installed_manual_leads_to_an_installed_file() {
    let Some(package) = package(Kind::Deb) else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let [package, root] = [package.as_path(), dir.path()].map(|path| path.to_str().unwrap());
    let Some(errors) = output_of("dpkg-deb", &["--extract", package, root]) else {
        return;
    };
    assert_eq!(errors, "");
    let installed = |path: &str| dir.path().join(path.trim_start_matches('/'));
    let files = files(Kind::Deb).unwrap();
    let pages = files.iter().map(|file| installed(file));
    for page in pages.filter(|path| path.extension().is_some_and(|e| e == "md")) {
        let text = std::fs::read_to_string(&page).unwrap();
        for rest in text.split("](").skip(1) {
            let link = rest.split([')', '#']).next().unwrap();
            let exists = page.parent().unwrap().join(link).exists();
            assert!(exists || link.contains("://"), "{}: {link}", page.display());
        }
    }
    let catalog = installed("/usr/lib/systemd/catalog/aspen.catalog");
    let catalog = std::fs::read_to_string(catalog).unwrap();
    for word in catalog.split_whitespace() {
        if let Some(path) = word.strip_prefix("file://") {
            assert!(files.contains(path), "{word}");
        }
    }
}

/// On an older systemd the units would fail, or lack a part of their sandbox.
#[test]
fn both_packages_demand_a_systemd_that_knows_all_settings_of_the_units() {
    for (kind, program, options, demand) in [
        (
            Kind::Deb,
            "dpkg-deb",
            ["--show", "--showformat=${Depends}"],
            "systemd (>= 252)",
        ),
        (Kind::Rpm, "rpm", ["-qp", "--requires"], "systemd >= 252"),
    ] {
        let Some(package) = package(kind) else {
            continue;
        };
        let arguments = [&options[..], &[package.to_str().unwrap()]].concat();
        let Some(demands) = output_of(program, &arguments) else {
            continue;
        };
        assert!(demands.contains(demand), "{demands}");
    }
}

/// No package is essential for rpm, and the test machines install the RPM without its dependencies.
#[test]
fn the_rpm_requires_the_tools_that_its_scripts_and_units_run() {
    let Some(package) = package(Kind::Rpm) else {
        return;
    };
    let Some(required) = output_of("rpm", &["-qp", "--requires", package.to_str().unwrap()]) else {
        return;
    };
    for tools in ["coreutils", "findutils", "sed", "util-linux"] {
        assert!(required.lines().any(|line| line == tools), "{required}");
    }
}

/// The crates of Rust's standard library that are in the program: its debug information names the
/// directories of their sources.
fn parts_of_the_standard_library() -> BTreeSet<String> {
    let program = std::fs::read(env!("CARGO_BIN_EXE_aspen-node")).unwrap();
    let program = String::from_utf8_lossy(&program);
    let is_name = |c: char| c.is_ascii_alphanumeric() || "-_.+".contains(c);
    let sources = program.split("/cargo/registry/").skip(1);
    let sources = sources.filter_map(|rest| rest.split_once('/'));
    // Our own dependencies are in `src`, and those of the standard library in a directory named by a hash.
    let directories = sources.filter(|(registry, _)| *registry != "src");
    directories
        .map(|(_, rest)| rest.chars().take_while(|c| is_name(*c)).collect())
        .collect()
}

/// MIT, ISC, BSD and other licences require their notices to be distributed with the programs.
#[test]
fn the_package_and_the_sbom_list_the_licence_of_every_linked_crate() {
    let Some(package) = package(Kind::Deb) else {
        return;
    };
    let path = "./usr/share/doc/aspen/copyright";
    let script = format!(
        "dpkg-deb --fsys-tarfile '{}' | tar -xO {path}",
        package.display()
    );
    let Some(copyright) = output_of("sh", &["-c", &script]) else {
        return;
    };
    let sbom = package.with_file_name(format!("aspen-{}.cdx.json", env!("CARGO_PKG_VERSION")));
    let sbom: serde_json::Value = serde_json::from_slice(&std::fs::read(sbom).unwrap()).unwrap();
    let components = sbom["components"].as_array().unwrap();
    assert!(components.len() > 100, "{}", components.len());
    let mut listed = BTreeSet::new();
    for component in components {
        let (name, version) = (&component["name"], &component["version"]);
        let (name, version) = (name.as_str().unwrap(), version.as_str().unwrap());
        let named = copyright.contains(&format!(" {name}-{version}/*\n"));
        assert!(named || name == "sqlite", "{name} {version}");
        assert!(listed.insert(format!("{name}-{version}")), "{name} twice");
    }
    // cargo does not list these crates.
    let parts = parts_of_the_standard_library();
    assert!(parts.len() > 3, "{parts:?}");
    assert!(parts.is_subset(&listed), "{parts:?}");
    assert!(listed.iter().any(|name| name.starts_with("rust-std-")));
    for holder in [
        "Tokio Contributors",
        "Brian Smith",
        "Microsoft Corporation",
        "The Rust Project Developers",
        "Unicode, Inc.",
    ] {
        assert!(copyright.contains(holder), "{holder}");
    }
    let permission = "this permission notice shall be included";
    assert!(copyright.contains(permission), "{permission}");
}

#[test]
fn lintian_reports_no_problems() {
    let Some(package) = package(Kind::Deb) else {
        return;
    };
    let package = package.to_str().unwrap();
    let options = [
        "--allow-root",
        "--pedantic",
        "--display-info",
        // Only the tests' package is uncompressed.
        "--suppress-tags=uses-no-compression-for-control-tarball,uses-no-compression-for-data-tarball",
        package,
    ];
    let Some(found) = output_of("lintian", &options) else {
        return;
    };
    assert_eq!(found.trim(), "");
}

#[test]
fn rpmlint_reports_no_errors_or_warnings() {
    let Some(package) = package(Kind::Rpm) else {
        return;
    };
    let config = concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/rpm/rpmlint.toml");
    let Some(found) = output_of("rpmlint", &["-c", config, package.to_str().unwrap()]) else {
        return;
    };
    assert!(found.contains(" 0 errors, 0 warnings"), "{found}");
}
