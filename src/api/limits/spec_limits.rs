//! Checks new specs, and limits the work that the specs of one request cause.
//!
//! These limits apply only to new jobs. Nodes still read stored jobs that exceed them.
//!
//! A small request can describe much work: an array of 50 bytes has 65,536 tasks, and a retry copies a spec of a megabyte.
//! Therefore a request has a budget, which counts the memory of its specs and of their tasks.

use crate::auth::requester::Requester;
use crate::http::errors::{ApiError, of_step};
use flockwork_model::array::{TaskMemory, validate_tasks};
use flockwork_model::roster::Role;
use flockwork_model::spec::Spec;
use flockwork_model::time::Timestamp;

/// Environment variables of one job, for the role `submit`. Nodes read and write the spec many times, so a spec with very many slows them all.
const MAX_VARIABLES: usize = 1_000;

/// Maximum number of arguments of a job, for the role `submit`. Each takes at least 48 bytes in memory, also if it is
/// empty, and copies of a job are compared argument by argument.
const MAX_ARGUMENTS: usize = 10_000;

/// Maximum number of labels that a job can require. Nodes have at most 16 of their own.
const MAX_LABELS: usize = 100;

/// Maximum number of patterns in `files_out`. Each file that a job leaves is compared with all of them.
const MAX_PATTERNS: usize = 100;

/// Maximum number of entries in `files_from`. Each is compared with all entries of `after`.
const MAX_SOURCES: usize = 1_000;

/// Maximum length of a cron pattern. Nodes parse the pattern whenever they need its times.
const MAX_CRON_BYTES: usize = 512;

/// The budget of one request, in bytes: for administrators, and for the role `submit`.
const BUDGET_OF_ADMIN: usize = 1 << 30;
const BUDGET_OF_OTHERS: usize = 32 << 20;

/// Maximum memory for one task of an array or one run of a schedule, for the role `submit`.
const MAX_TASK_BYTES: usize = 128 << 10;

/// An array counts as this many of its largest task, because its owner creates some tasks at once.
const FIRST_TASKS: usize = 16;

/// An array also counts as its tasks divided by this number, because its owner creates them over time.
const LATER_TASKS_DIVISOR: usize = 32;

/// The cost of an array or schedule besides its size, in bytes. Checking its numbers or times can take milliseconds.
const COST_OF_CHECK: usize = 32 << 10;

/// The part of a request's budget that its specs have not used yet.
#[derive(Debug)]
pub(crate) struct SpecBudget {
    bytes_left: usize,
    is_of_admin: bool,
}

impl SpecBudget {
    /// Returns the budget of the current request.
    pub(crate) fn new() -> Self {
        let is_of_admin = Requester::current().role() == Some(Role::Admin);
        Self { bytes_left: if is_of_admin { BUDGET_OF_ADMIN } else { BUDGET_OF_OTHERS }, is_of_admin }
    }

    /// Reads a new spec, checks it, and subtracts its cost. The last spec may exceed the budget.
    ///
    /// # Errors
    /// The budget is used up, or the spec is invalid.
    pub(crate) fn admit(&mut self, read: impl FnOnce() -> Result<Spec, ApiError>) -> Result<Spec, ApiError> {
        self.check_left()?;
        let spec = read()?;
        self.admit_spec(&spec).map(|()| spec)
    }

    fn admit_spec(&mut self, spec: &Spec) -> Result<(), ApiError> {
        for step in &spec.steps {
            self.check_left()?;
            self.admit_spec(&step.spec).map_err(|error| of_step(step, error))?;
        }
        let bytes = spec.memory_bytes();
        self.subtract(bytes + if spec.array.is_some() || spec.schedule.is_some() { COST_OF_CHECK } else { 0 });
        check(spec, self.is_of_admin)?;
        if spec.array.as_ref().is_some_and(|array| array.has_many_repeats()) {
            self.subtract(BUDGET_OF_OTHERS / 4);
            return Err(ApiError::invalid("array.range", "repeats most of its numbers: name each number once"));
        }
        let TaskMemory { largest, total } = match spec.schedule {
            Some(_) => TaskMemory { largest: bytes, total: 0 },
            // An invalid task may be found only after a second.
            None => validate_tasks(spec).inspect_err(|_| self.subtract(BUDGET_OF_OTHERS / 4))?,
        };
        self.subtract(largest * FIRST_TASKS + total / LATER_TASKS_DIVISOR);
        if largest > MAX_TASK_BYTES && !self.is_of_admin {
            let (size, limit) = (largest >> 10, MAX_TASK_BYTES >> 10);
            return Err(ApiError::too_large(format!(
                "a task would take {size} KiB, and the role submit allows {limit} KiB"
            ))
            .with_field(if spec.array.is_some() { "array" } else { "schedule" })
            .with_hint("give large input as a file, with `--in FILE`"));
        }
        Ok(())
    }

    /// Subtracts the cost of a spec that was admitted earlier, and is now retried.
    ///
    /// # Errors
    /// The budget is used up.
    pub(crate) fn admit_retry(&mut self, spec: &Spec) -> Result<(), ApiError> {
        self.check_left()?;
        let has_tasks = spec.array.is_some() || spec.schedule.is_some();
        self.subtract(spec.memory_bytes() + if has_tasks { MAX_TASK_BYTES * 2 } else { 0 });
        Ok(())
    }

    fn check_left(&self) -> Result<(), ApiError> {
        if self.bytes_left > 0 {
            return Ok(());
        }
        Err(ApiError::too_large("the jobs of this request, with their tasks, are too large together")
            .with_hint("send this job in another request"))
    }

