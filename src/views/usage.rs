//! Defines the answer about the usage by user and day.

use std::collections::BTreeMap;

use flockwork_model::id::NodeId;
use flockwork_model::time::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The usage that the nodes have counted, also of jobs that are no longer stored.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct UsageHistoryView {
    /// Earlier use may be missing.
    #[schema(value_type = String, format = DateTime)]
    pub complete_since: Timestamp,
    /// One row for each day and user with any use, oldest first.
    pub days: Vec<DailyUsageView>,
    /// Start of the earliest use in `days`.
    #[schema(value_type = Option<String>, format = DateTime)]
    pub first_use: Option<Timestamp>,
    /// By node ID: the time from which the attempts of that node are counted.
    #[schema(value_type = BTreeMap<String, String>)]
    pub counted_since: BTreeMap<NodeId, Timestamp>,
    /// Names of the members that did not answer. Their latest use may be missing.
    pub missing: Vec<String>,
}

/// The usage of one user on one day.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DailyUsageView {
    /// Start of the day, in UTC.
    #[schema(value_type = String, format = DateTime)]
    pub day: Timestamp,
    /// Name of the token. Null for jobs without one.
    pub person: Option<String>,
    /// Number of jobs and tasks whose first attempt started on this day.
    pub jobs: u64,
    /// Run time, multiplied by the reserved slots.
    pub slot_seconds: f64,
    /// Processor time of the attempts that have ended.
    pub cpu_seconds: f64,
    /// Run time, multiplied by the reserved GPUs.
    pub gpu_seconds: f64,
}
