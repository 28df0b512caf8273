//! Names a file that is not JSON, and says what to do with it. This is a guess from the first
//! bytes, made only after the file has failed to parse.

use crate::input::encoding;
use crate::redb::header;

/// How much of a file is looked at.
pub(super) const START_BYTES: u64 = 1024;

const STATE_MACHINE: &str = "is a database; if it is a backup or a state machine of Aspen, begin a \
                             cluster with it by `aspenctl restore`";
const UTF_32: &str = "is in UTF-32; pass it through `iconv -f UTF-32 -t UTF-8`";

/// An offset, the bytes there, and what they mean.
const MAGIC_BYTES: [(usize, &[u8], &str); 7] = [
    (
        0,
        b"PK\x03\x04",
        "is a zip archive or a spreadsheet; unpack it, or convert it to JSON",
    ),
    (
        257,
        b"ustar",
        "is a tar archive; unpack it, or for a snapshot of Consul, use `consul kv export`",
    ),
    (0, b"SQLite format 3\0", STATE_MACHINE),
    (0, &header::MAGIC, STATE_MACHINE),
    (
        16,
        b"\xed\xda\x0c\xed",
        "is a snapshot of etcd; restore it in etcd, and import the output of \
         `etcdctl get \"\" --prefix -w json`",
    ),
    (0, b"\xff\xfe\0\0", UTF_32),
    (0, b"\0\0\xfe\xff", UTF_32),
];

/// The rest of a sentence about the file that begins with `start`; `None` if it looks like JSON.
pub(super) fn describe(start: &[u8]) -> Option<&'static str> {
    let is_there = |at: usize, magic| start.get(at..).is_some_and(|it| it.starts_with(magic));
    if let Some((.., what)) = MAGIC_BYTES.iter().find(|it| is_there(it.0, it.1)) {
        return Some(what);
    }
    let (text, _) = encoding::decode(start);
    let text = text.trim_start_matches('\u{feff}');
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let is_section = |line: &str| {
        let name = line.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
        name.is_some_and(|name| name.starts_with(char::is_alphabetic))
    };
    let is_json = |line: &str| line.starts_with(['{', '[']) && !is_section(line);
    let first = lines.find(|line| !line.starts_with('#') && !line.starts_with("//"))?;
    let separator = first.chars().find(|c| "=,;\t".contains(*c));
    Some(match separator {
        _ if is_json(first) => return None,
        _ if text.contains('\0') => "is binary; import reads JSON, as `aspenctl export` writes it",
        _ if first.starts_with("\"ClusterID\"") => {
            "is from etcdctl's `-w fields`; export with `-w json`"
        }
        _ if first.starts_with('<') => {
            "is XML or HTML; convert it to JSON lines, {\"key\":..,\"value\":..}"
        }
        _ if first.starts_with("---")
            || first.starts_with("- ")
            || first.ends_with(':')
            || first.split([',', '=']).next()?.contains(": ") =>
        {
            "looks like YAML; convert it to JSON lines, {\"key\":..,\"value\":..}, as with yq"
        }
        _ if is_section(first) || separator == Some('=') => {
            "looks like lines of KEY=VALUE (env, INI or TOML); convert it to JSON lines, \
             {\"key\":..,\"value\":..}"
        }
        Some(_) => {
            "looks like CSV or TSV; convert it to JSON lines, {\"key\":..,\"value\":..}, as with \
             `mlr -S --icsv --ojsonl label key,value FILE`"
        }
        None => {
            "does not begin with JSON; import reads the output of `aspenctl export`, \
             `etcdctl get \"\" --prefix -w json` and `consul kv export`"
        }
    })
}
