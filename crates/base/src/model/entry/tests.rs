//! The encoding of entries never changes.

#![allow(clippy::unwrap_used)]
use super::*;

fn position() -> Vec<u8> {
    [5_u64, 2, 7].iter().flat_map(|n| n.to_le_bytes()).collect()
}

fn text(text: &str) -> Vec<u8> {
    let mut bytes = (text.len() as u64).to_le_bytes().to_vec();
    bytes.extend_from_slice(text.as_bytes());
    bytes
}

fn golden(payload: Payload, parts: &[&[u8]]) {
    let log_id = LogId::of(5, 2, 7);
    let entry = Entry { log_id, payload };
    let bytes: Vec<u8> = [position(), parts.concat()].concat();
    assert_eq!(entry.encode().unwrap(), bytes);
    assert_eq!(Entry::decode(&bytes).unwrap(), entry);
    for length in 0..bytes.len() {
        assert!(Entry::decode(&bytes[..length]).is_err(), "{length} bytes");
    }
}

#[test]
fn the_encoding_of_every_entry_is_stable() {
    let normal = |kind: u32| [1_u32.to_le_bytes(), kind.to_le_bytes()].concat();
    let one = 1_u64.to_le_bytes();
    let (key, value) = ("k".to_owned(), "vv".to_owned());
    let pair = [text("k"), text("vv")].concat();
    golden(Payload::Blank, &[&[0; 4]]);
    let set = Request::Set {
        key: key.clone(),
        value: value.clone(),
    };
    golden(Payload::Normal(set), &[&normal(0), &pair]);
    let pairs = vec![(key.clone(), value.clone())];
    let multi = Request::SetMulti {
        pairs: pairs.clone(),
    };
    golden(Payload::Normal(multi), &[&normal(1), &one, &pair]);
    let delete = Request::Delete { key: key.clone() };
    golden(Payload::Normal(delete), &[&normal(2), &text("k")]);
    let compare = Request::CompareAndSet {
        key: key.clone(),
        expect: Some("e".into()),
        value,
    };
    let expect = [vec![1], text("e")].concat();
    golden(
        Payload::Normal(compare),
        &[&normal(3), &text("k"), &expect, &text("vv")],
    );
    let batch = Request::Batch {
        set: pairs,
        delete: vec![key],
    };
    golden(
        Payload::Normal(batch),
        &[&normal(4), &one, &pair, &one, &text("k")],
    );
    golden(
        Payload::Membership(Membership::default()),
        &[&2_u32.to_le_bytes(), &[0; 16]],
    );
    let delete = Change::Delete { key: "k".into() };
    let idempotent = Idempotent::new("once".into(), delete).unwrap();
    let fingerprint = [
        101, 1, 202, 205, 96, 6, 65, 19, 210, 226, 133, 245, 205, 39, 107, 80,
    ];
    golden(
        Payload::Normal(Request::Idempotent(Box::new(idempotent))),
        &[
            &normal(5),
            &text("once"),
            &fingerprint,
            &2_u32.to_le_bytes(),
            &text("k"),
        ],
    );
    let name = Request::Name {
        cluster: "c".into(),
        anew: true,
    };
    golden(Payload::Normal(name), &[&normal(6), &text("c"), &[1]]);
    let level = Request::Level { level: 3 };
    golden(Payload::Normal(level), &[&normal(7), &[3, 0, 0, 0]]);
}

#[test]
fn the_encoding_of_the_entries_of_feature_level_1_is_stable() {
    let (one, key) = (1_u64.to_le_bytes(), text("k"));
    let transaction = Transaction {
        expect: vec![("k".into(), None)],
        set: vec![("k".into(), "v".into(), Some(5))],
        delete: vec!["d".into()],
    };
    let parts: [&[u8]; _] = [
        &[1, 0, 0, 0, 8, 0, 0, 0],
        &one,
        &key,
        &[0],
        &one,
        &key,
        &text("v"),
        &[1, 5, 0, 0, 0],
        &one,
        &text("d"),
    ];
    golden(Payload::Normal(Request::Transaction(transaction)), &parts);
    let keys = vec![("k".into(), 1)];
    golden(
        Payload::Normal(Request::Expire { keys }),
        &[&[1, 0, 0, 0, 9, 0, 0, 0], &one, &key, &one],
    );
}

/// Otherwise, decoding a deeply nested entry would overflow the stack.
#[test]
fn an_idempotent_request_cannot_be_nested() {
    let idempotent = [&5_u32.to_le_bytes()[..], &text(""), &[0; 16]].concat();
    let nested = [
        position(),
        1_u32.to_le_bytes().to_vec(),
        idempotent.repeat(100_000),
    ];
    assert!(Entry::decode(&nested.concat()).is_err());
}

#[test]
fn the_fingerprint_depends_on_every_part_of_the_change_and_not_on_the_key() {
    let fingerprint = |key: &str, change: Plain| {
        let idempotent = Idempotent::new(key.to_owned(), change);
        idempotent.unwrap().fingerprint
    };
    let set = |key: &str, value: &str| Change::Set {
        key: key.to_owned(),
        value: value.to_owned(),
    };
    let compare = |expect: Option<&str>| Change::CompareAndSet {
        key: "a".into(),
        expect: expect.map(str::to_owned),
        value: "b".into(),
    };
    let first = fingerprint("1", set("a", "b"));
    assert_eq!(fingerprint("2", set("a", "b")), first);
    let others = [
        set("ab", ""),
        set("", "ab"),
        compare(None),
        compare(Some("")),
        Change::Delete { key: "a".into() },
    ];
    let mut all: Vec<_> = others.map(|change| fingerprint("1", change)).into();
    all.push(first);
    all.sort_unstable();
    all.dedup();
    assert_eq!(all.len(), 6);
}

#[test]
fn a_legacy_vote_is_17_bytes() {
    let bytes = [&position()[..16], &[1]].concat();
    let vote = Vote {
        term: 5,
        node_id: 2,
        committed: true,
    };
    assert_eq!(vote.encode().unwrap(), bytes);
    assert_eq!(Vote::decode(&bytes).unwrap(), vote);
    assert!(Vote::decode(&bytes[..16]).is_err());
}
