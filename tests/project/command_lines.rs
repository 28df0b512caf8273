//! What the programs take on their command lines.

use clap::{Command, CommandFactory as _};

/// The path arguments of a command and its subcommands that accept any value.
fn unchecked(command: &Command) -> Vec<String> {
    let own = command.get_arguments().filter(|argument| {
        let parser = format!("{:?}", argument.get_value_parser());
        parser == "ValueParser::path_buf"
    });
    let own = own.map(|argument| format!("{} {}", command.get_name(), argument.get_id()));
    let below = command.get_subcommands().flat_map(unchecked);
    own.chain(below).collect()
}

/// A path with a carriage return at its end leads to another file than the one that was meant.
#[test]
fn every_path_is_checked_for_invisible_characters() {
    assert_eq!(
        unchecked(&aspen::internal::cli::MigrateArguments::command()),
        [""; 0]
    );
    assert_eq!(
        unchecked(&aspen::internal::ctl::CtlArguments::command()),
        [""; 0]
    );
    // That of the configuration is checked with all that is in it (crates/base/src/config/tests/as_typed.rs).
    let node = aspen::internal::service::NodeArguments::command();
    assert_eq!(unchecked(&node), ["aspen-node config"]);
}
