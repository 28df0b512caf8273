//! Rules for the source that Clippy does not check, such as which module may use which library.

use std::path::{Path, PathBuf};

/// The folders in `crates`.
pub(crate) const CRATES: [&str; 4] = ["base", "migration", "node", "ctl"];

/// Calls that sync, change or open files, and that `clippy.toml` does not list.
const CHANGES_FILES: [&str; 8] = [
    ".sync_all(",
    ".sync_data(",
    "renameat",
    "linkat",
    "mkdirat",
    "openat",
    "unistd::unlink",
    "fcntl::open",
];

/// A source file.
pub(crate) struct Source {
    /// From the root of the repository.
    pub(crate) path: PathBuf,
    text: String,
    /// The text without comments and without what only tests compile.
    pub(crate) code: String,
}

impl Source {
    /// The module right below its crate's root that it belongs to: `bin` for the
    /// programs, `lib` for the root itself.
    fn module(&self) -> String {
        let mut parts = self.path.iter().skip_while(|part| *part != "src");
        let first = parts.nth(1).unwrap_or_default().to_str().unwrap();
        first.trim_suffix(".rs").to_owned()
    }
}

/// Every Rust file of the programs and their crates.
fn sources() -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut found = Vec::new();
    let mut left = vec![root.join("src")];
    left.extend(CRATES.map(|name| root.join("crates").join(name).join("src")));
    while let Some(dir) = left.pop() {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                left.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let text = std::fs::read_to_string(&path).unwrap();
                found.push(Source {
                    path: path.strip_prefix(root).unwrap().to_owned(),
                    code: code(&text),
                    text,
                });
            }
        }
    }
    assert!(!found.is_empty());
    found
}

/// The code of the library and the programs, without their tests.
pub(crate) fn code_of_src() -> Vec<Source> {
    let mut found = sources();
    let is_test = |path: &Path| {
        path.iter()
            .any(|part| part == "tests" || part == "tests.rs" || part == "samples.rs")
    };
    found.retain(|source| !is_test(&source.path));
    found
}

/// `text` without comments and without the tests at its end.
fn code(text: &str) -> String {
    let tests = text.find("#[cfg(test)]\nmod tests {");
    let lines = text[..tests.unwrap_or(text.len())].lines();
    let uncommented = lines.map(|line| line.split("//").next().unwrap());
    uncommented.collect::<Vec<_>>().join("\n")
}

#[track_caller]
pub(crate) fn assert_none(found: &[String], what: &str) {
    assert!(found.is_empty(), "{what}:\n  {}", found.join("\n  "));
}

/// The manifests say which crate may use a library. This says which of its modules may.
#[test]
fn libraries_are_used_only_by_their_modules() {
    let only = [
        ("bincode", ["model", "protocol"].as_slice()),
        ("openraft", &["raft"]),
        ("rusqlite", &["sqlite", "store"]),
        ("redb", &["redb", "raft_log", "migration", "store"]),
        ("redb2", &["redb"]),
        ("figment", &["config"]),
        ("toml_edit", &["config"]),
        ("sd_notify", &["os"]),
    ];
    let mut wrong = Vec::new();
    for source in code_of_src() {
        for (name, allowed) in only {
            let named = source
                .code
                .match_indices(&format!("{name}::"))
                .any(|(at, _)| {
                    let before = &source.code[..at];
                    // `super::redb::` is a module of ours of the same name.
                    !before.ends_with("::")
                        && !before.ends_with(|c: char| c.is_alphanumeric() || c == '_')
                });
            if named && !allowed.contains(&source.module().as_str()) {
                wrong.push(format!("{} names {name}", source.path.display()));
            }
        }
    }
    assert_none(&wrong, "out of place");
}

#[test]
fn the_migration_plan_does_no_input_or_output() {
    let pure = [
        "decide/table",
        "rules/mod",
        "rules/steps",
        "rules/node_checks",
        "raft_log/log_consistency",
        "rules/members",
        "rules/torn_commits",
    ];
    for name in pure {
        let text =
            std::fs::read_to_string(format!("crates/migration/src/migration/detect/{name}.rs"))
                .unwrap();
        let code = code(&text);
        for part in [
            "std::fs", "std::io", "durable", "Source::", "tracing", "unsafe", "static",
        ] {
            assert!(!code.contains(part), "{name}: {part}");
        }
    }
}

#[test]
fn the_plans_of_aspenctl_do_no_input_or_output() {
    let plans = [
        "upgrade", "rollback", "join", "restore", "repair", "renew", "rotate",
    ]
    .map(|it| format!("{it}/plan"));
    for name in plans
        .iter()
        .map(String::as_str)
        .chain(["join/decision", "plan/figures"])
    {
        let text = std::fs::read_to_string(format!("crates/ctl/src/host/{name}.rs")).unwrap();
        for part in [
            "std::fs",
            "durable",
            "::read",
            "read_text",
            "systemd",
            ".load(",
        ] {
            assert!(!code(&text).contains(part), "{name}: {part}");
        }
    }
}

