//! The packages under test, and the release that comes after them.

use common::needs::skip_until_release;
use common::rig::text;
use common::{has, skip};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The version that upgrade tests install: the same programs under a higher number.
pub(crate) const NEXT_VERSION: &str = "99.0.0";
/// What a package is made from.
const SOURCES: [&str; 12] = [
    "clients",
    "crates",
    "src",
    "Cargo.toml",
    "Cargo.lock",
    "examples",
    "packaging",
    "systemd",
    "docs",
    "README.md",
    "CHANGELOG.md",
    "LICENSE",
];

/// A kind of package.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    Deb,
    Rpm,
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The directory that cargo builds in.
pub(crate) fn target() -> &'static Path {
    Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap()
}

/// The package of this tree; [`skip`]s if it is missing or older than its sources.
pub(crate) fn package(kind: Kind) -> Option<PathBuf> {
    let package = current_package("packages/dev", kind);
    if package.is_none() {
        skip("the packages");
    }
    package
}

/// Like [`package`], for the optimised Debian package that a release ships.
pub(crate) fn release_package() -> Option<PathBuf> {
    let package = current_package("packages", Kind::Deb);
    if package.is_none() {
        skip_until_release("the release package");
    }
    package
}

fn current_package(dir: &str, kind: Kind) -> Option<PathBuf> {
    let (deb, rpm) = match std::env::consts::ARCH {
        "aarch64" => ("arm64", "aarch64"),
        other => ("amd64", other),
    };
    let name = match kind {
        Kind::Deb => format!("aspen_{VERSION}-1_{deb}.deb"),
        Kind::Rpm => format!("aspen-{VERSION}-1.{rpm}.rpm"),
    };
    let path = target().join(dir).join(name);
    let built = path.metadata().and_then(|metadata| metadata.modified());
    let newest = newest_source();
    if built.is_ok_and(|built| built >= newest) {
        return Some(path);
    }
    None
}

fn newest_source() -> SystemTime {
    let mut left: Vec<PathBuf> = SOURCES.map(|name| root().join(name)).into();
    let mut newest = SystemTime::UNIX_EPOCH;
    while let Some(path) = left.pop() {
        let metadata = path.metadata().unwrap();
        if metadata.is_dir() {
            let entries = std::fs::read_dir(path).unwrap();
            left.extend(entries.map(|entry| entry.unwrap().path()));
        } else {
            newest = newest.max(metadata.modified().unwrap());
        }
    }
    newest
}

/// The package of the next release. Its templates differ, so a test notices if an upgrade
/// overwrites the configuration with them.
pub(crate) fn next(kind: Kind) -> Option<PathBuf> {
    let package = package(kind)?;
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("next-{kind:?}"));
    let (script, programs): (_, &[&str]) = match kind {
        Kind::Deb => (NEXT_DEB, &["dpkg-deb"]),
        Kind::Rpm => (NEXT_RPM, &["rpm2cpio", "cpio", "rpmbuild"]),
    };
    if !has(programs) {
        return None;
    }
    // The first test that needs it makes it for all.
    let lock = std::fs::File::create(dir.with_extension("lock")).unwrap();
    lock.lock().unwrap();
    let next = dir.join("next");
    let modified = |path: &Path| path.metadata().and_then(|about| about.modified()).ok();
    if modified(&next) < modified(&package) {
        let _ = std::fs::remove_dir_all(&dir);
        std::fs::create_dir_all(&dir).unwrap();
        let mut command = Command::new("sh");
        command.args(["-euc", script]).current_dir(&dir);
        command.env("PACKAGE", package).env("VERSION", NEXT_VERSION);
        command.env("SPEC", root().join("packaging/rpm/aspen.spec"));
        let made = command.output().unwrap();
        assert!(made.status.success(), "{}", text(&made.stderr));
    }
    Some(next)
}

const NEXT_DEB: &str = r#"
    dpkg-deb -R "$PACKAGE" tree
    sed -i "s/^Version: .*/Version: 1:$VERSION-1/" tree/DEBIAN/control
    find tree/usr/share/aspen -maxdepth 1 -type f | while read -r template; do
      echo '# Of the next release.' >>"$template"
    done
    dpkg-deb -Znone --root-owner-group -b tree next.deb
    mv next.deb next"#;
const NEXT_RPM: &str = r#"
    mkdir -p tree/usr/lib/debug/.build-id
    cd tree; rpm2cpio "$PACKAGE" | cpio --quiet -id
    cp -a usr/libexec/aspen/usr .; rm -r usr/libexec/aspen/usr; cd ..
    find tree/usr/share/aspen -maxdepth 1 -type f | while read -r template; do
      echo '# Of the next release.' >>"$template"
    done
    rpmbuild --quiet -bb --define "aspen_version $VERSION" --define "staged $PWD/tree" \
      --define 'aspen_maintainer T <t@localhost>' --define 'aspen_date Thu Jan 01 2026' \
      --define 'aspen_license Apache-2.0' \
      --define 'aspen_payload w1.zstdio' --define "_topdir $PWD/work" --define "_rpmdir $PWD" "$SPEC"
    mv */aspen-"$VERSION"-1.*.rpm next"#;
