//! Creates the specs of `flockwork submit` from a command or from a JSON file.

use flockwork_client::json::spec_of;
use flockwork_client::output::error::Failure;
use flockwork_client::spec_check::check;
use flockwork_model::spec::Stdin;
use serde_json::Value;

use super::args::{SubmitArgs, file_defaults, schedule, with_limits};
use super::replace::Replaced;
use super::{doubts, spec_file};

/// Returns the spec of one job or schedule with the command of the arguments, and with the `piped` input.
pub(super) fn spec_of_command(
    args: &SubmitArgs,
    piped: Option<Stdin>,
    replaced: Option<&mut Replaced>,
) -> Result<Value, Failure> {
    let mut spec = with_limits(args, args.options.spec(args.command.clone())?);
    if args.tasks_per_job.is_some() {
        return Err(Failure::usage("--tasks-per-job needs the tasks of --array, --arg-file or --table"));
    }
    spec.stdin = spec.stdin.or(piped);
    spec.schedule = schedule(args).map(Box::new);
    if let Some(old) = replaced {
        old.prepare(&mut spec);
    }
    check(&spec)?;
    doubts::check_spec(&spec).map_err(Failure::usage)?;
    Ok(serde_json::to_value(&spec)?)
}

/// Reads the specs of a JSON file. Fields that a spec does not set come from the options.
pub(super) fn specs_of_file(
    args: &SubmitArgs,
    file: &str,
    text: &str,
    replaced: Option<&mut Replaced>,
) -> Result<Vec<Value>, Failure> {
    let wrong = |place: &str, why: &dyn std::fmt::Display| {
        Failure::usage(format!("{file}, {place}{why}"))
            .with_hint("`flockwork submit --dry-run -- CMD` prints a spec; write one per line, or an array")
    };
    let documents = spec_file::documents(text).map_err(|error| wrong("", &error))?;
    let defaults = file_defaults(args)?;
    let mut specs = Vec::with_capacity(documents.len());
    for (at, (line, document)) in documents.into_iter().enumerate() {
        let place = format!("line {line}, spec {}: ", at + 1);
        let Value::Object(fields) = document else {
            return Err(wrong(&place, &"not an object such as {\"command\": [\"echo\", \"hi\"]}"));
        };
        let mut spec = defaults.spec(&(at + 1).to_string(), fields);
        spec_file::prepare_spec(&mut spec).map_err(|error| wrong(&place, &error))?;
        specs.push(spec);
    }
    if !specs.is_empty() {
        defaults.check_effect(file, &specs)?;
    }
    match (specs.as_mut_slice(), replaced) {
        ([_, _, ..], _) if args.replace.is_some() => {
            return Err(Failure::usage(format!("--replace needs one new job, but {file} has {}", specs.len())));
        }
        ([only], Some(old)) => prepare_replacement(old, only)?,
        _ => {}
    }
    Ok(specs)
}

pub(super) fn prepare_replacement(old: &mut Replaced, new: &mut Value) -> Result<(), Failure> {
    let mut spec = spec_of(new)?;
    old.prepare(&mut spec);
    *new = serde_json::to_value(&spec)?;
    Ok(())
}
