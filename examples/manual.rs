//! Generates the man pages and the shell completions from the definitions of the command lines, the
//! configuration keys and the file names:
//!
//! ```text
//! cargo run --example manual -- OUTDIR
//! ```
//!
//! makes `aspen-node.8`, `aspen-migrate.1`, `aspenctl.1`, and for each program completions
//! for bash, zsh and fish.

use std::error::Error;
use std::io::{self, Write};
use std::path::Path;

use aspen::Backend;
use aspen::internal::config::{DEFAULT_FILE, KEYS};
use aspen::internal::names;
use clap::builder::{PossibleValuesParser, Resettable};
use clap::{Command, CommandFactory as _, ValueHint};
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, bold, roman};

fn main() -> Result<(), Box<dyn Error>> {
    let dir = std::env::args_os().nth(1).ok_or("usage: manual OUTDIR")?;
    std::fs::create_dir_all(&dir)?;
    for page in pages() {
        let name = page.command.get_name().to_owned();
        let path = Path::new(&dir).join(format!("{name}.{}", page.section));
        page.write(&mut std::fs::File::create(path)?)?;
        for shell in SHELLS {
            clap_complete::generate_to(shell, &mut for_completion(&page.command), &name, &dir)?;
        }
    }
    Ok(())
}

const SHELLS: [Shell; 3] = [Shell::Bash, Shell::Zsh, Shell::Fish];

/// Leaves out the hidden subcommands and options, which clap would offer too.
fn for_completion(command: &Command) -> Command {
    let subcommands = command.get_subcommands().filter(|it| !it.is_hide_set());
    let arguments = command.get_arguments().filter(|it| !it.is_hide_set());
    // clap takes only static names.
    let name: &str = command.get_name().to_owned().leak();
    Command::new(name)
        .version(command.get_version().map(|_| env!("CARGO_PKG_VERSION")))
        .about(command.get_about().cloned().unwrap_or_default())
        // A conflict may name an option that is left out.
        .args(arguments.map(|it| it.clone().conflicts_with(Resettable::Reset)))
        .subcommands(subcommands.map(for_completion))
}

/// One program's page.
struct Page {
    command: Command,
    section: &'static str,
    /// Sections beyond those that `--help` has: a title, and terms with their text.
    more: Vec<(&'static str, Vec<(String, String)>)>,
    see_also: &'static str,
}

fn pages() -> [Page; 3] {
    let node = aspen::internal::service::NodeArguments::command()
        .mut_arg("data_dir", |arg| arg.value_hint(ValueHint::DirPath))
        .mut_arg("storage_backend", |arg| {
            arg.value_parser(PossibleValuesParser::new(Backend::NAMES))
        });
    [
        Page {
            command: node,
            section: "8",
            more: vec![
                ("CONFIGURATION", configuration()),
                ("ENVIRONMENT", environment()),
                ("FILES", files()),
            ],
            see_also: "aspenctl(1), aspen-migrate(1), journalctl(1), systemd.service(5)",
        },
        Page {
            command: aspen::internal::cli::MigrateArguments::command(),
            section: "1",
            more: Vec::new(),
            see_also: "aspen-node(8), aspenctl(1), sqlite3(1)",
        },
        Page {
            command: aspen::internal::ctl::CtlArguments::command(),
            section: "1",
            more: vec![("COMMANDS", commands())],
            see_also: "aspen-node(8), aspen-migrate(1)",
        },
    ]
}

impl Page {
    fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut command = self.command.clone();
        // Use the usage line of `--help`. By default the page would list every option in brackets.
        let usage = command.render_usage().to_string();
        let usage = usage.strip_prefix("Usage: ").unwrap_or(&usage).to_owned();
        let man = Man::new(command.override_usage(usage))
            .section(self.section)
            .date(" ") // not empty, or what follows it would take its place
            .manual("Aspen");
        man.render_title(out)?;
        man.render_name_section(out)?;
        man.render_synopsis_section(out)?;
        man.render_description_section(out)?;
        man.render_options_section(out)?;
        let mut rest = Roff::new();
        self.after_help(&mut rest);
        for (title, entries) in &self.more {
            rest.control("SH", [*title]);
            for (term, text) in entries {
                rest.control("TP", []);
                rest.text([bold(term.as_str())]);
                rest.text([roman(text.as_str())]);
            }
        }
        rest.control("SH", ["SEE ALSO"]);
        rest.text([roman(self.see_also)]);
        rest.to_writer(out)
    }

    /// Renders the text below the options of `--help`: `Title:` lines, each followed by indented
    /// text.
    fn after_help(&self, page: &mut Roff) {
        let text = self.command.get_after_help().map(ToString::to_string);
        let mut verbatim = false;
        for line in text.unwrap_or_default().lines() {
            match line
                .strip_suffix(':')
                .filter(|title| !title.starts_with(' '))
            {
                Some(title) => {
                    if std::mem::take(&mut verbatim) {
                        page.control("fi", []);
                    }
                    page.control("SH", [title.to_uppercase().as_str()]);
                }
                None => {
                    if !std::mem::replace(&mut verbatim, true) {
                        page.control("nf", []);
                    }
                    page.text([roman(line)]);
                }
            }
        }
        if verbatim {
            page.control("fi", []);
        }
    }
}

