//! Data directories: those that tests begin with, and readers of the results that use no code of
//! Aspen.

pub mod corruption;
pub mod fixture;
pub mod killed;
pub mod loader_defects;
pub mod outcome;
pub mod read;
pub mod recorded;
pub mod scenario;
