//! `packaging/build --pgo` never falls back to a plain build, and no build packages an instrumented
//! program.
//!
//! Scripts stand in for cargo and llvm-profdata, because each real build takes many minutes. The stage
//! `release-package` makes a real one.

use std::process::Command;

use common::finished;
use common::fixture::scratch;

/// Tools with which a build succeeds until it needs the examples. A case replaces one of them.
const TOOLS: &str = r#"
    tool() { printf '#!/bin/bash\n%s\n' "$2" >"tools/$1"; chmod +x "tools/$1"; }
    program() { echo "int $2() { return 0; } int main() { return 0; }" | gcc -xc - -o "$1"; }
    llvm() {
      tool llvm-profdata "case \$1\$2 in
        merge--version) echo '  LLVM version $1.1.0' ;;
        merge--output) echo merged >\"\$3\" ;;
        show*) $2 ;;
      esac"
    }
    cargo_runs() { tool cargo "[ \$1 != run ] || { $1; }"; }
    build() { "$TREE/packaging/build" "$@" deb; }

    major=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
    built=$PWD/target/pgo/optimised/release
    mkdir -p tools $built
    export PATH=$PWD/tools:$PATH CARGO_TARGET_DIR=$PWD/target LLVM_PROFDATA=$PWD/tools/llvm-profdata
    llvm "$major" 'echo "  _ZN5aspen3put17h01E:"'
    cargo_runs 'echo counts >"$LLVM_PROFILE_FILE"'
    for name in aspen-node aspen-migrate aspenctl; do program $built/$name _ZN5aspen3put17h01E; done
"#;

fn assert_refused(script: &str, reason: &str) {
    let dir = scratch();
    let mut bash = Command::new("bash");
    bash.args(["-euc", &format!("{TOOLS}{script}")]);
    bash.current_dir(&*dir)
        .env("TREE", env!("CARGO_MANIFEST_DIR"));
    let run = finished(&bash.output().unwrap());
    assert!(
        run.code == 1 && run.err.contains(reason),
        "{script}: {}",
        run.err
    );
    let made = std::fs::read_dir(dir.join("target/packages"));
    let made = Vec::from_iter(made.into_iter().flatten().map(|file| file.unwrap().path()));
    assert!(made.is_empty(), "{script}: {made:?}");
}

#[test]
fn llvm_profdata_must_be_that_of_the_compiler() {
    assert_refused(
        "rm tools/llvm-profdata; build --pgo",
        "rustup component add llvm-tools",
    );
    assert_refused("llvm 14 true; build --pgo", "is of LLVM 14, but rustc has");
}

#[test]
fn a_training_must_succeed_and_leave_counts() {
    assert_refused("cargo_runs false; build --pgo", "the training has failed");
    assert_refused("cargo_runs true; build --pgo", "has left no counts");
    assert_refused("llvm $major true; build --pgo", "is empty");
}

#[test]
fn a_given_profile_must_fit_the_programs() {
    assert_refused("build --pgo=given", "there is no file");
    assert_refused(
        "touch given; llvm $major false; build --pgo=given",
        "is no profile",
    );
    assert_refused(
        "touch given; llvm $major true; build --pgo=given",
        "is empty",
    );
    assert_refused(
        "touch given; program $built/aspen-node _ZN5aspen3put17h02E; build --pgo=given",
        "does not fit these programs",
    );
}

#[test]
fn a_profile_may_have_more_names_than_fit_into_an_argument() {
    assert_refused(
        r#"touch given; llvm $major 'seq -f "  _ZN5aspen3put17h%02gE:" 10000'
        objcopy --add-section __llvm_prf_cnts=tools/cargo $built/aspenctl
        trap 'rm target/packages/*.profdata' EXIT; build --pgo=given"#,
        // That check comes after the one of the profile.
        "aspenctl is instrumented",
    );
}

#[test]
fn only_optimised_builds_take_a_profile() {
    assert_refused("build --pgo --profile dev", "goes with neither");
    assert_refused("build --pgo --compiled $built", "goes with neither");
}

#[test]
fn an_instrumented_program_is_not_packaged() {
    assert_refused(
        "objcopy --add-section __llvm_prf_cnts=tools/cargo $built/aspenctl; build --compiled $built",
        "aspenctl is instrumented",
    );
}