    fn subtract(&mut self, bytes: usize) {
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
    }
}

/// Checks the fields of a new spec. The lengths come first, because they bound the time of the other checks.
fn check(spec: &Spec, is_of_admin: bool) -> Result<(), ApiError> {
    // For administrators, only the size of the spec limits these two.
    let (max_arguments, max_variables) =
        if is_of_admin { (usize::MAX, usize::MAX) } else { (MAX_ARGUMENTS, MAX_VARIABLES) };
    let cron = spec.schedule.as_ref().and_then(|schedule| schedule.cron.as_deref()).unwrap_or_default();
    for (field, length, limit, unit) in [
        ("files_out", spec.files_out.len(), MAX_PATTERNS, "patterns: name a directory to keep all its files"),
        ("command", spec.command.len(), max_arguments, "arguments: write long lists to a file"),
        ("require", spec.require.len(), MAX_LABELS, "labels"),
        ("env", spec.env.len(), max_variables, "variables"),
        ("secrets", spec.secrets.len(), MAX_VARIABLES, "names"),
        ("files_from", spec.files_from.len(), MAX_SOURCES, "entries"),
        ("schedule.cron", cron.len(), MAX_CRON_BYTES, "bytes"),
    ] {
        if length > limit {
            return Err(ApiError::invalid(field, format!("must have at most {limit} {unit}")));
        }
    }
    spec.validate()?;
    spec.validate_patterns()?;
    if spec.image.as_deref().is_some_and(|image| !is_image_name(image)) {
        return Err(ApiError::invalid("image", "must have the form [REGISTRY/]NAME[:TAG][@DIGEST]"));
    }
    if let Some(schedule) = &spec.schedule
        && !schedule.times(Timestamp(0))?.recurs()
    {
        return Err(ApiError::invalid("schedule.cron", "names only times that do not exist in this time zone"));
    }
    Ok(())
}

/// The name of an image becomes a part of a path in Docker's API. With `..` or `?`, it would lead to other routes.
fn is_image_name(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-:/@[]".contains(&byte))
        && name.split('/').all(|part| !part.is_empty() && !part.starts_with('.'))
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, Value, json};

    use super::*;

    fn admit(budget: &mut SpecBudget, mut fields: Value) -> Result<Spec, ApiError> {
        fields.as_object_mut().unwrap().entry("command").or_insert(json!(["a"]));
        budget.admit(|| Ok(serde_json::from_value(fields).unwrap()))
    }

    fn refused_field(fields: Value) -> Option<String> {
        admit(&mut SpecBudget::new(), fields).err().map(|error| error.view.field.unwrap())
    }

    #[test]
    fn spec_with_too_many_texts_is_refused() {
        let listed: fn(usize) -> Value = |count| vec!["a"; count].into();
        let named: fn(usize) -> Value =
            |count| (0..count).map(|number| (format!("V{number}"), "".into())).collect::<Map<_, _>>().into();
        for (field, limit, value) in [
            ("command", MAX_ARGUMENTS, listed),
            ("files_out", MAX_PATTERNS, listed),
            ("env", MAX_VARIABLES, named),
            ("require", MAX_LABELS, named),
        ] {
            assert_eq!(refused_field(json!({field: value(limit)})), None);
            assert_eq!(refused_field(json!({field: value(limit + 1)})).unwrap(), field);
        }
        assert_eq!(refused_field(json!({"files_out": ["[a"]})).unwrap(), "files_out");
    }

    #[test]
    fn administrators_can_have_more_arguments_and_variables() {
        let env: Map<_, _> = (0..1_200).map(|number| (format!("V{number}"), "".into())).collect();
        let spec = json!({"command": vec!["a"; 12_000], "env": env});
        assert_eq!(refused_field(spec.clone()).unwrap(), "command");
        assert_eq!(Requester::Trusted.calls(|| refused_field(spec)), None);
    }

    #[test]
    fn image_cannot_name_another_route_of_docker() {
        let refused = |image| refused_field(json!({"driver": "container", "image": image})).is_some();
        assert_eq!(["debian:12-slim", "[::1]:5000/a/b_c@sha256:ab"].map(refused), [false; 2]);
        assert_eq!(["../containers/a", "a/get?", "a#", "%2e%2e/a"].map(refused), [true; 4]);
    }

    #[test]
    fn schedule_within_the_skipped_hour_is_refused() {
        let refused = |cron| refused_field(json!({"schedule": {"cron": cron, "time_zone": "Europe/Berlin"}})).is_some();
        assert_eq!(["* 2 * 3 0L", "30 2 * 3 0L", "* 2 * * *", "0 0 29 2 *"].map(refused), [true, false, false, false]);
    }

    #[test]
    fn small_specs_cannot_describe_large_tasks() {
        let array = json!({"command": ["{}".repeat(1_000)], "array": {"lines": ["x".repeat(1_000)]}});
        assert_eq!(refused_field(array.clone()).unwrap(), "array");
        assert_eq!(Requester::Trusted.calls(|| refused_field(array)), None);
    }

    #[test]
    fn request_has_many_jobs_but_few_large_arrays() {
        let admitted = |fields: Value| {
            let mut budget = SpecBudget::new();
            (0..10_000).take_while(|_| admit(&mut budget, fields.clone()).is_ok()).count()
        };
        assert_eq!(admitted(json!({"name": "a", "cwd": "/home/ana", "env": {"A": "1", "B": "2"}})), 10_000);
        assert!((5..100).contains(&admitted(json!({"array": {"range": "1-65536"}}))));
    }
}
