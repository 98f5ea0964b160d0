//! Keeps fields and enum values of newer versions, so that nodes of several versions can store one job.
//!
//! A node stores and forwards jobs that newer nodes wrote. It keeps unknown fields in an [`UnknownFields`] beside the
//! known ones, and writes everything back. The rules for all structs that are stored or replicated:
//!
//! 1. **A struct is [`Extensible`], or closed for ever.** Later versions extend the struct around a closed one. Closed
//!    are all structs within a record that do not implement the trait, such as `Backoff`, `Rank` and `Note`.
//! 2. **Order.** The fields that a struct had when it was first stored come first, in the order of their declaration. All
//!    later fields follow in the order of their names. So equal records have equal bytes, and equal versions, on all
//!    nodes. A test in this file checks the order.
//! 3. **A later field is left out of the encoding when it has its default.**
//! 4. **Merging.** A later field of `Job` or `Attempt` merges by the [greater encoded value](crate::merging), since this
//!    is what older nodes do ([`UnknownFields::merge`]). In all other structs a later field only breaks ties.
//! 5. **Enums.** Later versions may add values without content to the enums that are fields of `Spec` (`Driver`,
//!    `Pull`, `Durability` and `OnPartition`), and to those in a [`Word`](crate::word::Word). All others are closed: the
//!    order of `Phase` and `StopKind` decides how copies merge.
//! 6. **A node does not act on a job whose submission has unknown fields or values** (`Submission::first_unknown`). It
//!    keeps and forwards the job. A field that an older node must not ignore therefore belongs to `Submission` or
//!    `Spec`.
//!
//! Structs without unknown fields are read and written by derived code, so they cost nothing extra. `#[serde(flatten)]`
//! would do the same in fewer lines, but it buffers every value.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};

use serde::de::value::BorrowedStrDeserializer;
use serde::de::{self, DeserializeSeed, IntoDeserializer, MapAccess, SeqAccess, Visitor};
use serde::ser::{Error as _, SerializeMap};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::encoding;

/// The maximum number of unknown fields of one struct. More are refused, because each takes far more memory
/// than bytes on the wire.
const MAX_UNKNOWN_FIELDS: usize = 64;

/// A struct to which later versions may add fields.
pub trait Extensible {
    /// The last of the fields that the struct had when it was first stored. The fields after it are ordered by their names.
    const LAST_UNSORTED_FIELD: &'static str;
    /// Whether later versions may add values to the enums that are fields of this struct.
    const HAS_OPEN_ENUMS: bool = false;
}

/// The fields of one struct that this version does not know, by name. It also holds known fields with an unknown value.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
#[allow(clippy::box_collection, reason = "nearly all records have none, and a pointer is a third of an empty map")]
pub struct UnknownFields(Option<Box<BTreeMap<String, RawValue>>>);

impl UnknownFields {
    /// Whether there are no unknown fields.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The names of the unknown fields.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.raw().map(|(name, _)| name.as_str())
    }

    /// Creates a set with one field, as if a newer version had written it.
    ///
    /// # Errors
    /// MessagePack cannot write the value.
    pub fn one(name: &str, value: &impl Serialize) -> Result<Self, rmp_serde::encode::Error> {
        let raw = RawValue(encoding::to_vec(value)?);
        Ok(Self(Some(Box::new(BTreeMap::from([(name.to_owned(), raw)])))))
    }

    /// Merges both sets. If both have a field, the greater encoded value counts. So merging is commutative, associative
    /// and idempotent.
    pub fn merge(&mut self, other: &Self) {
        for (name, value) in other.raw() {
            let own = self.0.get_or_insert_default();
            if own.get(name).is_none_or(|known| value > known) {
                own.insert(name.clone(), value.clone());
            }
        }
    }

    fn raw(&self) -> impl Iterator<Item = (&String, &RawValue)> {
        self.0.iter().flat_map(|fields| fields.iter())
    }

    fn insert<E: de::Error>(&mut self, name: &str, value: RawValue) -> Result<(), E> {
        let fields = self.0.get_or_insert_default();
        fields.insert(name.to_owned(), value);
        if fields.len() > MAX_UNKNOWN_FIELDS {
            return Err(E::custom(format_args!("more than {MAX_UNKNOWN_FIELDS} unknown fields in one struct")));
        }
        Ok(())
    }
}

