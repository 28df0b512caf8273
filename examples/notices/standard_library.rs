//! The parts of Rust's standard library in the programs, which cargo does not list: the library and
//! its dependencies. Their versions come from the compiled library, and their licences from HTML
//! pages that are installed with the compiler.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::{APACHE_TERMS, Crate, Result, spdx, stdout_of};

/// The library itself, as the compiler's authors call its package.
pub(super) const NAME: &str = "rust-std";
/// The path prefix of the sources of the library's dependencies. A hash of the registry follows it, and
/// then the crate's directory.
const SOURCES: &str = "/cargo/registry/";
/// Dependencies that are linked only into tests and macros.
const NOT_LINKED: [&str; 2] = ["getopts", "rustc_literal_escaper"];
/// The HTML escapes in the pages.
const ESCAPES: [(&str, &str); 5] = [
    ("&#34;", "\""),
    ("&#39;", "'"),
    ("&#60;", "<"),
    ("&#62;", ">"),
    ("&#38;", "&"),
];

/// The library and its dependencies. A crate that the compiler's pages lack is left out with a
/// warning.
pub(super) fn parts() -> Result<Vec<Crate>> {
    let version = stdout_of("rustc", "-vV")?;
    let version = version
        .lines()
        .find_map(|line| line.strip_prefix("release: "));
    let mut itself = Crate {
        name: NAME.to_owned(),
        version: version.ok_or("rustc does not say its release")?.to_owned(),
        license: "Apache-2.0 AND MIT AND Unicode-3.0".to_owned(),
        authors: Vec::new(),
        legal: BTreeMap::new(),
    };
    let pages = stdout_of("rustc", "--print sysroot")?;
    let pages = Path::new(pages.trim_end()).join("share/doc/rust");
    let page = |name: &str| std::fs::read_to_string(pages.join(name));
    let all = ["COPYRIGHT.html", "COPYRIGHT-library.html"].map(page);
    let ([Ok(crates), Ok(library)], Ok(unicode)) = (all, page("licenses/Unicode-3.0.txt")) else {
        eprintln!(
            "The notices of Rust's standard library are missing: {} lacks COPYRIGHT.html and others, which \
             are there if rustup installed Rust",
            pages.display()
        );
        itself.license = "Apache-2.0".to_owned();
        itself.authors = vec!["The Rust Project Developers".to_owned()];
        return Ok(vec![itself]);
    };
    let holders = library.split("<b>Copyright:</b> ").skip(1);
    let holders = holders.filter_map(|rest| rest.split('<').next());
    let holders: BTreeSet<_> = holders.map(unescaped).collect();
    itself.authors = holders.into_iter().collect();
    itself.legal.insert("Unicode".to_owned(), unicode);
    // The library's math functions are a copy of libm, of an unknown version.
    let libm = described(&crates, "libm", "");
    let texts = libm.into_iter().flat_map(|libm| libm.legal);
    let texts = texts.map(|(name, text)| (name, without_apache(&text)));
    itself.legal.extend(texts);

    let mut parts = vec![itself];
    for (name, version) in versions()? {
        parts.extend(described(&crates, &name, &version));
    }
    Ok(parts)
}

/// The crates in the compiled library, with their versions.
fn versions() -> Result<BTreeMap<String, String>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(stdout_of("rustc", "--print target-libdir")?.trim_end())? {
        let path = entry?.path();
        let file = path.file_name().unwrap_or_default().to_string_lossy();
        let name = file.strip_suffix(".rmeta").and_then(|name| {
            let (name, _) = name.strip_prefix("lib")?.rsplit_once('-')?;
            (!NOT_LINKED.contains(&name)).then_some(name)
        });
        let Some(name) = name else { continue };
        // A crate's `.rmeta` file contains the paths of its sources.
        let described = String::from_utf8_lossy(&std::fs::read(&path)?).into_owned();
        let mut sources = described.split(SOURCES).skip(1);
        found.extend(sources.find_map(|source| {
            let dir = source.split('/').nth(1)?;
            let mut dashes = dir.match_indices('-');
            let is_version = |at: usize| dir[at + 1..].starts_with(|c: char| c.is_ascii_digit());
            let (at, _) = dashes.find(|(at, _)| is_version(*at))?;
            let (package, version) = (&dir[..at], &dir[at + 1..]);
            (package.replace('-', "_") == name).then(|| (package.to_owned(), version.to_owned()))
        }));
    }
    Ok(found)
}

/// Reads a crate's entry from the page. Falls back to another version if this one is missing.
fn described(page: &str, name: &str, version: &str) -> Option<Crate> {
    let any = format!("<h3>📦 {name}-");
    let exactly = page.split_once(&format!("{any}{version}</h3>"));
    let Some((_, rest)) = exactly.or_else(|| page.split_once(&any)) else {
        eprintln!("The notices of {name}, a part of Rust's standard library, are missing");
        return None;
    };
    let entry = rest.split("<h3>").next()?;
    let field = |name: &str| between(entry, &format!("<b>{name}:</b> "), "</p>");
    let authors = unescaped(field("Authors")?);
    let authors = authors.split(", ").filter(|author| !author.is_empty());
    let texts = entry.split("<summary><code>").skip(1);
    let texts = texts.filter_map(|rest| {
        let (file, rest) = rest.split_once('<')?;
        Some((
            file.to_owned(),
            unescaped(between(rest, "<pre>", "</pre>")?),
        ))
    });
    Some(Crate {
        name: name.to_owned(),
        version: version.to_owned(),
        license: spdx(field("License")?),
        authors: authors.map(str::to_owned).collect(),
        legal: texts.collect(),
    })
}

fn between<'a>(text: &'a str, begin: &str, end: &str) -> Option<&'a str> {
    let (_, rest) = text.split_once(begin)?;
    Some(rest.split_once(end)?.0)
}

fn unescaped(text: &str) -> String {
    let plain = |text: String, (escape, character): &(&str, &str)| text.replace(escape, character);
    ESCAPES.iter().fold(text.to_owned(), plain)
}

/// Removes the Apache License from a text whose parts are separated by lines of dashes.
fn without_apache(text: &str) -> String {
    let line = "-".repeat(78);
    let parts = text.split(&line);
    let parts = parts.filter(|part| !part.contains(APACHE_TERMS));
    parts.collect::<Vec<_>>().join(&line)
}
