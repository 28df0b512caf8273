//! Finds the commands of the manual, for tests that run them as they stand.

/// The code blocks of `text`, each without the line that names its language.
pub fn blocks(text: &str) -> impl Iterator<Item = &str> {
    let fenced = text.split("```").skip(1).step_by(2);
    fenced.map(|block| block.split_once('\n').unwrap().1)
}

/// The first code block of `text` that contains `what`.
pub fn block<'a>(text: &'a str, what: &str) -> &'a str {
    blocks(text).find(|block| block.contains(what)).expect(what)
}

/// The code blocks between `heading` and the next heading.
pub fn steps<'a>(page: &'a str, heading: &str) -> Vec<&'a str> {
    let (_, rest) = page.split_once(&format!("# {heading}\n")).expect(heading);
    let section = rest.split("\n##").next().unwrap();
    blocks(section).map(str::trim).collect()
}

/// Words of every advice on replacing a member. That advice depends on whether this host runs systemd.
pub fn replacing_a_member() -> &'static str {
    if std::path::Path::new("/run/systemd/system").is_dir() {
        ".cluster.toml --replace"
    } else {
        "cluster.join = true"
    }
}
