//! Buffers to read files into.

use std::io;
use std::ops::Range;

/// No processor has smaller pages.
pub(crate) const ALIGNMENT: usize = 4096;

/// Like `Vec::resize` with zeros, but a lack of memory is an error and no abort. It is also quick
/// without optimization, where `resize` would take a fifth of a small migration.
pub fn resize(buffer: &mut Vec<u8>, length: usize) -> io::Result<()> {
    const ZEROS: &[u8] = &[0; 4096];
    buffer.truncate(length);
    buffer.try_reserve_exact(length - buffer.len())?;
    while buffer.len() < length {
        buffer.extend_from_slice(&ZEROS[..ZEROS.len().min(length - buffer.len())]);
    }
    Ok(())
}

/// Resizes `buffer`, and returns where it has `length` bytes that begin at a page boundary.
///
/// Direct I/O needs such a place, and a large read from the page cache should have one. The C
/// library begins a large buffer 16 bytes after a boundary, and some AMD processors take five times
/// as long to copy to that address.
pub fn aligned(buffer: &mut Vec<u8>, length: usize) -> io::Result<Range<usize>> {
    resize(buffer, length.saturating_add(ALIGNMENT))?;
    let start = buffer.as_ptr().align_offset(ALIGNMENT);
    Ok(start..start + length)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn an_aligned_range_begins_at_a_boundary_whenever_its_buffer_has_moved() {
        let mut buffer = Vec::new();
        for length in [0, 1, 1 << 20, 5_000, 16 << 20] {
            let range = aligned(&mut buffer, length).unwrap();
            let bytes = &buffer[range];
            assert_eq!(bytes.len(), length);
            assert!(bytes.as_ptr().addr().is_multiple_of(ALIGNMENT));
        }
    }
}
