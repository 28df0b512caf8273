//! The variables from which the node takes its settings.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::Path;

use aspen_base::config::DEFAULT_FILE;
use aspen_base::config::launch::Launch;
use aspen_base::config::legacy_unit::{
    VARIABLE, service_config_in, value_in, variables_of_drop_in,
};
use aspen_base::config::translate::Translation;
use aspen_base::fs::durable;
use aspen_base::fs::names::DataDir;
use aspen_base::os::own_unit;

/// The variables of this process, and those that it should have got.
pub(super) fn environment() -> Vec<(OsString, OsString)> {
    let mut variables = Vec::from_iter(std::env::vars_os());
    if service_config_in(&variables).is_some() || value_in(&variables).is_some() {
        return variables;
    }
    match own_unit::enclosing_service() {
        Some(unit) => {
            for (name, value) in variables_of_drop_in(&format!("{unit}.service")) {
                if std::env::var_os(&name).is_none() {
                    variables.push((name.into(), value.into()));
                }
            }
        }
        None if is_legacy_node_of_user() => variables.push((VARIABLE.into(), "yes".into())),
        None => {}
    }
    variables
}

/// The package cannot give a drop-in to a user's own unit. The packaged configuration is not meant for such
/// a node, whose user may not even read it.
fn is_legacy_node_of_user() -> bool {
    let read = durable::read_regular_following_links(Path::new(DEFAULT_FILE), 1);
    let is_named = |launch: &Launch| {
        launch.variables.contains_key("ASPEN_CONFIG") || launch.with_config(None) != *launch
    };
    read.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
        && !own_launch().as_ref().is_some_and(is_named)
        && legacy_data_dir().is_some_and(|dir| durable::exists(&dir.legacy_metadata()))
}

fn own_launch() -> Option<Launch> {
    let text = |word: OsString| word.to_string_lossy().into_owned();
    let variables = std::env::vars_os().map(|(name, value)| (text(name), text(value)));
    Some(Launch {
        arguments: std::env::args_os().map(text).collect(),
        variables: variables.collect(),
        directory: std::env::current_dir().ok()?,
    })
}

/// The directory that the legacy program would use in place of this process.
pub(super) fn legacy_data_dir() -> Option<DataDir> {
    Some(DataDir::new(Translation::of(&own_launch()?).ok()?.data_dir))
}
