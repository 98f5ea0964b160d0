//! Checks a spec before it is sent, and names the option that has set an invalid field.

use flockwork_model::spec::{InvalidField, Spec};
use serde_json::Value;

use crate::output::error::Failure;
use crate::output::render::shortened;

/// Validates a spec like a node does. An invalid option is thus a usage error, and no request is sent.
pub fn check(spec: &Spec) -> Result<(), Failure> {
    let Err(InvalidField { field, message }) = spec.validate() else { return Ok(()) };
    // The field of a step, such as `steps.train.restart`, has no option.
    if field.starts_with("steps.") {
        return Err(Failure::usage(format!("{field}: {message}")));
    }
    let option = match field.strip_prefix("schedule.").unwrap_or(&field).split('.').next().unwrap_or_default() {
        "array" if field == "array.tasks_per_job" => "--tasks-per-job".to_owned(),
        "command" => "CMD".to_owned(),
        "memory" => "--mem".to_owned(),
        "gpu_memory" => "--gpu-mem".to_owned(),
        "files_in" => "--in".to_owned(),
        "files_out" => "--out".to_owned(),
        "limits" => "--limit".to_owned(),
        "resources" => "--resource".to_owned(),
        field => format!("--{}", field.replace('_', "-")),
    };
    let value = match serde_json::to_value(spec)?.get(&field) {
        Some(Value::String(text)) => format!(" `{}`", shortened(text, 60)),
        Some(Value::Number(number)) => format!(" {number}"),
        Some(_) | None => String::new(),
    };
    Err(Failure::usage(format!("{option}{value}: {message}")))
}
