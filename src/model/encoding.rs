//! Helps serde to write MessagePack, and to read values within limits of length, depth and memory.
//!
//! An optimized crate compiles its own copy of all generic code that it calls. So other crates read and write jobs
//! through the plain functions of this file.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use serde::de::{self, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::job::{Job, Submission};
use crate::spec::Spec;

/// Writes `value` as MessagePack with field names.
///
/// `rmp_serde::to_vec_named` gives the same bytes through a writer type of its own. The code of every record is compiled
/// once for each writer type, so all callers use `&mut Vec<u8>`.
pub fn to_vec<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, rmp_serde::encode::Error> {
    let mut bytes = Vec::with_capacity(128);
    rmp_serde::encode::write_named(&mut bytes, value)?;
    Ok(bytes)
}

pub fn submission_to_vec(submission: &Submission) -> Result<Vec<u8>, rmp_serde::encode::Error> {
    to_vec(submission)
}

pub fn append_job(bytes: &mut Vec<u8>, job: &Job) -> Result<(), rmp_serde::encode::Error> {
    rmp_serde::encode::write_named(bytes, job)
}

/// Reads a job that this node has written.
pub fn read_job(bytes: &[u8]) -> Result<Job, rmp_serde::decode::Error> {
    rmp_serde::from_slice(bytes)
}

/// Nests a submission in the MessagePack record of another crate, with `#[serde(with)]`. The bytes are those of a plain field.
pub mod nested_submission {
    use std::sync::Arc;

    use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

    use crate::job::Submission;
    use crate::unknown::RawValue;

    pub fn serialize<S: Serializer>(submission: &Submission, serializer: S) -> Result<S::Ok, S::Error> {
        RawValue(super::submission_to_vec(submission).map_err(ser::Error::custom)?).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<Submission>, D::Error> {
        read(&RawValue::deserialize(deserializer)?.0).map_err(de::Error::custom)
    }

    #[inline(never)]
    fn read(bytes: &[u8]) -> Result<Arc<Submission>, rmp_serde::decode::Error> {
        rmp_serde::from_slice(bytes).map(Arc::new)
    }
}

/// Reads a spec from JSON, and returns the paths of its unknown fields.
pub fn read_json_spec(text: &str) -> Result<(Spec, Vec<String>), serde_path_to_error::Error<serde_json::Error>> {
    let mut unknown = Vec::new();
    let mut track = serde_path_to_error::Track::new();
    let mut json = serde_json::Deserializer::from_str(text);
    let tracked = serde_path_to_error::Deserializer::new(&mut json, &mut track);
    match serde_ignored::deserialize(tracked, |path| unknown.push(path.to_string())) {
        Ok(spec) => Ok((spec, unknown)),
        Err(error) => Err(serde_path_to_error::Error::new(track.path(), error)),
    }
}

/// Reads a spec within the JSON of another crate, with `#[serde(deserialize_with)]`. Ignores unknown fields.
pub fn nested_json_spec<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Spec, D::Error> {
    let text = Box::<serde_json::value::RawValue>::deserialize(deserializer)?;
    read_json_spec(text.get()).map(|(spec, _)| spec).map_err(de::Error::custom)
}

/// Reads a list, and refuses it if it has more than `MAX` elements.
pub fn at_most<'de, D: Deserializer<'de>, T: Deserialize<'de>, const MAX: usize>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    struct ListVisitor<T, const MAX: usize>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for ListVisitor<T, MAX> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "a list of at most {MAX} elements")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Vec<T>, A::Error> {
            let announced = elements.size_hint().unwrap_or(0);
            let mut list = Vec::with_capacity(announced.min(MAX));
            while let Some(element) = elements.next_element()? {
                if list.len() == MAX {
                    return Err(de::Error::invalid_length(announced.max(MAX + 1), &self));
                }
                list.push(element);
            }
            Ok(list)
        }
    }

    deserializer.deserialize_seq(ListVisitor::<T, MAX>(PhantomData))
}

/// Reads a map that was written in the order of its keys. Serde's own code searches the place of each entry.
///
/// # Errors
/// An entry cannot be read.
pub fn sorted_map<'de, D: Deserializer<'de>, V: Deserialize<'de>>(
    deserializer: D,
) -> Result<BTreeMap<String, V>, D::Error> {
    struct MapVisitor<V>(PhantomData<V>);

    impl<'de, V: Deserialize<'de>> Visitor<'de> for MapVisitor<V> {
        type Value = BTreeMap<String, V>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a map")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
            std::iter::from_fn(|| entries.next_entry().transpose()).collect()
        }
    }

    deserializer.deserialize_map(MapVisitor(PhantomData))
}

