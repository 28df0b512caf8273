//! How the operator agrees to a plan that changes the machine.

use clap::Args;

/// The options that all procedures have.
#[derive(Args, Clone, Debug)]
pub(crate) struct ConsentOptions {
    /// Do not ask
    #[arg(long, short)]
    pub(crate) yes: bool,
    /// Print the plan, and change nothing; exit 0 if the command would go through
    #[arg(long)]
    pub(crate) dry_run: bool,
}
