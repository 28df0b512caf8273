//! The layout of `aspenctl --help`: the commands by task, and the examples of each. Summaries and
//! descriptions are the comments of `CtlCommand`.

use std::fmt::Write as _;

use clap::{Arg, Command};

/// The heading of the connection options.
pub(super) const CONNECTION: &str = "Connection";

/// What the help adds to a command.
struct Entry {
    name: &'static str,
    /// Whether it takes the connection options. The others refuse them, so their help lists none.
    connects: bool,
    examples: &'static [&'static str],
}

/// A command that sends requests to nodes.
const fn online(name: &'static str, examples: &'static [&'static str]) -> Entry {
    Entry {
        name,
        connects: true,
        examples,
    }
}

/// A command that works on files or on this machine.
const fn local(name: &'static str, examples: &'static [&'static str]) -> Entry {
    Entry {
        name,
        connects: false,
        examples,
    }
}

const GROUPS: [(&str, &[Entry]); 4] = [
    ("Keys", KEYS),
    ("Cluster", CLUSTER),
    ("Backup and recovery", RECOVERY),
    ("Legacy migration", MIGRATION),
];

const KEYS: &[Entry] = &[
    online("get", &["aspenctl get motd"]),
    online(
        "put",
        &[
            "aspenctl put motd hello",
            "aspenctl put leader web1 --expect-absent --ttl 30",
        ],
    ),
    online(
        "delete",
        &["aspenctl delete motd", "aspenctl delete --prefix sessions/"],
    ),
    online("list", &["aspenctl list config/"]),
    online("watch", &["aspenctl watch --initial config/"]),
    online("lock", &["aspenctl lock locks/report -- ./make-report"]),
    online("export", &["aspenctl export keys.jsonl"]),
    online(
        "import",
        &[
            "aspenctl import keys.jsonl",
            "aspenctl import backup.db --prefix app/ --missing-only",
        ],
    ),
];

const CLUSTER: &[Entry] = &[
    online("status", &["aspenctl status"]),
    local("health", &["aspenctl health"]),
    local(
        "cluster-file",
        &["aspenctl cluster-file cluster.toml 1=db1 2=db2 3=db3"],
    ),
    local(
        "join",
        &[
            "aspenctl join cluster.toml --via 'ssh {host}'",
            "aspenctl join /etc/credstore/aspen-node.cluster.toml --replace",
        ],
    ),
    local(
        "rotate",
        &[
            "aspenctl rotate token --via 'ssh {host}'",
            "aspenctl rotate token --finish --via 'ssh {host}'",
            "aspenctl rotate secret --via 'ssh {host}'",
        ],
    ),
    local("renew", &["aspenctl renew"]),
    online(
        "members",
        &[
            "aspenctl members",
            "aspenctl members add 4 db4:7000",
            "aspenctl members remove 3",
        ],
    ),
    online("leader", &["aspenctl leader", "aspenctl leader 2"]),
    online(
        "rolling-restart",
        &["aspenctl rolling-restart --restart 'ssh {host} systemctl restart aspen-node'"],
    ),
    online("digest", &["aspenctl digest"]),
    online("compact", &["aspenctl compact"]),
];

const RECOVERY: &[Entry] = &[
    online("backup", &["aspenctl backup /var/backups/aspen --keep 7"]),
    local("verify", &["aspenctl verify backup.db"]),
    local(
        "restore",
        &[
            "aspenctl restore --from /var/backups/aspen --replace",
            "aspenctl restore --from backup.db --data-dir drill --node-id 1",
        ],
    ),
    online("scrub", &["aspenctl scrub --all"]),
    local(
        "repair",
        &[
            "aspenctl repair",
            "aspenctl repair --from /mnt/backups",
            "aspenctl repair --salvage",
        ],
    ),
    local(
        "salvage",
        &["aspenctl salvage /var/lib/aspen/state-machine.db salvaged.jsonl"],
    ),
    local(
        "new-cluster",
        &["aspenctl new-cluster --data-dir /var/lib/aspen"],
    ),
];

const MIGRATION: &[Entry] = &[
    local(
        "upgrade",
        &["aspenctl upgrade --dry-run", "aspenctl upgrade"],
    ),
    local("rollback", &["aspenctl rollback"]),
];

/// The commands that few operators need. They are only named, below the options.
const RARE: &[Entry] = &[
    online("checkpoint", &["aspenctl checkpoint"]),
    online("snapshot", &["aspenctl snapshot"]),
    online("rolling-migrate", &[MIGRATE_EXAMPLE]),
    online("wait-migration", &["aspenctl wait-migration"]),
];

const MIGRATE_EXAMPLE: &str = "\
aspenctl rolling-migrate --restart 'ssh {host} \"
    sed -i /storage_backend/s/redb/sqlite/ /etc/aspen/config.toml
    systemctl restart aspen-node\"'";

pub(super) const FOOTER: &str = "\
Examples:
  aspenctl status                               show the state of every member
  aspenctl put motd 'hello'; aspenctl get motd  write and read a key
  aspenctl help backup                          explain a command

Exit status:
  0 done, 1 no such key, a failed condition, or a check found a problem,
  64 usage, 65 wrong data, 66 no source, 69 no node answers, 70 a bug,
  73 the target exists, 74 I/O error, 75 try again later, 77 not permitted,
  78 configuration";

/// A method, because that is what `#[command(...)]` can call.
pub(super) trait GroupedHelp {
    /// Lists the subcommands by task, and completes the help of each.
    fn with_grouped_help(self) -> Self;
}

impl GroupedHelp for Command {
    fn with_grouped_help(self) -> Self {
        let template = template(&self);
        let hidden = hidden_connection_options(&self);
        self.help_template(template).mut_subcommands(|command| {
            let Some(entry) = entries().find(|entry| entry.name == command.get_name()) else {
                return command;
            };
            let command = with_examples(command, "aspenctl", entry.examples);
            if entry.connects {
                return command;
            }
            command.args(&hidden)
        })
    }
}

fn entries() -> impl Iterator<Item = &'static Entry> {
    listed_entries().chain(RARE)
}

fn listed_entries() -> impl Iterator<Item = &'static Entry> {
    GROUPS.into_iter().flat_map(|(_, entries)| entries)
}

