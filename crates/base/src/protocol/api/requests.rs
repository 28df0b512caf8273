//! The request bodies of clients. Nodes parse them strictly: a typo in `expect` must not turn into
//! an unconditional write.

use std::fmt;
use std::marker::PhantomData;

use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeOwned, Error as _, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use utoipa::ToSchema;

use crate::input::excerpt::excerpt;
use crate::model::limits::{InvalidWrite, MAX_BATCH_KEYS};

/// The new value of a key.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Set {
    /// The new value, at most 8 MiB of UTF-8.
    #[schema(example = "hello")]
    pub value: String,
    /// The value that the key must have for the write to happen, at most 8 MiB. Null means the
    /// same as `absent`, but some clients leave nulls out. Without either field the write is unconditional.
    #[serde(
        default,
        deserialize_with = "present_expect",
        skip_serializing_if = "Option::is_none"
    )]
    #[schema(value_type = Option<String>)]
    pub expect: Option<Option<String>>,
    /// True if the key must not exist. False is the same as leaving this field out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub absent: Option<bool>,
    /// Seconds after which the key is removed, unless it is written again. Without it, the key stays.
    #[serde(
        default,
        deserialize_with = "ttl",
        skip_serializing_if = "Option::is_none"
    )]
    #[schema(minimum = 1, maximum = 315_360_000)]
    pub ttl: Option<u32>,
}

/// Keys to set and to delete at once.
#[derive(Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
// Nodes read it as `CappedBatch`.
pub struct Batch {
    /// Keys and their new values. Together with `delete` at most 1024 keys and 8 MiB.
    #[serde(default)]
    #[schema(max_items = 1024)]
    pub set: Vec<Pair>,
    /// Keys to remove; those that do not exist are ignored.
    #[serde(default)]
    #[schema(max_items = 1024)]
    pub delete: Vec<String>,
    /// The batch is written only if all of these hold. At most 1024 keys and 8 MiB.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 1024)]
    pub expect: Vec<Expectation>,
}

/// A [`Batch`] as a node parses it: a list that is too long is counted, but not kept.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename = "Batch")]
pub struct CappedBatch {
    #[serde(default)]
    pub set: CappedList<Object<Pair>>,
    #[serde(default)]
    pub delete: CappedList<String>,
    #[serde(default, deserialize_with = "expect")]
    pub expect: CappedList<Object<Expectation>>,
}

/// The first items of a list, up to the limit of a batch. The others are only counted, to limit
/// memory: a request body can hold millions of empty keys, and each takes about ten times more
/// bytes in memory than in JSON.
#[derive(Serialize)]
#[serde(transparent)]
pub struct CappedList<T> {
    pub items: Vec<T>,
    #[serde(skip)]
    pub excess: usize,
}

/// A key and its new value.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Pair {
    /// Not empty, at most 4096 bytes of UTF-8, without U+0000.
    #[schema(
        min_length = 1,
        max_length = 4096,
        pattern = "^[^\\u0000]+$",
        example = "greeting"
    )]
    pub key: String,
    /// At most 8 MiB of UTF-8.
    #[schema(example = "hello")]
    pub value: String,
    /// Seconds after which the key is removed, unless it is written again. Without it, the key stays.
    #[serde(
        default,
        deserialize_with = "ttl",
        skip_serializing_if = "Option::is_none"
    )]
    #[schema(minimum = 1, maximum = 315_360_000)]
    pub ttl: Option<u32>,
}

/// What a key must hold for a batch to be written: give either `value` or `absent`.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Expectation {
    /// Any key, whether the batch writes it or not.
    #[schema(
        min_length = 1,
        max_length = 4096,
        pattern = "^[^\\u0000]+$",
        example = "greeting"
    )]
    pub key: String,
    /// The value that the key must have. Null means the same as `absent`.
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    #[schema(value_type = Option<String>)]
    pub value: Option<Option<String>>,
    /// True if the key must not exist. False is the same as leaving this field out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub absent: Option<bool>,
}

/// The node that is to become the leader.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Lead {
    /// A voter's id. Without it, the leader chooses among the other available voters the one with
    /// the most complete Raft log.
    #[serde(default)]
    pub id: Option<u64>,
}

/// The node that is to become a member.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
// The schema is not called `NewMember`: in a generated Go client, that is already the name of the
// constructor of `Member`.
#[schema(as = SetMember)]
pub struct NewMember {
    /// Its id, never used before by another node.
    #[schema(minimum = 1)]
    pub id: u64,
    /// Address for other nodes: a host and a port.
    #[schema(example = "10.0.0.4:7000")]
    pub peer: String,
    /// `learner`, or `voter` as soon as it has caught up.
    pub role: Role,
}

/// Whether a member votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Learner,
    Voter,
}

/// Reads a body, which must be an object.
pub fn read<T: DeserializeOwned>(bytes: &[u8]) -> serde_json::Result<T> {
    serde_json::from_slice(bytes).map(|Object(body)| body)
}

/// Distinguishes a null field from a missing one.
fn present<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Option<String>>, D::Error> {
    Option::deserialize(from).map(Some)
}

fn present_expect<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Option<String>>, D::Error> {
    expect(from).map(Some)
}

/// serde's own errors do not name the field.
fn expect<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    T::deserialize(from).map_err(|error| D::Error::custom(format!("expect: {}", excerpt(error))))
}

/// Also takes `30.0`, which JSON Schema counts as an integer.
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // it saturates, and is checked later
fn ttl<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u32>, D::Error> {
    match Option::<f64>::deserialize(from) {
        Ok(ttl) if ttl.is_none_or(|ttl| ttl.fract() == 0.0) => Ok(ttl.map(|ttl| ttl as u32)),
        _ => Err(D::Error::custom(InvalidWrite::Ttl)),
    }
}

impl<T> Default for CappedList<T> {
    fn default() -> Self {
        let (items, excess) = (Vec::new(), 0);
        Self { items, excess }
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for CappedList<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct Items<T>(PhantomData<T>);
        impl<'de, T: Deserialize<'de>> Visitor<'de> for Items<T> {
            type Value = CappedList<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a sequence")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<CappedList<T>, A::Error> {
                let mut capped = CappedList::default();
                while let Some(item) = list.next_element()? {
                    if capped.items.len() < MAX_BATCH_KEYS {
                        capped.items.push(item)
                    } else {
                        capped.excess += 1
                    }
                }
                Ok(capped)
            }
        }
        from.deserialize_seq(Items(PhantomData))
    }
}

/// A struct that must be written as an object. By default, serde also accepts an array of its
/// fields.
pub struct Object<T>(pub T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        struct Fields<T>(PhantomData<T>);
        impl<'de, T: Deserialize<'de>> Visitor<'de> for Fields<T> {
            type Value = Object<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Object<T>, A::Error> {
                T::deserialize(MapAccessDeserializer::new(map)).map(Object)
            }

            fn visit_str<E: serde::de::Error>(self, _: &str) -> Result<Object<T>, E> {
                Err(E::custom(
                    "found a string, expected an object; is the JSON encoded twice?",
                ))
            }
        }
        from.deserialize_any(Fields(PhantomData))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// `"expect": null` would mean that the key must not exist.
    #[test]
    fn a_write_on_no_condition_is_sent_without_one() {
        let (value, expect) = ("v".to_owned(), None);
        let body = serde_json::to_string(&Set {
            value,
            expect,
            absent: None,
            ttl: None,
        })
        .unwrap();
        assert_eq!(body, r#"{"value":"v"}"#);
    }
}
