//! A test that did not run is not reported as passed.

use std::process::Command;

/// The exit code and the output of a test that needs `sqlite3`, where no program can be found.
fn without_programs(environment: &[(&str, &str)]) -> (Option<i32>, String) {
    let mut tests = Command::new(std::env::current_exe().unwrap());
    tests.arg("a_write_lock_in_the_sqlite_shell").env_clear();
    let output = tests.envs(environment.iter().copied()).output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat());
    (output.status.code(), printed.unwrap())
}

#[test]
fn a_test_that_lacks_a_program_is_ignored_and_the_run_names_the_package() {
    let (code, printed) = without_programs(&[]);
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
    let (code, printed) = without_programs(&[("ASPEN_REQUIRE_ALL_TESTS", "1")]);
    assert_eq!(code, Some(101), "{printed}");
    assert!(printed.contains("0 passed; 1 failed"), "{printed}");
    assert!(printed.contains("this needs sqlite3"), "{printed}");
}