/// Any value, as MessagePack bytes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RawValue(pub(crate) Vec<u8>);

impl<'de> Deserialize<'de> for RawValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut bytes = Vec::new();
        serde_transcode::transcode(deserializer, &mut rmp_serde::Serializer::new(&mut bytes))
            .map_err(de::Error::custom)?;
        Ok(Self(bytes))
    }
}

impl Serialize for RawValue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serde_transcode::transcode(&mut rmp_serde::Deserializer::from_read_ref(self.0.as_slice()), serializer)
            .map_err(S::Error::custom)
    }
}

/// A value together with the fields that a newer version added to it. Ordered by the known value first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Extended<T> {
    known: T,
    unknown: UnknownFields,
}

impl<T> From<T> for Extended<T> {
    fn from(known: T) -> Self {
        Self::new(known, UnknownFields::default())
    }
}

impl<T> Deref for Extended<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.known
    }
}

impl<T> DerefMut for Extended<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.known
    }
}

impl<T: PartialEq> PartialEq<T> for Extended<T> {
    fn eq(&self, other: &T) -> bool {
        self.unknown.is_empty() && self.known == *other
    }
}

impl<T> Extended<T> {
    /// Combines a value with its unknown fields.
    pub fn new(known: T, unknown: UnknownFields) -> Self {
        Self { known, unknown }
    }

    /// The fields that this version does not know.
    pub fn unknown(&self) -> &UnknownFields {
        &self.unknown
    }
}

impl<T: Extensible + Serialize + for<'de> Deserialize<'de>> Serialize for Extended<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.unknown.is_empty() {
            return self.known.serialize(serializer);
        }
        write_all(
            &self.known,
            &self.unknown,
            fields_of(|probe| T::deserialize(probe)),
            T::LAST_UNSORTED_FIELD,
            serializer,
        )
    }
}

impl<'de, T: Extensible + Deserialize<'de>> Deserialize<'de> for Extended<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut unknown = UnknownFields::default();
        let known = T::deserialize(Reader::<_, T>::new(deserializer, &mut unknown))?;
        Ok(Self { known, unknown })
    }
}

/// Implements [`Serialize`] and [`Deserialize`] for a struct with `#[serde(remote = "Self")]` and a field
/// `#[serde(skip)] unknown: UnknownFields`. The derived functions then read and write the known fields.
macro_rules! keep_unknown_fields {
    ($name:ident) => {
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if self.unknown.is_empty() {
                    return $name::serialize(self, serializer);
                }
                struct Known<'a>(&'a $name);
                impl serde::Serialize for Known<'_> {
                    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                        $name::serialize(self.0, serializer)
                    }
                }
                let last = <$name as $crate::unknown::Extensible>::LAST_UNSORTED_FIELD;
                let fields = $crate::unknown::fields_of(|probe| $name::deserialize(probe));
                $crate::unknown::write_all(&Known(self), &self.unknown, fields, last, serializer)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let mut unknown = $crate::unknown::UnknownFields::default();
                let reader = $crate::unknown::Reader::<_, $name>::new(deserializer, &mut unknown);
                let mut known = $name::deserialize(reader)?;
                known.unknown = unknown;
                Ok(known)
            }
        }
    };
}
pub(crate) use keep_unknown_fields;

/// Writes known and unknown fields in the order that all versions use.
pub(crate) fn write_all<S: Serializer>(
    known: &impl Serialize,
    unknown: &UnknownFields,
    fields: &'static [&'static str],
    last_unsorted: &'static str,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    if serializer.is_human_readable() {
        let all = serde_json::to_value(known).and_then(|known| with_unknown(known, unknown));
        return all.map_err(S::Error::custom)?.serialize(serializer);
    }
    let encoded = encoding::to_vec(known).map_err(S::Error::custom)?;
    let first = fields.iter().position(|field| *field == last_unsorted).map_or(fields, |last| &fields[..=last]);
    let all = in_order(&encoded, unknown, first).map_err(S::Error::custom)?;
    let mut map = serializer.serialize_map(Some(all.len()))?;
    for (name, raw) in &all {
        map.serialize_entry(name, raw)?;
    }
    map.end()
}

