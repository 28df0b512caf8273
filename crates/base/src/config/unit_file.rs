//! Splits the files of a unit into settings, where systemd cannot be asked: it does not tell which lines a
//! unit has, or which of them a later one has reset. What a value means is left to systemd.

use std::fmt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::fs::durable;

/// No unit is longer.
const MAX_BYTES: u64 = 1 << 20;
const INSTALL_SETTINGS: &str = "Alias WantedBy RequiredBy UpheldBy Also DefaultInstance";
/// How the names in `[Unit]` begin.
const UNIT_SETTINGS: &str = "\
    Description Documentation Wants Requires Requisite BindsTo PartOf Upholds Conflicts Before After \
    OnFailure OnSuccess Propagates ReloadPropagated StopPropagated JoinsNamespaceOf IgnoreOnIsolate \
    StopWhenUnneeded RefuseManual AllowIsolate DefaultDependencies SurviveFinalKillSignal CollectMode \
    SuccessAction Job SourcePath Condition Assert";
/// These have moved to `[Unit]`, and still count in `[Service]`.
const MOVED_SETTINGS: &str = "StartLimit FailureAction RebootArgument";

/// One assignment. Its value is as it was written, on one line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directive {
    pub section: String,
    pub name: String,
    pub value: String,
}

impl Directive {
    pub fn new(section: &str, name: &str, value: &str) -> Self {
        Self {
            section: section.to_owned(),
            name: name.to_owned(),
            value: value.to_owned(),
        }
    }

    /// systemd ignores a setting in any other section.
    fn is_in_its_section(&self) -> bool {
        let is_in = |list: &str| list.split(' ').any(|start| self.name.starts_with(start));
        match self.section.as_str() {
            "Install" => is_in(INSTALL_SETTINGS),
            "Unit" => is_in(UNIT_SETTINGS) || is_in(MOVED_SETTINGS),
            "Service" => !is_in(UNIT_SETTINGS) && !is_in(INSTALL_SETTINGS),
            _ => false,
        }
    }

    /// The same, as the unit `unit` means it, for a unit with another name.
    pub fn as_in(&self, unit: &str) -> Self {
        Self {
            value: with_name_specifiers(&self.value, unit),
            ..self.clone()
        }
    }
}

/// As a line of a unit, without its end.
impl fmt::Display for Directive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A backslash at the very end would take in the next line.
        let end = if self.value.ends_with('\\') { " " } else { "" };
        write!(f, "{}={}{end}", self.name, self.value)
    }
}

/// The assignments of a unit and its drop-ins, in their order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnitSettings(pub Vec<Directive>);

impl UnitSettings {
    pub fn read<'a>(files: impl IntoIterator<Item = &'a PathBuf>) -> Self {
        let read = |file: &PathBuf| durable::read_regular_following_links(file, MAX_BYTES).ok();
        let texts = files.into_iter().filter_map(read);
        let directives = texts.flat_map(|text| Self::parse(&String::from_utf8_lossy(&text)).0);
        Self(directives.filter(Directive::is_in_its_section).collect())
    }

    /// Replaces `%y` and `%Y`, which stand for the unit's own file and its directory.
    pub fn located_at(mut self, unit_file: Option<&PathBuf>) -> Self {
        let Some(file) = unit_file.and_then(|file| durable::follow(file).ok()) else {
            return self;
        };
        let text = |path: &Path| path.to_string_lossy().replace('%', "%%");
        let expand = |part: &str| {
            part.replace("%y", &text(&file))
                .replace("%Y", &text(durable::parent(&file)))
        };
        for directive in &mut self.0 {
            directive.value = Vec::from_iter(directive.value.split("%%").map(expand)).join("%%");
        }
        self
    }

    /// The effective values of the settings whose names have this `beginning`.
    pub fn values(&self, beginning: &str) -> Vec<&str> {
        let named = self
            .effective()
            .into_iter()
            .filter(|setting| setting.name.starts_with(beginning));
        named.map(|setting| setting.value.as_str()).collect()
    }

    pub fn parse(text: &str) -> Self {
        let mut section = "";
        let mut directives = Vec::new();
        let lines = joined_lines(text);
        for line in lines.iter().map(|line| line.trim_ascii()) {
            if let Some(header) = line.strip_prefix('[') {
                section = header.trim_end_matches(']');
            } else if let Some((name, value)) = line.split_once('=') {
                directives.push(Directive::new(
                    section,
                    name.trim_ascii(),
                    value.trim_ascii(),
                ));
            }
        }
        // systemd ignores the others.
        directives
            .retain(|it| !it.name.is_empty() && it.name.chars().all(|c| c.is_ascii_alphanumeric()));
        Self(directives)
    }

    /// Those that no later, empty assignment resets.
    pub fn effective(&self) -> Vec<&Directive> {
        let mut effective: Vec<&Directive> = Vec::new();
        for directive in &self.0 {
            if directive.value.is_empty() {
                effective.retain(|earlier| earlier.name != directive.name);
            } else {
                effective.push(directive);
            }
        }
        effective
    }

    /// The last assignment of `name`, unless it is empty.
    pub fn last(&self, name: &str) -> Option<&Directive> {
        let last = self.0.iter().rfind(|directive| directive.name == name);
        last.filter(|directive| !directive.value.is_empty())
    }
}

