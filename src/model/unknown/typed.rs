//! Converts between the encoded fields in [`UnknownFields`] and a struct of [later fields](crate::later).
//!
//! The encoded fields alone are compared, merged and stored, as on a node that does not know them. The struct is decoded
//! from them after each change, so reading a later field decodes nothing.

use std::any::Any;
use std::fmt::Debug;
use std::panic::RefUnwindSafe;
use std::sync::Arc;

use serde::Serialize;
use serde::de::value::{MapAccessDeserializer, StrDeserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, MapAccess};

use super::{KeptFields, RawFields, UnknownFields, fields_of};
use crate::encoding;

/// A struct of later fields, or `()` for none.
pub(crate) trait Later: Decoded + Clone + Default + Serialize + DeserializeOwned {
    /// The names of all its fields.
    fn names() -> &'static [&'static str] {
        fields_of(|probe| Self::deserialize(probe))
    }
}

impl<L: Decoded + Clone + Default + Serialize + DeserializeOwned> Later for L {}

/// A [`Later`] without its type, because [`UnknownFields`] is released without a type parameter.
pub(crate) trait Decoded: Any + Debug + Send + Sync + RefUnwindSafe {}

impl<L: Any + Debug + Send + Sync + RefUnwindSafe> Decoded for L {}

/// The kept fields that this version knows.
#[derive(Clone)]
pub(super) struct TypedFields {
    pub(super) names: Vec<&'static str>,
    pub(super) values: Arc<dyn Decoded>,
    pub(super) decode: fn(&RawFields) -> Option<Self>,
    pub(super) to_json: fn(&dyn Any) -> serde_json::Result<serde_json::Value>,
}

impl TypedFields {
    /// Decodes the fields that `L` writes back unchanged. `None` if there are none.
    fn decode<L: Later>(raw: &RawFields) -> Option<Self> {
        let mut names: Vec<_> = L::names().iter().copied().filter(|name| raw.contains_key(*name)).collect();
        let values = decode_exactly::<L>(raw, &names).or_else(|| {
            names.retain(|name| decode_exactly::<L>(raw, &[name]).is_some());
            decode_exactly(raw, &names)
        })?;
        let to_json = |values: &dyn Any| serde_json::to_value(values.downcast_ref::<L>());
        Some(Self { names, values: Arc::new(values), decode: Self::decode::<L>, to_json })
    }
}

fn decode_exactly<L: Later>(raw: &RawFields, names: &[&str]) -> Option<L> {
    if names.is_empty() {
        return None;
    }
    let selected: RawFields = names.iter().map(|name| ((*name).to_owned(), raw[*name].clone())).collect();
    let values = encoding::read_untrusted(&encoding::to_vec(&selected).ok()?).ok()?;
    (encode(&values)? == selected).then_some(values)
}

fn encode(values: &impl Serialize) -> Option<RawFields> {
    rmp_serde::from_slice(&encoding::to_vec(values).ok()?).ok()
}

impl UnknownFields {
    /// The later fields. `None` if all have their defaults.
    pub(crate) fn later<L: Later>(&self) -> Option<&L> {
        let values: &dyn Any = &*self.typed()?.values;
        values.downcast_ref()
    }

    /// Replaces the later fields, and keeps the unknown ones.
    pub(crate) fn set_later<L: Later>(&mut self, values: &L) {
        let KeptFields { mut raw, typed } = self.0.take().map(|kept| *kept).unwrap_or_default();
        for name in typed.iter().flat_map(|typed| &typed.names) {
            raw.remove(*name);
        }
        raw.extend(encode(values).expect("MessagePack can write all later fields"));
        *self = Self::from_raw(raw);
        self.decode_later::<L>();
    }

    /// Finds the fields of `L` among those that were read.
    pub(crate) fn decode_later<L: Later>(&mut self) {
        if let Some(kept) = &mut self.0 {
            kept.typed = TypedFields::decode::<L>(&kept.raw);
        }
    }

    /// Reads the next value of a JSON object as the field `name` of `L`.
    pub(super) fn read_later<'de, L: Later, A: MapAccess<'de>>(
        &mut self,
        name: &'static str,
        map: &mut A,
    ) -> Result<(), A::Error> {
        if self.raw().any(|(kept, _)| kept == name) {
            return Err(de::Error::duplicate_field(name));
        }
        let values = L::deserialize(MapAccessDeserializer::new(OneField { name: Some(name), map }))?;
        // A value that cannot be decoded again would count as unknown, and a spec with such a value is not validated.
        let raw = encode(&values).filter(|raw| raw.is_empty() || TypedFields::decode::<L>(raw).is_some());
        let raw = raw.ok_or_else(|| de::Error::custom(format_args!("this value of `{name}` cannot be stored")))?;
        raw.into_iter().try_for_each(|(name, value)| self.insert(&name, value))
    }
}

/// A map of one field, whose value is the next one of `map`. Errors therefore have the same path as for other fields.
struct OneField<'a, A> {
    name: Option<&'static str>,
    map: &'a mut A,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for OneField<'_, A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        self.name.take().map(|name| seed.deserialize(StrDeserializer::new(name))).transpose()
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.map.next_value_seed(seed)
    }
}

#[cfg(test)]
#[allow(unreachable_pub, reason = "`keep_unknown_fields` is written for public structs")]
mod tests {
    use std::time::Duration;

    use serde::Deserialize;
    use serde_json::json;

    use super::*;
    use crate::time::duration;
    use crate::unknown::{Extended, Extensible, keep_unknown_fields};