/// clap has only one heading for all subcommands, so they are written into its template.
fn template(root: &Command) -> String {
    let heading = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = listed_entries()
        .map(|entry| entry.name.len())
        .max()
        .unwrap_or(0);
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, entries) in GROUPS {
        let _ = writeln!(text, "\n{heading}{title}:{heading:#}");
        for Entry { name, .. } in entries {
            let summary = root.find_subcommand(name).and_then(Command::get_about);
            let summary = summary.map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(text, "  {literal}{name:width$}{literal:#}  {summary}");
        }
    }
    let rare = Vec::from_iter(RARE.iter().map(|entry| entry.name)).join(", ");
    format!(
        "{text}\n{heading}Options:{heading:#}\n{{options}}\n\n\
         {heading}Rarely needed commands:{heading:#}\n  {rare}{{after-help}}"
    )
}

/// Gives `command`, and each command below it, those of the `examples` that begin with its name.
fn with_examples(command: Command, above: &str, examples: &[&str]) -> Command {
    let path = format!("{above} {}", command.get_name());
    let own = Vec::from_iter(
        examples
            .iter()
            .copied()
            .filter(|line| line.starts_with(&path)),
    );
    let title = if own.len() == 1 {
        "Example"
    } else {
        "Examples"
    };
    command
        .after_help(format!("{title}:\n  {}", own.join("\n  ")))
        .mut_subcommands(|below| with_examples(below, &path, &own))
}

/// A subcommand's own option takes the place of the global one with that name, and still passes its
/// value up.
fn hidden_connection_options(root: &Command) -> Vec<Arg> {
    let options = root
        .get_arguments()
        .filter(|option| option.get_help_heading() == Some(CONNECTION));
    options.map(|option| option.clone().hide(true)).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use clap::{CommandFactory as _, Parser as _};

    use super::*;
    use crate::{CtlArguments, require_no_connection_for_local_work};

    fn help_of(words: &[&str]) -> String {
        let words = [&["aspenctl"], words, &["--help"]].concat();
        CtlArguments::try_parse_from(words).unwrap_err().to_string()
    }

    #[test]
    fn every_command_is_in_one_group_with_a_summary_of_one_line() {
        let root = CtlArguments::command();
        let commands = root
            .get_subcommands()
            .filter(|command| !command.is_hide_set());
        let mut names = Vec::from_iter(commands.map(Command::get_name));
        let mut grouped = Vec::from_iter(entries().map(|entry| entry.name));
        names.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, names);
        let help = help_of(&[]);
        for Entry { name, .. } in listed_entries() {
            let start = format!("  {name} ");
            let line = help.lines().find(|line| line.starts_with(&start)).unwrap();
            assert!(line.len() <= 80 && line.trim() != *name, "{line}");
        }
    }

    #[test]
    fn rare_commands_are_named_only_below_the_options() {
        let help = help_of(&[]);
        let (commands, rest) = help.split_once("Options:").unwrap();
        for Entry { name, .. } in RARE {
            assert!(!commands.contains(name) && rest.contains(name), "{name}");
        }
    }

    #[test]
    fn every_command_shows_examples_that_parse() {
        for Entry { name, examples, .. } in entries() {
            assert!(!examples.is_empty(), "{name}");
            for example in *examples {
                assert!(help_of(&[name]).contains(example), "{example}");
                CtlArguments::try_parse_from(shlex::split(example).unwrap()).unwrap();
            }
        }
        assert!(help_of(&["members", "add"]).contains("aspenctl members add 4"));
    }

    #[test]
    fn a_command_lists_the_connection_options_unless_it_refuses_them() {
        for entry in entries() {
            let name = entry.name;
            let help = help_of(&[name]);
            assert_eq!(help.contains("Connection:"), entry.connects, "{help}");
            for option in ["--endpoint=db1", "--token-file=token", "--cacert=ca.pem"] {
                // Before the command, and after it.
                for place in [1, 2] {
                    let mut words = shlex::split(entry.examples[0]).unwrap();
                    words.insert(place, option.to_owned());
                    let arguments = CtlArguments::try_parse_from(words).unwrap();
                    let is_taken = require_no_connection_for_local_work(&arguments).is_ok();
                    assert_eq!(is_taken, entry.connects, "{name} {option}");
                }
            }
        }
    }

    #[test]
    fn users_of_etcd_are_sent_to_the_command_that_they_mean() {
        assert!(help_of(&["snapshot"]).contains("etcdctl snapshot save, see backup"));
        assert!(help_of(&["compact"]).contains("etcdctl defrag"));
    }
}
