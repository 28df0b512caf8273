//! Buffers to read files into.

use std::io;

/// Like `Vec::resize` with zeros, but a lack of memory is an error and no abort. It is also quick
/// without optimization, where `resize` would take a fifth of a small migration.
pub(crate) fn resize(buffer: &mut Vec<u8>, length: usize) -> io::Result<()> {
    const ZEROS: &[u8] = &[0; 4096];
    buffer.truncate(length);
    buffer.try_reserve_exact(length - buffer.len())?;
    while buffer.len() < length {
        buffer.extend_from_slice(&ZEROS[..ZEROS.len().min(length - buffer.len())]);
    }
    Ok(())
}
