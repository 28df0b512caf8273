//! Reads the command line, the environment, credentials and the file, one source in each file.
//! Each value becomes one of `fragments`, which are merged by precedence. It uses `keys`.

mod client_tables;
pub(crate) mod command_line;
pub(crate) mod config_file;
pub(crate) mod credentials;
pub(crate) mod default_data_dir;
pub(crate) mod environment;
pub(crate) mod foreign_variables;
pub(crate) mod fragments;
pub(crate) mod legacy;
pub(crate) mod secret_files;
pub(crate) mod service_file;
