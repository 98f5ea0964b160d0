//! Creates the specs of `flockwork submit` from a command or from a JSON file.

use flockwork_client::output::error::Failure;
use flockwork_client::spec_check::check;
use flockwork_model::spec::{Spec, Stdin};
use serde_json::Value;

use super::args::{Mode, SubmitArgs};
use super::file_defaults::FileDefaults;
use super::{doubts, spec_file};

/// Returns the spec of one job or schedule with the command of the arguments, and with the `piped` input.
pub(super) fn spec_of_command(args: &SubmitArgs, piped: Option<Stdin>) -> Result<Spec, Failure> {
    let mut spec = args.spec()?;
    if args.tasks_per_job.is_some() {
        return Err(Failure::usage("--tasks-per-job needs the tasks of --array, --arg-file or --table"));
    }
    spec.stdin = spec.stdin.or(piped);
    spec.terminal = args.mode == Mode::Terminal;
    check(&spec)?;
    doubts::check_spec(&spec).map_err(Failure::usage)?;
    Ok(spec)
}

/// Reads the specs of a JSON file. Fields that a spec does not set come from the options.
pub(super) fn specs_of_file(args: &SubmitArgs, file: &str, text: &str) -> Result<Vec<Spec>, Failure> {
    let wrong = |place: &str, why: &dyn std::fmt::Display| {
        Failure::usage(format!("{file}, {place}{why}"))
            .with_hint("`flockwork submit --dry-run -- CMD` prints a spec; write one per line, or an array")
    };
    let documents = spec_file::documents(text).map_err(|error| wrong("", &error))?;
    let defaults = FileDefaults::new(args.spec()?, args.tasks_per_job)?;
    let mut specs = Vec::with_capacity(documents.len());
    for (at, (line, document)) in documents.into_iter().enumerate() {
        let place = format!("line {line}, spec {}: ", at + 1);
        let Value::Object(fields) = document else {
            return Err(wrong(&place, &"not an object such as {\"command\": [\"echo\", \"hi\"]}"));
        };
        specs.push(defaults.spec(&(at + 1).to_string(), fields).map_err(|error| wrong(&place, &error))?);
    }
    if !specs.is_empty() {
        defaults.check_effect(file, specs.iter())?;
    }
    if specs.len() > 1 && args.replace.is_some() {
        return Err(Failure::usage(format!("--replace needs one new job, but {file} has {}", specs.len())));
    }
    Ok(specs)
}
