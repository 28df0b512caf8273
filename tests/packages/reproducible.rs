//! The same programs give byte-identical packages, for any user, directory and time. Regression
//! test: the packages contained host names and the build time.
//!
//! These tests do not compile twice. docs/internals/packages.md explains how to compare whole builds.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::packages::artifacts::{self, Kind};
use common::disk::is_root;
use common::has;
use common::rig::text;

/// Builds the packages in a copy of the tree. cargo and rustc hang under faketime, so wrappers give
/// them the real clock.
const MAKE: &str = r#"
    mkdir -p "$DIR/tools"
    cp -a "$TREE"/{CHANGELOG.md,Cargo.toml,LICENSE,README.md,clients,docs,examples,packaging,systemd} "$DIR"
    for tool in cargo rustc; do
      printf '#!/bin/sh\nunset LD_PRELOAD\nexec "%s/%s" "$@"\n' "${CARGO%/*}" $tool >"$DIR/tools/$tool"
    done
    chmod +x "$DIR"/tools/*
    export PATH="$DIR/tools:$PATH" CARGO="$DIR/tools/cargo" CARGO_TARGET_DIR="$DIR/target"
    build() { "$@" "$DIR/packaging/build" --profile dev --compiled "$COMPILED"; }
"#;
/// Prints the files, modes and times in which two packages differ.
const DIFFERENCES: &str = r#"
    for side in one two; do
      mkdir $side; cd $side
      case ${!side} in
        *.deb) dpkg-deb --raw-extract "${!side}" tree ;;
        *.rpm) rpm -qp --xml "${!side}" >header; rpm2cpio "${!side}" | cpio --quiet -idm ;;
      esac
      find . -printf '%P %m %t\n' | sort >../$side.list
      cd ..
    done
    diff -r one two || diff one.list two.list || true"#;

fn bash(script: &str, variables: &[(&str, &Path)]) -> String {
    let mut command = Command::new("bash");
    command.args(["-euc", script]);
    command.envs(variables.iter().copied());
    let output = command.output().unwrap();
    assert!(output.status.success(), "{script}{}", text(&output.stderr));
    text(&output.stdout)
}

/// Builds the packages in `dir`. Returns the resulting files by name.
fn make(dir: &Path, how: &str) -> BTreeMap<String, PathBuf> {
    bash(
        &format!("{MAKE}{how}"),
        &[
            ("DIR", dir),
            ("TREE", Path::new(env!("CARGO_MANIFEST_DIR"))),
            ("COMPILED", &artifacts::target().join("debug")),
        ],
    );
    let made = std::fs::read_dir(dir.join("target/packages/dev")).unwrap();
    let made = made.map(|entry| entry.unwrap());
    made.map(|entry| (entry.file_name().into_string().unwrap(), entry.path()))
        .collect()
}

#[test]
fn the_same_programs_make_the_same_packages_byte_for_byte_anywhere_and_at_any_time() {
    // If the packages are up to date, so are the programs that this test uses.
    let [Some(_), Some(_)] = [Kind::Deb, Kind::Rpm].map(artifacts::package) else {
        return;
    };
    if !has(&["faketime"]) || !is_root("a build by another user") {
        return;
    }
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let (here, elsewhere) = (dir.path().join("here"), dir.path().join("some/where/else"));
    let one = make(&here, "build env");
    // This user has no privileges, but can read the clone and the toolchain.
    let two = make(
        &elsewhere,
        "umask 077; export TZ=Asia/Tokyo NO_FAKE_STAT=1
         build unshare --map-user=1000 --map-group=1000 faketime '2031-02-03 04:05:06'",
    );
    assert!(
        one.len() > 2 && one.keys().eq(two.keys()),
        "{one:?} {two:?}"
    );
    for (name, one) in one {
        let two = &two[&name];
        if std::fs::read(&one).unwrap() != std::fs::read(two).unwrap() {
            let work = tempfile::tempdir_in(dir.path()).unwrap();
            let script = format!("cd '{}'{DIFFERENCES}", work.path().display());
            panic!("{name}: {}", bash(&script, &[("one", &one), ("two", two)]));
        }
    }
}
