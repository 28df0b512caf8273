//! The man pages of the package, as `man` formats them.

use std::process::Command;

use common::fixture::scratch;
use common::{finished, has};

use super::artifacts::{Kind, package};

#[test]
fn the_formatter_finds_nothing_to_complain_of() {
    let (Some(package), true) = (package(Kind::Deb), has(&["dpkg-deb", "groff"])) else {
        return;
    };
    let script = r#"
        dpkg-deb -x "$0" .
        for page in usr/share/man/man?/*.gz; do
          basename "$page"
          zcat "$page" | groff -man -Tutf8 -ww -rCHECKSTYLE=3 -z
        done"#;
    let (dir, mut shell) = (scratch(), Command::new("sh"));
    shell.args(["-euc", script]).arg(package).current_dir(&*dir);
    let run = finished(&shell.output().unwrap());
    assert_eq!((run.code, &*run.err, run.out.lines().count()), (0, "", 3));
}
