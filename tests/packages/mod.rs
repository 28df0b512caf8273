//! The packages, as operators meet them: real dpkg, real rpm and a real systemd.
//!
//! They are taken from `target/packages/dev`, where `packaging/build --profile dev` puts them; tests
//! of machines boot one each (`tests/common/rig`). Nothing ever answers a prompt: standard input is empty.

mod artifacts;
mod cluster;
mod contents;
mod environment;
pub(crate) mod host;
mod image;
mod instances;
mod legacy_installation;
mod lifecycle;
mod man_pages;
mod missed_backups;
mod pgo;
mod planted_links;
mod procedures;
mod quick_starts;
mod repository;
mod reproducible;
mod rpm;
mod units;
mod upgrade;
