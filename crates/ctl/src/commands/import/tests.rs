#![allow(clippy::unwrap_used)]

use super::*;
use aspen_base::input::encoding::as_windows_saves;

/// The pairs as `key=value`, and all that is said about `file`.
fn outcome(file: impl AsRef<[u8]>, format: Option<ImportFormat>) -> (Vec<String>, String) {
    let (mut pairs, mut said) = (Vec::new(), Vec::new());
    let format = match survey(file.as_ref()).verdict(format) {
        Err(ambiguity) => return (pairs, ambiguity),
        Ok(verdict) => {
            said.extend(verdict.note.map(str::to_owned));
            verdict.format
        }
    };
    let read = read(file.as_ref(), format, "", &mut |decoded| {
        match decoded {
            Decoded::Pair(pair) => pairs.push(format!("{}={}", pair.key, pair.value)),
            Decoded::Skipped(text) | Decoded::Note(text) => said.push(text),
        }
        Ok(())
    });
    match read {
        Err(RowsError::Invalid(place, reason)) => said.push(format!("{place} {reason}")),
        read => read.unwrap(),
    }
    (pairs, said.join("\n"))
}

const PAIRS: [&str; 3] = ["city=Köln", "port=8080", "none="];
const PLAIN: &str = r#"{"key":"city","value":"Köln"}
{"key":"port","value":"8080"}
{"key":"none","value":""}"#;
const ETCD: &str = r#"{"key":"Y2l0eQ==","create_revision":2,"version":1,"value":"S8O2bG4="}
{"key":"cG9ydA==","create_revision":3,"version":1,"value":"ODA4MA=="}
{"key":"bm9uZQ==","create_revision":4,"version":1}"#;
const CONSUL: &str = r#"{"key":"city","flags":0,"value":"S8O2bG4="}
{"key":"port","flags":0,"value":"ODA4MA=="}
{"key":"none","flags":0,"value":""}"#;
const CONSUL_API: &str = r#"{"LockIndex":0,"Key":"city","Flags":0,"Value":"S8O2bG4="}
{"LockIndex":0,"Key":"port","Flags":0,"Value":"ODA4MA=="}
{"LockIndex":0,"Key":"none","Flags":0,"Value":null}"#;

fn array(lines: &str) -> String {
    format!("[{}]", lines.replace('\n', ","))
}

fn pretty(json: &str) -> String {
    format!("{:#}\n", json.parse::<serde_json::Value>().unwrap())
}

#[test]
fn every_shape_in_every_layout_and_encoding_gives_the_same_pairs() {
    let response = format!(
        r#"{{"header":{{"revision":4}},"kvs":{},"count":3}}"#,
        array(ETCD)
    );
    let mut files = vec![pretty(&response), response];
    let capitalized = PLAIN.replace("key", "Key").replace("value", "Value");
    let tuples = "[\"city\",\"Köln\"]\n[\"port\",\"8080\"]\n[\"none\",\"\"]";
    for lines in [CONSUL, CONSUL_API, &CONSUL.replace(":0,", ":\"0\",")] {
        files.extend([array(lines), pretty(&array(lines))]);
        assert_eq!(outcome(lines, Some(ImportFormat::Consul)).0, PAIRS);
    }
    for lines in [PLAIN, ETCD, &capitalized, tuples] {
        let objects = lines.lines().map(pretty).collect();
        let joined = lines.replace('\n', "\n# a\n// b\n\u{feff}") + "\x1a";
        files.extend([
            lines.to_owned(),
            array(lines),
            pretty(&array(lines)),
            objects,
            joined,
        ]);
    }
    for file in files {
        let windows = as_windows_saves(&file.replace('\n', "\r\n"));
        for saved in windows.into_iter().chain([file.clone().into_bytes()]) {
            let (pairs, said) = outcome(saved, None);
            assert_eq!(pairs, PAIRS, "{file}: {said}");
            assert!(
                !said.contains("warning") && !said.contains("line"),
                "{said}"
            );
        }
    }
}

