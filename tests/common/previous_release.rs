//! The node of the release before this one, built from the commit that `fixtures/previous-release`
//! names.

use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;

use super::skip;
use crate::paths::{repository, target_dir, target_tmp_dir};

const COMMIT_FILE: &str = include_str!("../fixtures/previous-release");
/// How many lines of the build's output a failure shows.
const LAST_LINES: usize = 20;

/// Builds the previous release in this tree's target directory, and with this tree's profiles and
/// lock file, to reuse compiled dependencies. It gets another version and is built as an example, so
/// that it does not overwrite this release's programs. A shallow clone fetches the commit into a
/// separate repository, and stays unchanged.
const BUILD: &str = r#"
    # Root may work in the clone of another user.
    git() { command git -c 'safe.directory=*' "$@"; }
    rm -rf "$DIR"
    mkdir "$DIR"
    if git cat-file -e "$COMMIT^{commit}" 2>/dev/null; then
      git archive --output "$DIR/source.tar" "$COMMIT"
    else
      git init --quiet --bare "$DIR/git"
      git --git-dir "$DIR/git" fetch --quiet --depth 1 "$(git remote get-url origin)" "$COMMIT"
      git --git-dir "$DIR/git" archive --output "$DIR/source.tar" "$COMMIT"
    fi
    profiles='/^\[profile\./,/^$/'
    sed -n "${profiles}p" Cargo.toml >"$DIR/profiles.toml"
    tar -xf "$DIR/source.tar" -C "$DIR"
    cp Cargo.lock "$DIR"
    cd "$DIR"
    sed -i "${profiles}d" Cargo.toml
    cat profiles.toml >>Cargo.toml
    # Without this section, cargo looks for a workspace in the directories above.
    grep -qx '\[workspace\]' Cargo.toml || echo '[workspace]' >>Cargo.toml
    sed -i '0,/^version = "\(.*\)"/s//version = "\1-before"/' Cargo.toml
    cp src/bin/aspen-node.rs "examples/$NAME.rs"
    cargo build --profile "$PROFILE" --example "$NAME"
    cd ..
    rm -rf "$DIR""#;

/// Where `aspen-node` of the release before is; [`skip`]s if it cannot be built. That is done once for
/// each commit, and takes minutes.
pub fn previous_release() -> Option<PathBuf> {
    let commit = COMMIT_FILE
        .lines()
        .find(|line| !line.starts_with('#'))
        .unwrap();
    let name = format!("aspen-node-{}", &commit[..12]);
    let (profile, built) = match cfg!(debug_assertions) {
        true => ("dev", "debug"),
        false => ("release", "release"),
    };
    let scratch = target_tmp_dir();
    let target = target_dir();
    let program = target.join(built).join("examples").join(&name);
    let lock = File::create(scratch.join("previous-release.lock")).unwrap();
    lock.lock().unwrap();
    if program.exists() {
        return Some(program);
    }
    let _ = writeln!(std::io::stderr(), "building the release before, {commit}");
    let mut shell = Command::new("sh");
    shell.args(["-euc", BUILD]);
    shell.current_dir(repository());
    shell.env("DIR", scratch.join("previous-release"));
    shell
        .env("CARGO_TARGET_DIR", target)
        .env("PROFILE", profile);
    shell.env("COMMIT", commit).env("NAME", &name);
    // Cargo sets these variables for a test. They would make the build recompile dependencies.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy().into_owned();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            shell.env_remove(name);
        }
    }
    let ended = shell.output().unwrap();
    if ended.status.success() && program.exists() {
        return Some(program);
    }
    let stderr = String::from_utf8_lossy(&ended.stderr);
    let stderr: Vec<_> = stderr.lines().collect();
    let last = stderr[stderr.len().saturating_sub(LAST_LINES)..].join("\n");
    skip(&format!("the release before, {commit}: {last}"));
    None
}
