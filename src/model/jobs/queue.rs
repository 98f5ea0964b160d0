//! Defines queues: names that limit how many of their jobs run at once in the whole cluster.
//!
//! - A queue exists as long as jobs name it in their spec. Users do not create it.
//! - The ids of all jobs of a queue begin with the same 16 bits
//!   ([`ObjectId::in_queue`](crate::id::ObjectId::in_queue)). So one owner has all of them, and can count them.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::id::ObjectId;
use crate::invalid_field::InvalidField;
use crate::time::{Timestamp, duration};

/// The maximum length of a queue's name, in bytes.
const MAX_NAME_BYTES: usize = 128;

/// The maximum number of jobs that a queue may run at once.
pub const MAX_LIMIT: u32 = 100_000;

/// The maximum window of a rate.
pub const MAX_RATE_WINDOW: Duration = Duration::from_secs(24 * 3_600);

/// The queue of a job.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Queue {
    /// The name: letters `a-z`, digits, and the characters `.`, `_`, `/` and `-`.
    #[schema(example = "db")]
    pub name: String,
    /// The job starts only while fewer than this many jobs of the queue run.
    #[serde(default = "default_limit")]
    #[schema(example = 5)]
    pub limit: u32,
    /// If `true`, this job never runs. Until it is cancelled, its limit replaces the limits of all other jobs in the
    /// queue. A limit of 0 pauses the queue. Of several such jobs, the newest one with the highest `priority` counts. Lists
    /// of jobs leave them out.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub for_all: bool,
    /// How many jobs of the queue may start within a time, such as `10/1m`. Allowed only with `for_all`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, example = "10/1m")]
    pub rate: Option<Rate>,
}

/// How many jobs may start within any window of this length. Its text form is `10/1m`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rate {
    /// The number of starts.
    pub starts: u32,
    /// The length of the window, at most a day.
    pub window: Duration,
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.starts, duration::format(self.window))
    }
}

impl FromStr for Rate {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (starts, window) = text.split_once('/')?;
            let rate = Self { starts: starts.parse().ok()?, window: duration::parse(window).ok()? };
            let is_valid = (1..=MAX_LIMIT).contains(&rate.starts)
                && (Duration::from_millis(1)..=MAX_RATE_WINDOW).contains(&rate.window);
            is_valid.then_some(rate)
        };
        parse().ok_or_else(|| format!("`{text}` is no rate: write starts and a time of at most a day, such as 10/1m"))
    }
}

impl Serialize for Rate {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Rate {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

fn default_limit() -> u32 {
    1
}

impl Queue {
    /// Checks the name, the limit and the rate.
    ///
    /// # Errors
    /// The first invalid field, with its allowed values.
    pub fn validate(&self) -> Result<(), InvalidField> {
        let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'/' | b'-');
        if self.name.is_empty() || self.name.len() > MAX_NAME_BYTES || !self.name.bytes().all(is_allowed) {
            let message = format!("must have 1 to {MAX_NAME_BYTES} characters of a-z, 0-9, `.`, `_`, `/` and `-`");
            return Err(InvalidField::new("queue.name", message));
        }
        if !(u32::from(!self.for_all)..=MAX_LIMIT).contains(&self.limit) {
            return Err(InvalidField::new("queue.limit", format!("must be from 1 to {MAX_LIMIT}")));
        }
        if self.rate.is_some() && !self.for_all {
            return Err(InvalidField::new("queue.rate", "is allowed only with `for_all`"));
        }
        Ok(())
    }
}

/// Writes `NAME=LIMIT`, as users do.
impl fmt::Display for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name, self.limit)
    }
}

/// Reads `NAME=LIMIT`, or `NAME` for a limit of 1. [`Queue::validate`] checks the values.
impl FromStr for Queue {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, limit) = text.split_once('=').unwrap_or((text, "1"));
        let limit = limit.parse().map_err(|_| format!("`{limit}` is no number: write NAME or NAME=N"))?;
        Ok(Self { name: name.to_owned(), limit, for_all: false, rate: None })
    }
}

/// A time in which more jobs of a queue ran than its limit allows. This happens during a network partition, because
/// each side can only count its own jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Excess {
    /// The highest number of jobs that ran at once.
    pub running: u32,
    /// The limit.
    pub limit: u32,
    /// The time from which more jobs ran than allowed.
    pub from: Timestamp,
    /// The time until which more jobs ran than allowed. Absent if they still run.
    pub until: Option<Timestamp>,
}

/// The present state of a queue, from the jobs that its owner holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueStatus {
    /// The name of the queue.
    pub name: String,
    /// The limit that a job has set for the whole queue. If there is none, the highest limit of the jobs that have not
    /// ended.
    pub limit: u32,
    /// The job that set the limit for the whole queue.
    pub set_by: Option<ObjectId>,
    /// How many jobs may start within a time. The job that set the limit for the whole queue also sets this rate.
    pub rate: Option<Rate>,
    /// The number of jobs that run.
    pub running: u32,
    /// The number of jobs that wait.
    pub waiting: u32,
    /// The submit time of the oldest job that waits.
    pub oldest_waiting: Option<Timestamp>,
    /// The last time in which too many jobs ran, as far as the owner remembers.
    pub excess: Option<Excess>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_form_is_name_and_limit() {
        assert_eq!("db=5".parse(), Ok(Queue { name: "db".into(), limit: 5, for_all: false, rate: None }));
        let mutex: Queue = "deploy".parse().unwrap();
        assert_eq!((mutex.limit, mutex.to_string().as_str()), (1, "deploy=1"));
        assert!("db=many".parse::<Queue>().unwrap_err().contains("`many`"));
    }

    #[test]
    fn rate_has_a_number_and_a_window() {
        let rate: Rate = "10/1m".parse().unwrap();
        assert_eq!(rate, Rate { starts: 10, window: Duration::from_secs(60) });
        assert_eq!(rate.to_string(), "10/1m");
        for wrong in ["", "10", "0/1m", "10/0s", "10/25h", "x/1m", "10/soon", "100001/1s"] {
            assert!(wrong.parse::<Rate>().unwrap_err().contains("such as 10/1m"), "{wrong}");
        }
        let of_one_job = Queue { rate: Some(rate), ..Queue::from_str("db").unwrap() };
        assert_eq!(of_one_job.validate().map_err(|invalid| invalid.field), Err("queue.rate".into()));
    }

    #[test]
    fn invalid_names_and_limits_are_refused() {
        let field_of = |text: &str| text.parse::<Queue>().unwrap().validate().map_err(|invalid| invalid.field);
        assert_eq!(field_of("a/b-c.d_9=100000"), Ok(()));
        for text in ["", "=3", "DB", "a b", "ä"] {
            assert_eq!(field_of(text), Err("queue.name".into()), "{text}");
        }
        assert_eq!(field_of("db=0"), Err("queue.limit".into()));
        assert_eq!(field_of("db=100001"), Err("queue.limit".into()));
    }
}
