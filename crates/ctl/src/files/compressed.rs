//! Recognizes a compressed file, which no command reads.

/// The first bytes of each format, its name, and the program that unpacks it.
const FORMATS: [(&[u8], &str, &str); 4] = [
    (b"\x1f\x8b", "gzip", "zcat"),
    (b"\x28\xb5\x2f\xfd", "zstd", "zstdcat"),
    (b"\xfd7zXZ\0", "xz", "xzcat"),
    (b"BZh", "bzip2", "bzcat"),
];

/// The rest of a sentence about a file that begins with `start`, if that is compressed.
pub(crate) fn describe(start: &[u8]) -> Option<String> {
    let (_, name, program) = FORMATS.iter().find(|it| start.starts_with(it.0))?;
    Some(format!(
        "is compressed with {name}; unpack it with {program} first"
    ))
}
