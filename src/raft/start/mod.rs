//! From files to a member of a cluster: the checks before consensus, and forming or finding the
//! cluster. It may use every module but `node`.

pub(crate) mod checks;
pub(crate) mod cluster_formation;
pub(crate) mod consensus;
mod index_jump;
mod only_voter;