/// The lines without comments, each with those that continue it.
fn joined_lines(text: &str) -> Vec<String> {
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
    let mut lines = Vec::new();
    let mut joined = String::new();
    for line in text.split(['\n', '\r', '\0']) {
        // A comment may stand between two lines of one setting.
        if line.trim_ascii_start().starts_with(['#', ';']) {
            continue;
        }
        joined.push_str(line);
        let backslashes = line.len() - line.trim_end_matches('\\').len();
        if backslashes % 2 == 1 {
            joined.pop();
            joined.push(' ');
        } else {
            lines.push(std::mem::take(&mut joined));
        }
    }
    lines.push(joined);
    lines
}

/// Replaces the specifiers that stand for a part of the unit's name. systemd expands all others alike in
/// any unit.
fn with_name_specifiers(value: &str, unit: &str) -> String {
    let stem = unit.trim_end_matches(".service");
    let (prefix, instance) = stem.split_once('@').unwrap_or((stem, ""));
    let last_word = prefix.rsplit('-').next().unwrap_or(prefix);
    let mut result = String::new();
    let mut characters = value.chars();
    while let Some(character) = characters.next() {
        if character != '%' {
            result.push(character);
            continue;
        }
        let specifier = characters.next();
        let part = match specifier {
            Some('n') => unit.to_owned(),
            Some('N') => stem.to_owned(),
            Some('p') => prefix.to_owned(),
            Some('i') => instance.to_owned(),
            Some('j') => last_word.to_owned(),
            Some('d') => format!("/run/credentials/{unit}"),
            Some('P') => unescaped(prefix),
            Some('I') => unescaped(instance),
            Some('J') => unescaped(last_word),
            Some('f') if instance.is_empty() => format!("/{}", unescaped(prefix)),
            Some('f') => format!("/{}", unescaped(instance)),
            _ => {
                result.push('%');
                result.extend(specifier);
                continue;
            }
        };
        // The escapes of a name, such as `\x2d`, must stay text.
        result.push_str(&part.replace('\\', "\\\\"));
    }
    result
}

/// In a unit's name, `-` stands for `/`, and `\x2d` for `-`. Other escapes stay as they are.
pub fn unescaped(part: &str) -> String {
    part.replace('-', "/").replace("\\x2d", "-")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn lines(directives: Vec<&Directive>) -> Vec<String> {
        let line = |it: &Directive| format!("[{}] {it}", it.section);
        directives.into_iter().map(line).collect()
    }

    #[test]
    fn lines_are_joined_and_an_empty_value_resets_a_setting() {
        let text = "\u{feff}[Unit]\r\nAfter = a\r\nX-Own=1\n[Service]\nExecStart=old\nExecStart=\n\
                    ExecStart=new \\\r\n# why\r\n  --flag\nUser=a\\\\\nGroup=b\\ \n;Nice=1\nSlice=c\\";
        let settings = UnitSettings::parse(text);
        let expected = [
            "[Unit] After=a",
            "[Service] ExecStart=new    --flag",
            "[Service] User=a\\\\ ",
            "[Service] Group=b\\ ",
            "[Service] Slice=c",
        ];
        assert_eq!(lines(settings.effective()), expected);
        assert_eq!(settings.last("Slice").unwrap().value, "c");
        assert_eq!(settings.last("Nice"), None);
    }

    #[test]
    fn a_file_is_read_without_misplaced_settings_and_with_its_own_path() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("kv.service");
        let text = "Nice=1\n[Unit]\nUser=a\nAfter=b\n[Service]\nAfter=c\nExecStart=%Y/run %%Y\n\
                    [Install]\nMemoryMax=1\nExecStart=\n[X-Own]\nUser=d\n";
        std::fs::write(&file, text).unwrap();
        let settings = UnitSettings::read([&file]).located_at(Some(&file));
        let command = format!("[Service] ExecStart={}/run %%Y", dir.path().display());
        assert_eq!(lines(settings.effective()), ["[Unit] After=b", &command]);
    }

    #[test]
    fn only_the_specifiers_of_the_name_are_replaced() {
        let value =
            with_name_specifiers("%i %I %p %j %N %f %%i %H 100%", r"my-kv@a-b\x2dc.service");
        assert_eq!(
            value,
            r"a-b\\x2dc a/b-c my-kv kv my-kv@a-b\\x2dc /a/b-c %%i %H 100%"
        );
    }
}
