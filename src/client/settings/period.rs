//! Reads the long durations in a node's settings, in which `3M` means months.
//!
//! Commands refuse that unit. A node only warns, because it must start again with the options that it has remembered.

use std::time::Duration;

use flockwork_model::time::duration;
pub(crate) use flockwork_model::time::duration::serialize;
use serde::de::Error;
use serde::{Deserialize, Deserializer};

use crate::output::render::warn;

pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    duration::parse(text).or_else(|why| {
        let months = text.replace('M', "months");
        let period = duration::parse(&months).map_err(|_| why)?;
        warn(format!("the node reads `{text}` as {months}; write {} for minutes", text.replace('M', "m")));
        Ok(period)
    })
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    let value = toml::Value::deserialize(deserializer)?;
    if let Some(text) = value.as_str() {
        return parse(text).map_err(D::Error::custom);
    }
    duration::deserialize(value).map_err(|error| D::Error::custom(error.message()))
}