#[test]
fn one_module_changes_files() {
    let mut wrong = Vec::new();
    for source in code_of_src() {
        if source.module() == "fs" {
            continue;
        }
        for call in CHANGES_FILES {
            if source.code.contains(call) {
                wrong.push(format!("{}: {call}", source.path.display()));
            }
        }
    }
    assert_none(&wrong, "only the module fs may");
}

/// The standard library's `spawn` panics if no thread can be created, and the code that waits for
/// that thread then waits forever.
#[test]
fn one_module_starts_threads() {
    let ways = ["thread::spawn(", "thread::Builder", "scope.spawn("];
    let mut wrong = Vec::new();
    for source in code_of_src() {
        let found = ways.iter().filter(|way| source.code.contains(**way));
        wrong.extend(found.map(|way| format!("{}: {way}", source.path.display())));
    }
    assert_none(&wrong, "only os::threads may");
}

#[test]
fn the_source_has_no_marks_of_unfinished_work() {
    let marks = ["TODO", "FIXME", "XXX"];
    let mut wrong = Vec::new();
    for source in sources() {
        for (number, line) in source.text.lines().enumerate() {
            for mark in marks.iter().filter(|mark| line.contains(**mark)) {
                wrong.push(format!("{}:{}: {mark}", source.path.display(), number + 1));
            }
        }
    }
    assert_none(&wrong, "unfinished");
}

/// `journalctl -x` explains only messages that have a `MESSAGE_ID`. The one exception is the
/// message that the journal cannot be reached.
#[test]
fn every_warning_and_error_is_an_event_that_the_catalog_explains() {
    let mut wrong = Vec::new();
    for source in code_of_src() {
        for call in calls(&source.code, &["tracing::warn!(", "tracing::error!("]) {
            if !call.contains("MESSAGE_ID") && !call.contains("Cannot reach the journal") {
                wrong.push(format!("{}: {call}", source.path.display()));
            }
        }
    }
    assert_none(&wrong, "without a MESSAGE_ID (systemd/aspen.catalog)");
}

#[test]
fn one_function_reports_every_storage_failure() {
    let mut emitters = code_of_src();
    emitters.retain(|source| source.code.contains("STORAGE_FAILED"));
    let paths: Vec<_> = emitters.iter().map(|source| &source.path).collect();
    assert_eq!(
        paths,
        [Path::new("crates/base/src/telemetry/storage_failure.rs")]
    );
}

/// What stands between the parentheses of every call of one of these macros.
fn calls<'a>(code: &'a str, macros: &[&str]) -> Vec<&'a str> {
    let mut found = Vec::new();
    for name in macros {
        for (at, _) in code.match_indices(name) {
            let (inside, mut depth) = (&code[at + name.len()..], 1);
            let end = inside.find(|c| {
                depth += i32::from(c == '(') - i32::from(c == ')');
                depth == 0
            });
            found.push(&inside[..end.unwrap_or(inside.len())]);
        }
    }
    found
}

// Tests of the scanner that the tests above rely on.

#[test]
fn the_scanner_looks_at_code_and_not_at_comments_or_tests() {
    let text = "a(); // b\n//! c\n/// d\ne();\n#[cfg(test)]\nmod tests {\n f();\n}";
    assert_eq!(code(text), "a(); \n\n\ne();");
}

#[test]
fn the_scanner_reads_a_call_to_its_end() {
    let code = "a!(b(c), \"(d)\"); a!(e)";
    assert_eq!(calls(code, &["a!("]), ["b(c), \"(d)\"", "e"]);
}

/// Two types of one name in the API's description: one would silently stand for both.
#[test]
fn every_type_in_the_openapi_description_has_a_unique_name() {
    let mut seen = std::collections::BTreeMap::new();
    for source in code_of_src() {
        for at in source.code.split("ToSchema)]").skip(1) {
            let declared = at.split('{').next().unwrap();
            let mut words = declared.split_whitespace();
            let name = match declared.split_once("as = ") {
                Some((_, renamed)) => renamed,
                None => {
                    words.find(|word| ["struct", "enum"].contains(word));
                    words.next().unwrap()
                }
            };
            let name: String = name.chars().take_while(|c| c.is_alphanumeric()).collect();
            assert!(!name.is_empty(), "{declared}");
            let earlier = seen.insert(name.clone(), source.path.clone());
            assert_eq!(earlier, None, "{name} stands in {:?} too", source.path);
        }
    }
    assert!(seen.len() > 10, "{seen:?}");
}
