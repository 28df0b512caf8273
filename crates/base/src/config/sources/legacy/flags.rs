//! The flags of the legacy release. `--help` does not list them.

use std::ffi::OsString;
use std::fmt;

use clap::{Arg, ArgAction, ArgMatches, Command};

use crate::config::Origin;
use crate::config::keys::legacy_keys::{LEGACY_KEYS, LegacyKey, Mapping};
use crate::config::sources::fragments::ConfigSource;

/// The legacy flags of a command line: each one's setting, name and value.
#[derive(Clone, Default)]
pub struct LegacyFlags(Vec<(&'static LegacyKey, &'static str, OsString)>);

/// Shows no value, because one may be a password.
impl fmt::Debug for LegacyFlags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.0.iter().map(|(_, flag, _)| flag);
        f.debug_list().entries(names).finish()
    }
}

fn all_flags() -> impl Iterator<Item = (&'static LegacyKey, &'static str)> {
    let keys = LEGACY_KEYS.iter();
    keys.flat_map(|key| key.flags.iter().map(move |flag| (key, *flag)))
}

impl clap::Args for LegacyFlags {
    fn augment_args(command: Command) -> Command {
        command.args(all_flags().map(|(key, flag)| {
            let arg = Arg::new(flag).long(flag.trim_start_matches('-')).hide(true);
            let arg = arg.value_parser(clap::value_parser!(OsString));
            let arg = arg.action(match key.mapping {
                Mapping::Discovery => ArgAction::Append,
                _ => ArgAction::Set,
            });
            if key.is_switch {
                arg.num_args(0).default_missing_value("")
            } else {
                arg.value_name("VALUE")
            }
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for LegacyFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = all_flags().flat_map(|(key, flag)| {
            let values = matches.get_raw(flag).into_iter().flatten();
            values.map(move |value| (key, flag, value.to_owned()))
        });
        Ok(Self(given.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.retain(|(_, flag, _)| !matches.contains_id(flag));
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

impl ConfigSource {
    pub(crate) fn with_legacy_flags(mut self, flags: &LegacyFlags) -> Self {
        for (key, flag, value) in &flags.0 {
            self.add_legacy_text(key, value, Origin::CommandLine(flag));
        }
        self
    }
}