/// Go, PowerShell and the tags of AWS have these names, too. `1500` is valid base64 of a text.
#[test]
fn capital_letters_alone_do_not_make_a_row_consuls() {
    let read = outcome(r#"{"Key":"mtu","Value":"1500"}"#, None);
    assert_eq!(read, (vec!["mtu=1500".to_owned()], String::new()));
}

#[test]
fn an_empty_export_has_no_keys() {
    for file in ["", "\r\n", "[]", r#"{"header":{"revision":1}}"#] {
        assert_eq!(outcome(file, None), (vec![], String::new()), "{file}");
    }
}

#[test]
fn rows_that_were_decoded_already_and_rows_with_other_fields_stay_as_they_are() {
    for fields in [
        r#""mod_revision":2"#,
        r#""flags":0"#,
        r#""version":1,"more":true"#,
    ] {
        let file = PLAIN.replace('{', &format!("{{{fields},"));
        assert_eq!(
            outcome(file, None),
            (PAIRS.map(String::from).into(), String::new())
        );
    }
}

#[test]
fn base64_without_the_fields_of_its_origin_is_decoded_only_on_request() {
    for (key, name, format) in [
        ("Y2l0eQ==", "--format etcd", ImportFormat::Etcd),
        ("city", "--format consul", ImportFormat::Consul),
    ] {
        let file = format!(r#"{{"key":"{key}","value":"S8O2bG4="}}"#);
        let literal = vec![format!("{key}=S8O2bG4=")];
        let (pairs, said) = outcome(&file, None);
        // An export may have such values.
        assert_eq!(pairs == literal, format == ImportFormat::Consul);
        assert!(said.contains(name), "{said}");
        assert_eq!(
            outcome(&file, Some(ImportFormat::Json)),
            (literal, String::new())
        );
        assert_eq!(outcome(&file, Some(format)).0, [PAIRS[0]]);
    }
}

#[test]
fn what_is_not_text_is_named_and_the_other_rows_are_imported() {
    for (row, named) in [
        (
            r#"{"key":"a","value":1}"#,
            r#"the value of "a" is a number"#,
        ),
        (r#"{"key":"a","value":null}"#, r#""a" is null"#),
        (r#"{"key":"a","value":{}}"#, r#""a" is an object"#),
        (r#"{"key":"a"}"#, r#""a" is missing"#),
        (r#"{"key":"a","flags":0}"#, r#""a" is missing"#),
        (r#"{"Key":"a","Size":1}"#, r#""a" is missing"#),
        (r#"{"key":1,"value":""}"#, "its key is a number"),
        (
            r#"{"key":"a","flags":0,"value":"/w=="}"#,
            r#""a" is not text"#,
        ),
        (
            r#"{"key":"a","flags":0,"valeu":"YmFy"}"#,
            r#"the field "valeu""#,
        ),
        (r#"{"key":"/w==","mod_revision":1}"#, "its key is not text"),
    ] {
        let others = [("flags", CONSUL), ("revision", ETCD)];
        let others = others.iter().find(|(field, _)| row.contains(field));
        let others = others.map_or(PLAIN, |(_, rows)| rows);
        let (pairs, said) = outcome(array(&format!("{row}\n{others}")), None);
        assert_eq!(pairs, PAIRS);
        assert!(
            said.contains("row 1 in line 1 cannot") && said.contains(named),
            "{said}"
        );
    }
}

/// Regression: `city` was stored as `r+r`, and `--keys-only` emptied every key.
#[test]
fn a_file_that_leaves_a_doubt_gives_no_pair_and_names_the_option_that_settles_it() {
    let consul = |values: &[&str]| {
        let row = |value| format!(r#"{{"key":"a","flags":0,"value":"{value}"}}"#);
        Vec::from_iter(values.iter().map(row)).join("\n")
    };
    for (file, named) in [
        (
            array(&consul(&["city", "two words"])),
            "row 2 in line 1 is not base64; give --format json",
        ),
        (array(&consul(&["city", "true", "8080"])), "--format consul"),
        (consul(&["S8O2bG4=", "two words"]), "line 2 is not base64"),
        (ETCD.replace("Y2l0eQ==", "/a"), "has plain keys"),
        (consul(&["S8O2bG4="]), "a program may have decoded them"),
        (
            array(&CONSUL.replace(r#""port","flags":0"#, r#""port""#)),
            "row 2 in line 1 differs from the first row",
        ),
        (
            r#"{"kvs":[{"key":"YQ==","version":1}],"count":1}"#.into(),
            "--keys-only",
        ),
        (
            r#"{"header":{"revision":4},"count":3}"#.into(),
            "not listed",
        ),
        (
            r#"[{"Key":"a","Value":"S8O2bG4="}]"#.into(),
            "--format consul",
        ),
        (
            r#"{"Key":"a","Value":"S8O2bG4="}"#.into(),
            "--format consul",
        ),
        (r#"["a/1","a/2"]"#.into(), "two keys"),
    ] {
        let (pairs, said) = outcome(&file, None);
        assert!(pairs.is_empty() && said.contains(named), "{file}: {said}");
    }
    assert_eq!(outcome(array(&consul(&["YmFy"])), None).0, ["a=bar"]);
}

#[test]
fn what_an_import_leaves_out_is_said() {
    let file = r#"{"kvs":[{"key":"YQ==","lease":7},{"key":"Yg==","lease":0}],"more":true}"#;
    let (pairs, said) = outcome(file, Some(ImportFormat::Etcd));
    assert_eq!(pairs, ["b="]);
    assert!(
        said.contains("\"a\" has a lease") && said.contains("--limit"),
        "{said}"
    );
    let (pairs, said) = outcome(r#"[{"key":"a","flags":42,"value":"YmFy"}]"#, None);
    assert_eq!(pairs, ["a=bar"]);
    assert!(
        said.contains("\"a\" is imported without its flags, 42"),
        "{said}"
    );
}

#[test]
fn a_key_that_would_become_permanent_is_skipped_and_named_unless_it_has_a_ttl() {
    for fields in [
        r#""key":"YQ==","mod_revision":2,"lease":7587869753155676000"#,
        r#""key":"YQ==","mod_revision":2,"lease":"7587869753155676000""#,
        r#""Key":"a","LockIndex":1,"Session":"adf4238a""#,
        r#""key":"a","flags":3304740253564472344"#,
        r#""key":"a","flags":3304740253564472300"#,
        r#""key":"a","flags":16210313421097356768"#,
        r#""key":"a","lease_id":7"#,
        r#""key":"a","expiration":"2027-01-01T00:00:00Z""#,
    ] {
        let (pairs, said) = outcome(format!(r#"{{{fields},"value":""}}"#), None);
        assert!(
            pairs.is_empty() && said.contains("\"a\" has a lease"),
            "{fields}: {said}"
        );
        let with_ttl = format!(r#"{{{fields},"value":"","ttl":60}}"#);
        assert_eq!(outcome(with_ttl, None).0, ["a="]);
    }
}

#[test]
fn keys_of_several_namespaces_are_refused_in_any_format() {
    let file = |first: &str, second: &str| {
        let row = |fields| format!(r#"{{"key":"a","flags":0,"value":"YmFy",{fields}}}"#);
        format!("[{},{}]", row(first), row(second))
    };
    for format in [None, Some(ImportFormat::Consul)] {
        for (first, second) in [
            (r#""namespace":"x""#, r#""namespace":"y""#),
            (r#""other":0"#, r#""Namespace":"y""#),
            (r#""partition":"x""#, r#""partition":"y""#),
        ] {
            let (pairs, said) = outcome(file(first, second), format);
            assert!(
                pairs.is_empty() && said.contains("\"y\" in row 2"),
                "{said}"
            );
        }
        let same = file(r#""other":0"#, r#""namespace":"default""#);
        assert_eq!(outcome(same, format).0.len(), 2);
    }
}

/// Regression: such a value was imported with U+FFFD in it.
#[test]
fn a_lone_surrogate_in_utf_16_is_refused_and_a_real_replacement_character_is_not() {
    let text = format!("{PLAIN}\n{{\"key\":\"odd\",\"value\":\"\u{fffd}\"}}");
    let [mut file, ..] = as_windows_saves(&text);
    assert_eq!(outcome(&file, None).0[3], "odd=\u{fffd}");
    for high_byte in [0xd8, 0xdc] {
        let at = file.len() - 5;
        file[at] = high_byte;
        let (pairs, said) = outcome(&file, None);
        assert_eq!(pairs, PAIRS);
        assert!(
            said.starts_with("line 4 is not valid UTF-8 or UTF-16"),
            "{said}"
        );
    }
}

#[test]
fn a_prefix_selects_decoded_keys_and_the_faults_of_other_rows_do_not_count() {
    let binary = r#"{"key":"/w==","create_revision":5,"value":"/w==","lease":7}"#;
    for (file, format) in [
        (PLAIN, ImportFormat::Json),
        (&format!("{ETCD}\n{binary}"), ImportFormat::Etcd),
        (CONSUL, ImportFormat::Consul),
    ] {
        let mut pairs = Vec::new();
        let mut take = |decoded| {
            let Decoded::Pair(pair) = decoded else {
                panic!("a row of {file} is named");
            };
            pairs.push((pair.key, pair.value));
            Ok(())
        };
        read(file.as_bytes(), format, "po", &mut take).unwrap();
        assert_eq!(pairs, [("port".to_owned(), "8080".to_owned())]);
    }
}

#[test]
fn a_fault_is_named_with_its_place_after_the_rows_before_it() {
    let (ansi, ..) = encoding_rs::WINDOWS_1252.encode(PLAIN);
    let open = format!("{{\"key\":\"a\"\n{PLAIN}");
    for (rest, named) in [
        (
            &ansi[..],
            "line 4 is not valid UTF-8 or UTF-16 (if the file is in Windows-1252",
        ),
        (b"[{\"key\":\"a", "row 4 in line 4 is cut short"),
        (
            open.as_bytes(),
            "line 4 is not valid JSON: expected `,` or `}` in line 5",
        ),
        (
            b"\n{\"a\":\"b\"}",
            "line 5 is not {\"key\":..,\"value\":..}: it has no field",
        ),
        (b"[\"a\",\"b\",\"c\"]", "an array with strings"),
        (b"{\"key\":\"a\",\"key\":\"b\"}", "twice"),
    ] {
        let (pairs, said) = outcome([PLAIN.as_bytes(), b"\n", rest].concat(), None);
        assert!(pairs == PAIRS && said.contains(named), "{said}");
    }
}

#[test]
fn a_file_of_another_format_is_refused_with_the_formats_that_are_read() {
    let snapshot = [&[0; 16][..], b"\xed\xda\x0c\xed"].concat();
    for file in [
        &b"key,value\na,b\n"[..],
        b"\"key\";\"value\"\n",
        b"1\tone\n",
        b"# keys\na: b, c\n",
        b"A=b,c\n",
        b"[section]\n",
        b"\"ClusterID\" : 1\n",
        b"<?xml",
        b"/a\nb\n",
        b"\x1f\x8b\x08\0",
        b"SQLite format 3\0",
        b"\xff\xfe\0\0{\0\0\0",
        &snapshot,
    ] {
        let (pairs, said) = outcome(file, None);
        assert!(pairs.is_empty() && said.contains(ACCEPTED), "{said}");
    }
}

/// Repeats a row for ever.
struct Endless(std::iter::Cycle<std::str::Bytes<'static>>);

impl Read for Endless {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        buffer.fill_with(|| self.0.next().unwrap());
        Ok(buffer.len())
    }
}

#[test]
fn rows_are_handed_over_before_their_array_ends() {
    for start in ["", "[", r#"{"kvs":["#] {
        let rows = Endless(r#"{"key":"YQ==","value":""},"#.bytes().cycle());
        let mut stop = |_| Err(CtlError::Usage(String::new()));
        let read = read(
            start.as_bytes().chain(rows),
            ImportFormat::Json,
            "",
            &mut stop,
        );
        assert!(matches!(read, Err(RowsError::Taking(_))));
    }
}

#[test]
fn an_endless_row_is_refused() {
    let endless = br#"{"key":"k","value":""#.chain(io::repeat(b'v'));
    let Err(rows::RowsError::Invalid(_, reason)) = rows::read(endless, &mut |_| Ok(())) else {
        panic!("the row is not refused as invalid");
    };
    assert!(reason.contains("longer than 64 MiB"), "{reason}");
}