fn with_unknown(mut known: serde_json::Value, unknown: &UnknownFields) -> serde_json::Result<serde_json::Value> {
    for (name, raw) in unknown.raw() {
        // JSON is only for users. It cannot show bytes, or maps whose keys are numbers.
        known[name.as_str()] = serde_json::to_value(raw).unwrap_or(serde_json::Value::Null);
    }
    Ok(known)
}

/// The fields of the encoded struct `known` and those of `unknown`: the fields in `first`, then the others by name.
fn in_order(
    known: &[u8],
    unknown: &UnknownFields,
    first: &[&str],
) -> Result<Vec<(String, RawValue)>, rmp_serde::decode::Error> {
    let mut later: BTreeMap<String, RawValue> = rmp_serde::from_slice(known)?;
    later.extend(unknown.raw().map(|(name, raw)| (name.clone(), raw.clone())));
    let mut all: Vec<(String, RawValue)> = first.iter().filter_map(|name| later.remove_entry(*name)).collect();
    all.extend(later);
    Ok(all)
}

/// The names of the fields of a struct, or of the variants of an enum, in the order of their declaration. `read` must
/// deserialise the type.
pub(crate) fn fields_of<T>(read: impl FnOnce(Probe<'_>) -> Result<T, de::value::Error>) -> &'static [&'static str] {
    let mut fields: &'static [&'static str] = &[];
    // The probe holds no value, so this always fails.
    let _ = read(Probe(&mut fields));
    fields
}

/// A deserialiser without a value. It only notes the names of the fields or variants that the type asks for.
pub(crate) struct Probe<'a>(&'a mut &'static [&'static str]);

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = de::value::Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(de::Error::custom("there is no value"))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        *self.0 = fields;
        self.deserialize_any(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        *self.0 = variants;
        self.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map identifier ignored_any
    }
}

/// Reads a struct of type `T`, and keeps the fields that its derived code does not know. Only MessagePack may have
/// unknown fields: `api/http/input.rs` refuses them in the JSON of clients.
pub(crate) struct Reader<'a, D, T> {
    inner: D,
    unknown: &'a mut UnknownFields,
    of: PhantomData<T>,
}

impl<'a, D, T> Reader<'a, D, T> {
    pub(crate) fn new(inner: D, unknown: &'a mut UnknownFields) -> Self {
        Self { inner, unknown, of: PhantomData }
    }
}

impl<'de, D: Deserializer<'de>, T: Extensible> Deserializer<'de> for Reader<'_, D, T> {
    type Error = D::Error;

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.inner.deserialize_any(visitor)
    }

    #[inline]
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        // JSON passes through the same wrappers. A second path would compile all derived code twice.
        let is_json = self.inner.is_human_readable();
        let visitor = StructVisitor { visitor, is_json, unknown: self.unknown, of: self.of };
        self.inner.deserialize_struct(name, fields, visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

struct StructVisitor<'a, V, T> {
    visitor: V,
    is_json: bool,
    unknown: &'a mut UnknownFields,
    of: PhantomData<T>,
}

impl<'de, V: Visitor<'de>, T: Extensible> Visitor<'de> for StructVisitor<'_, V, T> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.visitor.expecting(f)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<V::Value, A::Error> {
        self.visitor.visit_seq(seq)
    }

    #[inline]
    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<V::Value, A::Error> {
        let Self { visitor, is_json, unknown, of } = self;
        visitor.visit_map(Fields { map, is_json, name: "", unknown, of })
    }
}

/// Passes all fields to the derived code, and stores those that it ignores in `unknown`.
struct Fields<'a, 'de, A, T> {
    map: A,
    is_json: bool,
    /// The name of the field that was read last.
    name: &'de str,
    unknown: &'a mut UnknownFields,
    of: PhantomData<T>,
}

