//! How the files within a crate depend on each other: in one direction. The compiler holds that only
//! between crates. The order of the modules is the source map in `docs/internals/design.md`; this file
//! reads it there, so that map and code cannot disagree.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use super::house_style::{CRATES, assert_none};

/// The name of a module, part by part.
type Module = Vec<String>;

/// What each file of a crate imports, without what only tests compile.
fn imports(of: &str) -> BTreeMap<Module, Vec<String>> {
    let mut found = BTreeMap::new();
    let mut left = vec![PathBuf::from(format!("crates/{of}/src"))];
    while let Some(path) = left.pop() {
        let name = path.file_stem().unwrap().to_str().unwrap();
        if name == "tests" {
            continue;
        }
        if path.is_dir() {
            left.extend(
                std::fs::read_dir(&path)
                    .unwrap()
                    .map(|entry| entry.unwrap().path()),
            );
        } else if path.extension().is_some_and(|rs| rs == "rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            let path = path.with_extension("");
            let parts = path
                .iter()
                .skip(3)
                .map(|part| part.to_str().unwrap().to_owned());
            let module = parts
                .filter(|part| part != "mod" && part != "lib")
                .collect();
            found.insert(module, imports_of(code));
        }
    }
    found
}

/// The paths that `code` imports, re-exports, or writes out where it uses them.
fn imports_of(code: &str) -> Vec<String> {
    let uses = code.match_indices('\n').filter_map(|(at, _)| {
        let line = &code[at + 1..];
        let line = match line.strip_prefix("pub(") {
            Some(visible) => visible.split_once(") ")?.1,
            None => line.strip_prefix("pub ").unwrap_or(line),
        };
        line.strip_prefix("use ")?.split_once(';')
    });
    uses.flat_map(|(import, _)| imported(import))
        .chain(inline_paths(code).map(str::to_owned))
        .collect()
}

/// The paths outside comments that begin with `crate::` or `super::`. They need no `use`.
fn inline_paths(code: &str) -> impl Iterator<Item = &str> {
    let ends_path = |c: char| !c.is_alphanumeric() && c != '_' && c != ':';
    code.lines()
        .filter_map(|line| line.split("//").next())
        .flat_map(move |line| line.split(ends_path))
        .filter(|path| path.starts_with("crate::") || path.starts_with("super::"))
        // A group in braces follows such a path, and `imported` reads that.
        .filter(|path| !path.ends_with(':'))
}

/// The paths in what follows `use`, those in braces one by one.
fn imported(import: &str) -> Vec<String> {
    let Some((before, group)) = import.split_once('{') else {
        let path = import.split(" as ").next().unwrap();
        return vec![path.trim().to_owned()];
    };
    let (mut depth, mut items) = (0, vec![String::new()]);
    for c in group.chars() {
        match c {
            ',' if depth == 0 => items.push(String::new()),
            '}' if depth == 0 => break,
            _ => items.last_mut().unwrap().push(c),
        }
        depth += i32::from(c == '{') - i32::from(c == '}');
    }
    let inner = items.iter().flat_map(|item| imported(item));
    inner
        .map(|path| format!("{}{path}", before.trim()))
        .collect()
}

/// The module that `path` leads to from `module`, if it is one of ours.
fn module_of(path: &str, module: &[String], all: &BTreeMap<Module, Vec<String>>) -> Option<Module> {
    let mut parts = path.split("::").map(str::to_owned).peekable();
    let mut at = match parts.peek()?.as_str() {
        "crate" => Vec::new(),
        "self" | "super" => module.to_vec(),
        _ => return None,
    };
    for part in parts {
        match part.as_str() {
            "crate" | "self" => {}
            "super" => drop(at.pop()),
            _ => at.push(part),
        }
    }
    while !at.is_empty() && !all.contains_key(&at) {
        at.pop();
    }
    (!at.is_empty()).then_some(at)
}

/// The module that defines what `path` names, following re-exports into submodules.
fn owner_of(path: &str, module: &[String], all: &BTreeMap<Module, Vec<String>>) -> Option<Module> {
    let mut at = module_of(path, module, all)?;
    let name = format!("::{}", path.rsplit("::").next()?);
    loop {
        let re_exported = all[&at]
            .iter()
            .filter(|import| import.starts_with("self::") && import.ends_with(&name))
            .filter_map(|import| module_of(import, &at, all))
            .find(|within| within.len() > at.len());
        match re_exported {
            Some(within) => at = within,
            None => return Some(at),
        }
    }
}

/// None of the files in a cycle could be read alone. Imports between a module and its submodules do not
/// count.
#[test]
fn no_files_import_each_other_in_a_cycle() {
    CRATES.into_iter().for_each(assert_no_cycle);
}

fn assert_no_cycle(name: &str) {
    let all = imports(name);
    let mut imports = BTreeMap::<Module, BTreeSet<Module>>::new();
    for (module, paths) in &all {
        let owners = paths.iter().filter_map(|path| owner_of(path, module, &all));
        let others =
            owners.filter(|other| !other.starts_with(module) && !module.starts_with(other));
        imports.insert(module.clone(), others.collect());
    }
    assert!(
        imports.values().any(|others| others.len() > 3),
        "{imports:?}"
    );
    // Repeatedly remove the files that import no remaining file: they are in no cycle.
    while let Some(free) = imports.iter().find(|(_, others)| others.is_empty()) {
        let free = free.0.clone();
        imports.remove(&free);
        for others in imports.values_mut() {
            others.remove(&free);
        }
    }
    assert!(
        imports.is_empty(),
        "in circles, or on the way to one: {imports:#?}"
    );
}

/// The modules of a crate, in the order of the source map.
fn order(of: &str) -> Vec<String> {
    let text = std::fs::read_to_string("docs/internals/design.md").unwrap();
    let start = format!("| `crates/{of}/src/");
    let name = |row: &str| Some(row.strip_prefix(&start)?.split_once('`')?.0.to_owned());
    text.lines().filter_map(name).collect()
}

#[test]
fn every_folder_of_a_crate_is_in_the_source_map() {
    for name in CRATES {
        let entries = std::fs::read_dir(format!("crates/{name}/src")).unwrap();
        let folders: BTreeSet<_> = entries
            .map(Result::unwrap)
            .filter(|entry| entry.path().is_dir())
            .map(|entry| entry.file_name().into_string().unwrap())
            .collect();
        assert_eq!(BTreeSet::from_iter(order(name)), folders);
    }
}

#[test]
fn a_module_imports_only_modules_that_the_source_map_lists_before_it() {
    let mut wrong = Vec::new();
    for name in CRATES {
        let order = order(name);
        let all = imports(name);
        let place = |module: &[String]| order.iter().position(|it| Some(it) == module.first());
        for (module, paths) in all.iter().filter(|(module, _)| place(module).is_some()) {
            for other in paths.iter().filter_map(|it| module_of(it, module, &all)) {
                if place(&other) > place(module) {
                    wrong.push(format!("{name}: {module:?} imports {other:?}"));
                }
            }
        }
    }
    assert_none(&wrong, "against the order");
}
