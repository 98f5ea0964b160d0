//! Defines dependencies: a job that starts only after other jobs have ended.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::id::ObjectId;

/// The maximum number of jobs for which one job can wait.
pub const MAX_DEPENDENCIES: usize = 1_000;

/// A job that must end before another one starts. Its text form is `ID` or `ID:CONDITION`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Dependency {
    /// The id of the job that must end.
    pub job: ObjectId,
    /// The way in which it must end.
    pub condition: Condition,
}

/// The way in which a job must end before another one starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// It succeeds (`ok`).
    Succeeded,
    /// It fails, or a time limit ends it (`failed`).
    Failed,
    /// It ends in any way (`any`).
    Ended,
}

impl Condition {
    /// The text form: `ok`, `failed` or `any`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Succeeded => "ok",
            Self::Failed => "failed",
            Self::Ended => "any",
        }
    }
}

impl FromStr for Condition {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let all = [Self::Succeeded, Self::Failed, Self::Ended];
        let found = all.into_iter().find(|condition| condition.as_str() == text);
        found.ok_or_else(|| format!("unknown condition `{text}`: write ok, failed or any"))
    }
}

impl Dependency {
    /// The condition as a part of a sentence, such as `succeeds`.
    pub fn verb(&self) -> &'static str {
        match self.condition {
            Condition::Succeeded => "succeeds",
            Condition::Failed => "fails",
            Condition::Ended => "ends",
        }
    }
}

impl fmt::Display for Dependency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.condition {
            Condition::Succeeded => self.job.fmt(f),
            Condition::Failed | Condition::Ended => write!(f, "{}:{}", self.job, self.condition.as_str()),
        }
    }
}

impl FromStr for Dependency {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (job, condition) = text.split_once(':').unwrap_or((text, "ok"));
        let job = job.parse().map_err(|error: crate::id::ParseIdError| error.to_string())?;
        Ok(Self { job, condition: condition.parse()? })
    }
}

impl Serialize for Dependency {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Dependency {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_form_names_the_condition() {
        let id = "0000000000000000000000000000002a";
        for (text, condition) in [
            (id.to_owned(), Condition::Succeeded),
            (format!("{id}:failed"), Condition::Failed),
            (format!("{id}:any"), Condition::Ended),
        ] {
            let read: Dependency = text.parse().unwrap();
            assert_eq!((read, read.to_string()), (Dependency { job: ObjectId(42), condition }, text));
        }
        assert!(format!("{id}:done").parse::<Dependency>().unwrap_err().contains("ok, failed or any"));
        assert!("2a".parse::<Dependency>().unwrap_err().contains("a job id"));
    }
}