/// The subcommands of `aspenctl`, each with its arguments.
fn commands() -> Vec<(String, String)> {
    let mut command = aspen::internal::ctl::CtlArguments::command();
    command.build();
    let commands = command
        .get_subcommands()
        .filter(|c| c.get_name() != "help" && !c.is_hide_set());
    let entries = commands.map(|command| {
        let arguments = command.get_arguments().filter(|a| !a.is_global_set());
        let arguments = arguments.filter(|it| it.get_id() != "help" && !it.is_hide_set());
        let about = command.get_long_about().or(command.get_about());
        let about = about.map(ToString::to_string).unwrap_or_default();
        let paragraphs = about.split("\n\n").map(|text| text.trim_end_matches('.'));
        let mut text = Vec::from_iter(paragraphs).join(". ") + ".";
        for argument in arguments {
            let help = argument
                .get_help()
                .map(ToString::to_string)
                .unwrap_or_default();
            text += &format!(" {argument}: {help}.");
        }
        (command.get_name().to_owned(), text)
    });
    entries.collect()
}

fn configuration() -> Vec<(String, String)> {
    let entries = KEYS.iter().map(|key| {
        let mut text = key.doc.to_owned();
        if let Some(default) = key.default {
            text += &format!(" Default: {default}.");
        }
        if key.secret {
            text += &format!(" {}_file names a file that holds it.", key.path);
        }
        if let Some(short) = key.short {
            text += &format!(" Environment: {short}.");
        }
        (key.path.to_owned(), text)
    });
    entries.collect()
}

fn environment() -> Vec<(String, String)> {
    let entries = [
        (
            "ASPEN_CONFIG",
            "The configuration file, where --config names none.",
        ),
        (
            "ASPEN_SECTION__KEY",
            "Any key of the configuration: ASPEN_ and its path in capitals, joined by two \
             underscores, such as ASPEN_CLUSTER__SQLITE__POOL_SIZE. An unknown name that begins \
             with ASPEN_ is refused. The variables of the legacy release are known.",
        ),
        (
            "STATE_DIRECTORY",
            "Set by systemd: where the data lies when nothing else says so.",
        ),
    ];
    entries.map(owned).into()
}

fn files() -> Vec<(String, String)> {
    let entries = [
        (DEFAULT_FILE, "The configuration, where none is named."),
        (
            names::STATE_MACHINE_SQLITE,
            "In the data directory: the state machine.",
        ),
        (
            names::STATE_MACHINE_REDB,
            "The state machine of a legacy node.",
        ),
        (
            "state-machine.redb.backup-YYYYMMDD-HHMMSS",
            "What a migration kept of it; the time is in UTC.",
        ),
        (names::RAFT_LOG, "The Raft log."),
        (names::HISTORY, "One line of JSON for each migration."),
        (
            names::LOCK,
            "Held while a program uses the directory. Never remove it.",
        ),
    ];
    entries.map(owned).into()
}

fn owned((term, text): (&str, &str)) -> (String, String) {
    (term.to_owned(), text.to_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    fn written(page: &Page) -> String {
        let mut bytes = Vec::new();
        page.write(&mut bytes).unwrap();
        String::from_utf8(bytes).unwrap()
    }

    /// The page with its hyphens unescaped, so that tests can search for options.
    fn plain(page: &Page) -> String {
        written(page).replace("\\-", "-")
    }

    #[test]
    fn completions_offer_only_what_the_help_shows() {
        let [.., ctl] = &pages();
        for shell in SHELLS {
            let mut script = Vec::new();
            let command = &mut for_completion(&ctl.command);
            clap_complete::generate(shell, command, "aspenctl", &mut script);
            let script = String::from_utf8(script).unwrap();
            assert!(script.contains("rollback") && script.contains("endpoint"));
            for hidden in ["service-helper", "with-others"] {
                assert!(!script.contains(hidden), "{shell}: {hidden}");
            }
        }
    }

    #[test]
    fn the_pages_name_every_option_key_and_exit_code_of_their_program() {
        for page in &pages() {
            let text = plain(page);
            for option in page.command.get_opts().filter(|it| !it.is_hide_set()) {
                let long = option.get_long().unwrap();
                assert!(text.contains(&format!("--{long}")), "{long}: {text}");
            }
            for title in ["EXAMPLES", "\"EXIT STATUS\"", "\"SEE ALSO\""] {
                assert!(text.contains(&format!(".SH {title}\n")), "{title}: {text}");
            }
        }
        let [node, ..] = &pages();
        let text = plain(node);
        for key in KEYS {
            assert!(text.contains(key.path), "{}", key.path);
        }
        let [.., ctl] = &pages();
        assert!(plain(ctl).contains("holding a lock. The lock is a key with a TTL"));
    }
}