impl<'de, A: MapAccess<'de>, T: Extensible> MapAccess<'de> for Fields<'_, 'de, A, T> {
    type Error = A::Error;

    #[inline]
    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        if self.is_json {
            return self.map.next_key_seed(seed);
        }
        let Some(name) = self.map.next_key::<&'de str>()? else {
            return Ok(None);
        };
        self.name = name;
        seed.deserialize(BorrowedStrDeserializer::new(name)).map(Some)
    }

    #[inline]
    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.map.next_value_seed(FieldSeed { seed, name: self.name, unknown: self.unknown, of: PhantomData::<T> })
    }
}

/// Reads one field, and keeps its value if this version does not know the field or the enum value. A field with an
/// unknown enum value gets the first value of the enum. When the struct is written, the kept value replaces it.
struct FieldSeed<'a, 'de, S, T> {
    seed: S,
    name: &'de str,
    unknown: &'a mut UnknownFields,
    of: PhantomData<T>,
}

impl<'de, S: DeserializeSeed<'de>, T: Extensible> DeserializeSeed<'de> for FieldSeed<'_, 'de, S, T> {
    type Value = S::Value;

    #[inline]
    fn deserialize<D: Deserializer<'de>>(self, inner: D) -> Result<S::Value, D::Error> {
        self.seed.deserialize(FieldReader { inner, name: self.name, unknown: self.unknown, of: self.of })
    }
}

struct FieldReader<'a, 'de, D, T> {
    inner: D,
    name: &'de str,
    unknown: &'a mut UnknownFields,
    of: PhantomData<T>,
}

/// Defines methods that forward the call to `self.inner`.
macro_rules! pass_on {
    ($($name:ident($($argument:ident: $type:ty),*))*) => {$(
        #[inline]
        fn $name<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, D::Error> {
            self.inner.$name($($argument,)* visitor)
        }
    )*};
}

