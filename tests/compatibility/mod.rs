//! The two promises to users of earlier releases: what a release documented keeps working, and what it
//! stored opens. `.ci/public-api` checks the first for the Rust libraries, and
//! `linearizability` runs clusters of two releases.

mod libraries;
mod offered;
mod stored;
