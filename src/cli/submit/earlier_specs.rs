//! Lets a repeated submit with `--key` find the job that version 0.2.0 created.
//!
//! A key belongs to one spec, and version 0.2.0 wrote these fields in another way:
//!
//! - `files_in` had no links, empty directories and modes.
//! - `array` had the blank lines of a list.
//! - `command` had the `{}` of a step's `run` as it was. It ended with the line also if `--cwd` had a `{}`.
//! - `cwd` had no `{braces}`, and began with the current directory also for absolute lines.
//! - `after` had no other array of the same list.
//!
//! A field gets its earlier value only if the job with the key has exactly that value. So no new job gets one.

use flockwork_model::id::ObjectId;
use serde_json::Value;

use crate::client::answers::Job;
use crate::client::{Client, Request};
use crate::output::error::{Failure, Kind};

/// Reads the job that has this key. The key decides the first digits of the job's id.
pub(super) async fn job_with_key(client: &Client, key: &str) -> Result<Option<Job>, Failure> {
    let (low, high) = ObjectId::from_key(blake3::hash(key.as_bytes()).as_bytes(), &[0; 32]).key_range();
    let digits = (low.0 ^ high.0).leading_zeros() as usize / 4;
    match client.read(&Request::get(format!("/v1/jobs/{}", &low.to_string()[..digits]))).await {
        Ok(job) => Ok(Some(job)),
        Err(failure) if failure.kind == Kind::NotFound => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Whether a job has the key of `spec`, and `value` in this field. If the cluster cannot tell, the submit decides.
pub(super) async fn exists_with(client: &Client, spec: &Value, field: &str, value: &Value) -> bool {
    let Some(key) = spec["key"].as_str() else { return false };
    matches!(job_with_key(client, key).await, Ok(Some(job)) if job.spec[field] == *value)
}

/// A field that version 0.2.0 wrote in another way.
#[derive(Debug, Clone)]
pub(crate) struct EarlierField {
    pub(crate) name: &'static str,
    pub(crate) current: Value,
    pub(crate) earlier: Value,
}

impl EarlierField {
    /// Gives the specs the earlier value, if the job of the first one has it.
    pub(super) async fn restore(&self, client: &Client, specs: impl IntoIterator<Item = &mut Value>) {
        let specs: Vec<&mut Value> = specs.into_iter().filter(|spec| spec[self.name] == self.current).collect();
        if self.earlier != self.current
            && let Some(first) = specs.first()
            && exists_with(client, first, self.name, &self.earlier).await
        {
            specs.into_iter().for_each(|spec| spec[self.name] = self.earlier.clone());
        }
    }
}