impl<'de, D: Deserializer<'de>, T: Extensible> Deserializer<'de> for FieldReader<'_, 'de, D, T> {
    type Error = D::Error;

    #[inline]
    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }

    #[inline]
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        if !T::HAS_OPEN_ENUMS || self.inner.is_human_readable() {
            return self.inner.deserialize_enum(name, variants, visitor);
        }
        let variant = <&'de str>::deserialize(self.inner)?;
        if variants.contains(&variant) {
            return visitor.visit_enum(variant.into_deserializer());
        }
        let raw = RawValue::deserialize(BorrowedStrDeserializer::<D::Error>::new(variant))?;
        self.unknown.insert::<D::Error>(self.name, raw)?;
        visitor.visit_enum(variants[0].into_deserializer())
    }

    /// Derived code calls this for the values of fields that it does not know.
    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        if self.inner.is_human_readable() {
            return self.inner.deserialize_ignored_any(visitor);
        }
        let raw = RawValue::deserialize(self.inner)?;
        self.unknown.insert::<D::Error>(self.name, raw)?;
        visitor.visit_unit()
    }

    pass_on! {
        deserialize_any() deserialize_bool() deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64()
        deserialize_i128() deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_f32() deserialize_f64() deserialize_char() deserialize_str() deserialize_string()
        deserialize_bytes() deserialize_byte_buf() deserialize_option() deserialize_unit() deserialize_seq()
        deserialize_map() deserialize_identifier()
        deserialize_unit_struct(name: &'static str) deserialize_newtype_struct(name: &'static str)
        deserialize_tuple(len: usize) deserialize_tuple_struct(name: &'static str, len: usize)
        deserialize_struct(name: &'static str, fields: &'static [&'static str])
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::array::{Array, ArrayProgress, TaskCounts, TaskOf};
    use crate::attempt::{Attempt, AttemptOutcome, Claim, Exit, Phase, Usage};
    use crate::blob::BlobRef;
    use crate::id::{Actor, Dot};
    use crate::job::{Job, Seal, StopKind, StopRequest, Submission};
    use crate::report::{Checkpoint, LogTail, LogTails, Progress, ResultRef};
    use crate::service::Service;
    use crate::spec::{Backoff, Driver, Limit, Spec};

    #[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
    #[serde(rename_all = "lowercase")]
    enum OldColour {
        #[default]
        Red,
    }

    #[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
    #[serde(rename_all = "lowercase")]
    enum NewColour {
        #[default]
        Red,
        Green,
    }

    /// One struct in three versions. Each declares its later fields in the order of their names.
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    struct First {
        size: u32,
        #[serde(default, skip_serializing_if = "is_red")]
        colour: OldColour,
        last: String,
    }

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    struct Second {
        size: u32,
        #[serde(default)]
        colour: NewColour,
        last: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        middle: Option<i64>,
    }

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    struct Third {
        size: u32,
        #[serde(default)]
        colour: NewColour,
        last: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        early: Option<Vec<Dot>>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        middle: Option<i64>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        zone: Option<Usage>,
    }

    fn is_red(colour: &OldColour) -> bool {
        *colour == OldColour::Red
    }

    macro_rules! extensible {
        ($($name:ident)*) => {$(
            impl Extensible for $name {
                const LAST_UNSORTED_FIELD: &'static str = "last";
                const HAS_OPEN_ENUMS: bool = true;
            }
        )*};
    }
    extensible!(First Second Third);

    fn newest() -> Third {
        let actor = Actor { node: crate::id::NodeId(7), generation: crate::id::Generation(1 << 40) };
        let usage = Usage { cpu_ms: Some(300), peak_memory_bytes: None };
        Third {
            size: 5,
            colour: NewColour::Green,
            last: "x".to_owned(),
            early: Some(vec![Dot { actor, counter: 70_000 }]),
            middle: Some(-3),
            zone: Some(usage),
        }
    }

    #[test]
    fn older_versions_write_unknown_fields_back_unchanged() {
        let written = rmp_serde::to_vec_named(&newest()).unwrap();
        let first: Extended<First> = rmp_serde::from_slice(&written).unwrap();
        assert_eq!(first.unknown().names().collect::<Vec<_>>(), ["colour", "early", "middle", "zone"]);
        assert_eq!((first.size, &first.colour), (5, &OldColour::Red), "what is not known is read as the first value");
        assert_eq!(rmp_serde::to_vec_named(&first).unwrap(), written);
        let second: Extended<Second> = rmp_serde::from_slice(&written).unwrap();
        assert_eq!(second.unknown().names().collect::<Vec<_>>(), ["early", "zone"]);
        assert_eq!(second.middle, Some(-3));
        assert_eq!(rmp_serde::to_vec_named(&second).unwrap(), written);
        let third: Extended<Third> = rmp_serde::from_slice(&written).unwrap();
        assert_eq!(third, newest(), "nothing is unknown to the newest");
    }

    #[test]
    fn json_includes_unknown_fields() {
        let first: Extended<First> = rmp_serde::from_slice(&rmp_serde::to_vec_named(&newest()).unwrap()).unwrap();
        let shown = serde_json::to_value(&first).unwrap();
        assert_eq!((&shown["colour"], &shown["middle"], &shown["size"]), (&"green".into(), &(-3).into(), &5.into()));
    }

    #[test]
    fn too_many_unknown_fields_are_refused() {
        let many: BTreeMap<String, u8> = (0..=MAX_UNKNOWN_FIELDS).map(|n| (format!("field{n}"), 0)).collect();
        let error = rmp_serde::from_slice::<Spec>(&rmp_serde::to_vec_named(&many).unwrap()).unwrap_err();
        assert!(error.to_string().contains("unknown fields"), "{error}");
    }

    /// If this fails for a new field, declare the field after `LAST_UNSORTED_FIELD`, at its place in the order of names.
    #[test]
    fn later_fields_are_declared_in_the_order_of_their_names() {
        fn check<T: Extensible>(fields: &[&str]) {
            let last = fields.iter().position(|field| *field == T::LAST_UNSORTED_FIELD).expect("it has this field");
            assert!(fields[last + 1..].is_sorted(), "{fields:?}");
        }
        check::<Job>(fields_of(|probe| Job::deserialize(probe)));
        check::<Submission>(fields_of(|probe| Submission::deserialize(probe)));
        check::<Spec>(fields_of(|probe| Spec::deserialize(probe)));
        check::<Attempt>(fields_of(|probe| Attempt::deserialize(probe)));
        check::<Claim>(fields_of(|probe| Claim::deserialize(probe)));
        check::<AttemptOutcome>(fields_of(|probe| AttemptOutcome::deserialize(probe)));
        check::<StopRequest>(fields_of(|probe| StopRequest::deserialize(probe)));
        check::<Seal>(fields_of(|probe| Seal::deserialize(probe)));
        check::<Checkpoint>(fields_of(|probe| Checkpoint::deserialize(probe)));
        check::<ArrayProgress>(fields_of(|probe| ArrayProgress::deserialize(probe)));
    }

    /// If this fails for a new field, give it `skip_serializing_if`. Otherwise the ids of all keys would change.
    #[test]
    fn spec_leaves_out_the_later_fields_that_are_not_set() {
        let written = serde_json::to_value(Spec::default()).unwrap();
        let names: BTreeSet<&str> = written.as_object().unwrap().keys().map(String::as_str).collect();
        assert_eq!(names, ["driver", "durability", "lost_limit", "retries", "slots"].into());
    }

    /// Older nodes drop later fields of these structs, and cannot read later values of these enums. If this test fails,
    /// extend the struct around them instead: see the rules at the top of this file.
    #[test]
    fn closed_types_have_no_new_fields_or_values() {
        fn check<T: for<'de> Deserialize<'de>>(names: &str) {
            assert_eq!(fields_of(|probe| T::deserialize(probe)).join(" "), names);
        }
        check::<Backoff>("initial factor max");
        check::<Progress>("serial permille message");
        check::<ResultRef>("serial id size");
        check::<LogTail>("offset blob as_of");
        check::<LogTails>("stdout stderr order");
        check::<Usage>("cpu_ms peak_memory_bytes");
        check::<BlobRef>("id size");
        check::<Dot>("a c");
        check::<Actor>("n g");
        check::<Array>("range lines tasks_per_job");
        check::<crate::saved_work::ResumedWork>("task checkpoint is_directory files lacks_files");
        check::<crate::saved_work::CheckpointFiles>("serial directory is_behind");
        check::<crate::time_spent::FileTimes>("exited_at fetching_ms saving_ms");
        check::<crate::crowding::MemoryKill>("jobs limit room_bytes");
        check::<crate::stored::Transfer>("fetching storing");
        check::<crate::stored::FileUses>("saves ended promised_until");
        check::<crate::work::Origins>("key ended_at");
        check::<crate::notes::CountedNote>("note job name count similar");
        check::<crate::notes::Note>("kind text paths count rank");
        check::<crate::placement_notes::PlacementNote>("kind text");
        check::<Service>("name port check");
        check::<crate::flow::Step>("name spec after files_from retry_of");
        check::<TaskOf>("array number");
        check::<TaskCounts>("pending running succeeded failed cancelled");
        check::<Phase>("claimed running lost returned failed stopped succeeded");
        check::<StopKind>("timed_out cancelled");
        check::<Exit>("code signal timed_out");
        check::<Limit>("address_space core_size cpu_time file_size open_files processes");
    }

    #[test]
    fn unknown_driver_is_written_back() {
        let mut written = BTreeMap::from([("driver", "wasm"), ("durability", "one")]);
        written.insert("image", "x");
        let spec: Spec = rmp_serde::from_slice(&rmp_serde::to_vec_named(&written).unwrap()).unwrap();
        assert_eq!((spec.driver, spec.unknown.names().collect::<Vec<_>>()), (Driver::Process, vec!["driver"]));
        let again: BTreeMap<String, RawValue> =
            rmp_serde::from_slice(&rmp_serde::to_vec_named(&spec).unwrap()).unwrap();
        assert_eq!(again["driver"], RawValue(rmp_serde::to_vec_named("wasm").unwrap()));
        assert_eq!(serde_json::to_value(&spec).unwrap()["driver"], "wasm");
    }
}
