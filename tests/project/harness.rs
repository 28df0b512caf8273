//! A test that did not run is not reported as passed, and the run says how to get it to run.

use std::process::Command;

/// A slow test that needs `sqlite3`.
const SLOW_TEST: &str = "a_write_lock_in_the_sqlite_shell";

/// The exit code and the output of this program, where no other program can be found.
fn without_programs(arguments: &[&str], environment: &[(&str, &str)]) -> (Option<i32>, String) {
    let mut tests = Command::new(std::env::current_exe().unwrap());
    tests.args(arguments).env_clear();
    let output = tests.envs(environment.iter().copied()).output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat());
    (output.status.code(), printed.unwrap())
}

#[test]
fn a_test_that_lacks_a_program_is_ignored_and_the_run_names_the_package() {
    let (code, printed) = without_programs(&[SLOW_TEST], &[]);
    assert_eq!(code, Some(0), "{printed}");
    assert!(
        printed.contains("0 passed; 0 failed; 1 ignored"),
        "{printed}"
    );
    let advice = "apt-get install --no-install-recommends sqlite3\n";
    assert!(printed.contains(advice), "{printed}");
}

#[test]
fn a_test_that_lacks_a_program_fails_where_all_tests_are_required() {
    let (code, printed) = without_programs(&[SLOW_TEST], &[("ASPEN_REQUIRE_ALL_TESTS", "1")]);
    assert_eq!(code, Some(101), "{printed}");
    assert!(printed.contains("0 passed; 1 failed"), "{printed}");
    assert!(printed.contains("this needs sqlite3"), "{printed}");
}

#[test]
fn a_slow_test_runs_only_if_it_is_asked_for() {
    let (_, slow_tests) = without_programs(&["--list", "--ignored"], &[]);
    assert!(slow_tests.contains(SLOW_TEST), "{slow_tests}");
    // A filter would ask for it, so all other tests are skipped instead.
    let (_, all_tests) = without_programs(&["--list"], &[]);
    let names = all_tests.lines().filter_map(|it| it.strip_suffix(": test"));
    let others = names.filter(|name| !name.contains(SLOW_TEST));
    let mut arguments = vec!["--exact"];
    arguments.extend(others.flat_map(|name| ["--skip", name]));

    let (code, printed) = without_programs(&arguments, &[]);
    assert_eq!(code, Some(0), "{printed}");
    assert!(printed.contains("0 failed; 1 ignored"), "{printed}");
    assert!(!printed.contains("sqlite3\n"), "{printed}");
    let last_line = printed.lines().last().unwrap();
    assert!(last_line.contains("--include-ignored"), "{printed}");

    let (_, printed) = without_programs(&arguments, &[("ASPEN_REQUIRE_ALL_TESTS", "1")]);
    assert!(printed.contains("this needs sqlite3"), "{printed}");
    arguments.push("--include-ignored");
    let (_, printed) = without_programs(&arguments, &[]);
    assert!(printed.contains("sqlite3\n"), "{printed}");
}