/// Reads a value into shared memory. Serde's own code for `Arc` reads the value into a `Box` first, and copies it.
///
/// # Errors
/// The value cannot be read.
pub fn shared<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Arc<T>, D::Error> {
    T::deserialize(deserializer).map(Arc::new)
}

/// [`at_most`] for a list of shared values.
///
/// # Errors
/// The list has more than `MAX` elements, or one of them cannot be read.
pub fn at_most_shared<'de, D: Deserializer<'de>, T: Deserialize<'de>, const MAX: usize>(
    deserializer: D,
) -> Result<Vec<Arc<T>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(transparent, bound = "T: Deserialize<'de>")]
    struct Shared<T>(#[serde(deserialize_with = "shared")] Arc<T>);

    let list = at_most::<D, Shared<T>, MAX>(deserializer)?;
    Ok(list.into_iter().map(|element| element.0).collect())
}

/// Estimates the maximum memory that a frame takes after it is read, in bytes. The estimate scans the MessagePack bytes
/// without decoding them.
///
/// It counts the values, because an empty text takes one byte on the wire and 24 bytes in memory.
pub fn memory_for(frame: &[u8]) -> usize {
    let mut rest = frame;
    let mut memory = frame.len();
    while let [marker, after @ ..] = rest {
        let length = |bytes: usize| {
            let number = after.iter().take(bytes).fold(0, |number, byte| number << 8 | usize::from(*byte));
            number.saturating_add(bytes)
        };
        // The memory of the value besides its bytes, and the number of bytes after its marker. Elements follow their
        // list.
        let (cost, skipped, is_text) = match marker {
            0xa0..=0xbf => (48, usize::from(marker & 0x1f), true),
            0xd9 => (48, length(1), true),
            0xda => (48, length(2), true),
            0xdb => (48, length(4), true),
            0xc4 => (0, length(1), false),
            0xc5 => (0, length(2), false),
            0xc6 => (0, length(4), false),
            0xc7 => (0, length(1) + 1, false),
            0xc8 => (0, length(2) + 1, false),
            0xc9 => (0, length(4).saturating_add(1), false),
            0x80..=0x9f => (16, 0, false),
            0xcc | 0xd0 => (16, 1, false),
            0xcd | 0xd1 | 0xdc | 0xde => (16, 2, false),
            0xca | 0xce | 0xd2 | 0xdd | 0xdf => (16, 4, false),
            0xcb | 0xcf | 0xd3 => (16, 8, false),
            0xd4..=0xd8 => (0, 1 + (1 << (marker - 0xd4)), false),
            _ => (32, 0, false),
        };
        let (value, next) = after.split_at(skipped.min(after.len()));
        memory += cost;
        if is_text && value.len() > LONG_TEXT_BYTES {
            // The text may be JSON, of which each value takes 32 bytes.
            memory += 32 * value.iter().filter(|byte| b",[{".contains(byte)).count();
        }
        rest = next;
    }
    memory
}

/// Shorter texts are not searched for JSON values.
const LONG_TEXT_BYTES: usize = 1 << 10;

/// The maximum depth of nested values. Valid frames need about 20 levels. Each level takes stack memory during reading.
const MAX_DEPTH: usize = 64;

/// Decodes MessagePack that another node has sent.
pub fn read_untrusted<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T, rmp_serde::decode::Error> {
    let mut reader = rmp_serde::Deserializer::from_read_ref(bytes);
    reader.set_max_depth(MAX_DEPTH);
    T::deserialize(&mut reader)
}

pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::NodeId;
    use crate::time::Timestamp;

    #[test]
    fn nested_submission_has_the_bytes_of_a_plain_field() {
        #[derive(Serialize, Deserialize)]
        struct Nested(#[serde(with = "nested_submission")] Arc<Submission>);

        let text =
            r#"{"command": ["a"], "cpus": 0.5, "gpu_memory": "1GiB", "timeout": "1h", "priority": -3, "stdin": "x"}"#;
        let plain = Submission::new(read_json_spec(text).unwrap().0, Timestamp(1), NodeId(1), Vec::new());
        let bytes = submission_to_vec(&plain).unwrap();
        let nested: Nested = rmp_serde::from_slice(&bytes).unwrap();
        assert_eq!(*nested.0, plain);
        assert_eq!(to_vec(&nested).unwrap(), bytes);
    }
}
