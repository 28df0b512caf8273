//! A name of a type has one meaning in all of `src/`, so a search for the name finds one type.

use std::collections::BTreeMap;

use crate::project::house_style::{assert_none, code_of_src};

/// Names that several modules may define.
const MAY_REPEAT: [&str; 2] = [
    // By Rust's convention, this is the error of the module that defines it.
    "Error",
    // By Rust's convention, this is the standard `Result` with the module's error.
    "Result",
];

/// The struct, enum, trait or type alias that `line` defines at the level of its file.
fn defined_type(line: &str) -> Option<&str> {
    // Associated types and the types inside a function are indented.
    if line.starts_with(' ') {
        return None;
    }
    let mut words = line.split(|c: char| !c.is_alphanumeric() && c != '_');
    words.find(|word| ["struct", "enum", "trait", "type"].contains(word))?;
    words
        .next()
        .filter(|name| name.starts_with(char::is_uppercase))
}

#[test]
fn no_two_types_share_a_name() {
    let sources = code_of_src();
    let (mut seen, mut wrong) = (BTreeMap::new(), Vec::new());
    for source in &sources {
        for name in source.code.lines().filter_map(defined_type) {
            let path = source.path.display();
            if let Some(earlier) = seen.insert(name, &source.path)
                && !MAY_REPEAT.contains(&name)
            {
                wrong.push(format!("{name}: {} and {path}", earlier.display()));
            }
        }
    }
    assert!(seen.len() > 100, "{seen:?}");
    assert_none(&wrong, "defined twice; name each type after what it is");
}

#[test]
fn the_scanner_finds_the_types_of_a_file() {
    for (line, name) in [
        ("struct A;", Some("A")),
        ("pub enum B<'a> {", Some("B")),
        ("pub(in crate::c) trait C: Send {", Some("C")),
        ("pub(super) type D = u8;", Some("D")),
        ("    type Output = u8;", None),
        ("fn type_of(e: E) {", None),
    ] {
        assert_eq!(defined_type(line), name, "{line}");
    }
}
