//! What keeps the project itself in order: its code, documents and dependencies.

mod command_lines;
mod dependencies;
mod documentation;
mod generated;
mod harness;
mod house_style;
mod imports;
mod log_targets;
// For the tests at its end.
#[allow(dead_code)]
#[path = "../../examples/manual.rs"]
mod manual;
