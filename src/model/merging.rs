//! Merges the fields of a record in the way of a node that does not know them: the greater encoded value wins.
//!
//! - This is not the order of `Ord`. For example, a longer text or list wins, whatever it contains.
//! - A default is not encoded, so any other value replaces it, and a field cannot return to its default.
//! - A value that changes therefore begins with a number that grows, as in [`Revised`].

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::encoding::{self, is_default};

/// Replaces `own` if `other` has the greater encoded value. This is the maximum of a total order, so it is commutative,
/// associative and idempotent.
pub(crate) fn keep_greater_bytes<T: Serialize + Default + PartialEq + Clone>(own: &mut T, other: &T) {
    if own == other || is_default(other) {
        return;
    }
    let bytes = |value: &T| encoding::to_vec(value).expect("a record consists of what MessagePack can write");
    if is_default(own) || bytes(other) > bytes(own) {
        own.clone_from(other);
    }
}

/// A value that can change. It is encoded as the pair `(revision, value)`, so the higher revision wins a merge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Revised<T> {
    pub revision: u64,
    pub value: T,
}

impl<T> Revised<T> {
    /// Gives a field a new value, with the next revision. The first revision is 1.
    pub fn set(field: &mut Option<Self>, value: T) {
        let revision = field.as_ref().map_or(0, |earlier| earlier.revision).saturating_add(1);
        *field = Some(Self { revision, value });
    }
}

impl<T: Serialize> Serialize for Revised<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.revision, &self.value).serialize(serializer)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Revised<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (revision, value) = Deserialize::deserialize(deserializer)?;
        Ok(Self { revision, value })
    }
}
