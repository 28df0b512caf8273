//! What a start accepts and refuses: its configuration, and the files that it finds.

mod certificates;
mod check_config;
mod cluster_record;
mod configuration;
mod legacy_settings;
mod missing_data;
pub(crate) mod permissions;
mod private_files;
mod reloads;
mod restored_files;
mod start_checks;
mod typed_input;
