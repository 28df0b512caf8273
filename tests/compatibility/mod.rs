//! The two promises to users of earlier releases: what a release offered keeps working, and what it
//! stored opens. `tests/previous-release check` holds the first for the library, and
//! `linearizability` runs clusters of two releases.

mod libraries;
mod offered;
mod stored;