    /// A released struct. The name of its field `middle` lies between those of its later fields.
    #[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default, remote = "Self")]
    struct Current {
        size: u32,
        middle: u32,
        #[serde(skip)]
        unknown: UnknownFields,
    }

    #[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct LaterCurrent {
        #[serde(skip_serializing_if = "Option::is_none")]
        zone: Option<Zone>,
        #[serde(skip_serializing_if = "Option::is_none", with = "duration::option")]
        grace: Option<Duration>,
        #[serde(skip_serializing_if = "Option::is_none")]
        notes: Option<serde_json::Value>,
    }

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    struct Zone {
        rack: u32,
    }

    /// The same struct on a node that only keeps the later fields.
    #[derive(Debug, Serialize, Deserialize)]
    struct Older {
        size: u32,
        middle: u32,
    }

    /// The same struct with ordinary fields.
    #[derive(Serialize)]
    struct Ordinary {
        size: u32,
        #[serde(with = "duration::option")]
        grace: Option<Duration>,
        middle: u32,
        zone: Zone,
    }

    impl Extensible for Current {
        const LAST_FIELD_OF_0_1: &'static str = "size";
    }

    impl Extensible for Older {
        const LAST_FIELD_OF_0_1: &'static str = "size";
    }

    keep_unknown_fields!(Current, LaterCurrent);

    const ORDINARY: Ordinary =
        Ordinary { size: 0, grace: Some(Duration::from_secs(90)), middle: 0, zone: Zone { rack: 7 } };

    fn current(grace_seconds: Option<u64>, rack: Option<u32>) -> Current {
        let mut value = Current::default();
        value.update_later(|later| later.grace = grace_seconds.map(Duration::from_secs));
        value.update_later(|later| later.zone = rack.map(|rack| Zone { rack }));
        value
    }

    fn bytes(value: &impl Serialize) -> Vec<u8> {
        encoding::to_vec(value).unwrap()
    }

    fn received<T: DeserializeOwned>(value: &impl Serialize) -> T {
        rmp_serde::from_slice(&bytes(value)).unwrap()
    }

    #[test]
    fn later_fields_are_stored_like_ordinary_ones_also_by_older_nodes() {
        let value = current(Some(90), Some(7));
        assert_eq!(bytes(&value), bytes(&ORDINARY));
        let older: Extended<Older> = received(&value);
        assert_eq!(older.unknown().names().collect::<Vec<_>>(), ["grace", "zone"]);
        assert_eq!(bytes(&older), bytes(&ORDINARY));
        let back: Current = received(&older);
        assert_eq!(back.later(), &LaterCurrent { zone: Some(ORDINARY.zone), grace: ORDINARY.grace, notes: None });
        assert!(back.unknown.is_empty(), "a node validates and runs a job only if it has no unknown fields");
    }

    #[test]
    fn json_has_later_fields_like_ordinary_ones() {
        let value = current(Some(90), Some(7));
        assert_eq!(json!(value), json!(ORDINARY));
        let read: Current = serde_json::from_str(r#"{"gr\u0061ce": "90s", "size": 0, "zone": {"rack": 7}}"#).unwrap();
        assert_eq!((read.later(), bytes(&read)), (value.later(), bytes(&value)));
    }

    #[test]
    fn invalid_or_repeated_later_field_in_json_is_refused() {
        let error = |text: &str| serde_json::from_str::<Current>(text).unwrap_err().to_string();
        assert!(error(r#"{"zone": {"rack": "x"}}"#).contains("expected u32"));
        assert!(error(r#"{"grace": "1s", "grace": "2s"}"#).contains("duplicate field `grace`"));
        let too_deep = format!(r#"{{"notes": {}{}}}"#, "[".repeat(100), "]".repeat(100));
        assert!(error(&too_deep).contains("this value of `notes` cannot be stored"));
    }

    #[test]
    fn later_field_with_its_default_is_absent() {
        let mut value = current(Some(90), None);
        value.update_later(|later| later.grace = None);
        assert_eq!(value, Current::default());
        assert_eq!(serde_json::from_str::<Current>(r#"{"zone": null}"#).unwrap(), value);
    }

    #[test]
    fn newer_value_of_a_later_field_stays_unknown_and_unchanged() {
        for zone in [json!("anywhere"), json!({"rack": 7, "row": 2})] {
            let mut newer = current(Some(90), None);
            newer.unknown.merge(&UnknownFields::one("zone", &zone).unwrap());
            let mut value: Current = received(&newer);
            assert_eq!(value.later(), current(Some(90), None).later());
            assert_eq!(value.unknown.names().collect::<Vec<_>>(), ["zone"]);
            value.update_later(|later| later.grace = None);
            assert_eq!(json!(value), json!({"size": 0, "middle": 0, "zone": zone}));
        }
    }

    #[test]
    fn later_fields_merge_as_on_older_nodes() {
        let copies =
            [current(None, None), current(Some(9), None), current(Some(90), Some(7)), current(None, Some(300))];
        let kept = |copy: &Current| received::<Extended<Older>>(copy).unknown().clone();
        for (own, other) in copies.iter().flat_map(|own| copies.iter().map(move |other| (own, other))) {
            let (mut merged, mut older) = (own.clone(), kept(own));
            merged.unknown.merge(&other.unknown);
            older.merge(&kept(other));
            assert_eq!(kept(&merged), older);
            assert_eq!(merged.later(), received::<Current>(&merged).later());
            assert_eq!(own.unknown.cmp(&other.unknown), kept(own).cmp(&kept(other)));
        }
    }
}
