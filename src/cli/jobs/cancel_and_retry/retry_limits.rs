//! Gives the jobs of `flockwork retry` other limits, and suggests such a retry for a job that has reached one.

use std::time::Duration;

use clap::Args;
use flockwork_model::resources::{Cpus, Gpus, Memory};
use flockwork_model::time::duration;
use flockwork_run::submit::doubts;
use serde::Serialize;

/// The options of `retry` for new limits, with the names of the HTTP interface.
#[derive(Debug, Clone, Args, Serialize)]
pub(super) struct RetryLimits {
    /// Processors to reserve, instead of those of the old job
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    cpus: Option<Cpus>,
    /// Memory to reserve, instead of that of the old job
    #[arg(long = "mem", visible_alias = "memory", value_name = "SIZE", allow_negative_numbers = true)]
    #[arg(value_parser = doubts::job_memory)]
    memory: Option<Memory>,
    /// GPUs to reserve, instead of those of the old job
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    gpus: Option<Gpus>,
    /// New time limit for each attempt
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = duration::parse)]
    #[serde(with = "duration::option")]
    timeout: Option<Duration>,
    /// New time limit for the whole job
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = duration::parse)]
    #[serde(with = "duration::option")]
    total_timeout: Option<Duration>,
}
