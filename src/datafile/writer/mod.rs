//! HEADER

pub(crate) mod for_legacy;
#[cfg(test)]
mod tests;
