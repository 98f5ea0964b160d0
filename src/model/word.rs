//! `Word` holds the value of an enum in a record or an answer, also if only a newer node knows that value.

use std::fmt;

use serde::{Deserialize, Serialize};

/// `T` is an enum without fields. A word is displayed as JSON has it, without the quotes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Word<T> {
    Known(T),
    Unknown(String),
}

impl<T: Copy> Word<T> {
    pub fn known(&self) -> Option<T> {
        match self {
            Self::Known(value) => Some(*value),
            Self::Unknown(_) => None,
        }
    }
}

impl<T> Default for Word<T> {
    fn default() -> Self {
        Self::Unknown(String::new())
    }
}

impl<T> From<T> for Word<T> {
    fn from(value: T) -> Self {
        Self::Known(value)
    }
}

impl<T: PartialEq> PartialEq<T> for Word<T> {
    fn eq(&self, other: &T) -> bool {
        matches!(self, Self::Known(value) if value == other)
    }
}

impl<T: Serialize> fmt::Display for Word<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::Status;

    #[test]
    fn known_and_unknown_words_are_shown_as_they_were_sent() {
        let words: [Word<Status>; 2] = serde_json::from_str(r#"["returning", "asleep"]"#).unwrap();
        assert_eq!(words.each_ref().map(Word::known), [Some(Status::Restarting), None]);
        assert_eq!(words.map(|word| word.to_string()), ["returning", "asleep"]);
    }
}
