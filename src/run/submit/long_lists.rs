//! Submits a list that needs several arrays, as one group: its id, its limits and `last` cover all of them.
//!
//! With `--parallel` or `--halt`, each array waits for the one before it. The nodes then keep the limits without the client.

use flockwork_client::http::Client;
use flockwork_client::json::spec_of;
use flockwork_client::output::error::Failure;
use flockwork_client::output::render::note;
use flockwork_client::session::Session;
use flockwork_client::settings::state::{Growth, ListPart};
use flockwork_model::array::Halt;
use flockwork_model::array::group::GROUP_KEY_PREFIX;
use flockwork_model::dependency::{Condition, Dependency};
use flockwork_model::id::ObjectId;
use flockwork_model::spec::Spec;
use flockwork_views::JobView;
use serde_json::Value;

use super::send::{SubmittedJob, print_submitted, submit_all};

/// A longer list gets a warning.
const MAX_USUAL_JOBS: usize = 1_000_000;

/// Returns a base for the keys of a new group. With a task's number, it is no longer than the key of any other job.
pub fn random_base(arrays: usize) -> String {
    format!("{GROUP_KEY_PREFIX}{:016x}-{arrays}", rand::random::<u64>())
}

/// Lets `last` stand for these arrays, and prints the id of their group.
pub async fn announce(session: &Session, client: &Client, parts: &[ListPart]) {
    remember(session, parts);
    if let Some(last) = parts.last()
        && let Ok(JobView { group: Some(group), .. }) = client.job(last.id).await
    {
        note(&format!("{group} stands for these arrays: `flockwork wait {group}`"));
    }
}

fn remember(session: &Session, parts: &[ListPart]) {
    if let Err(error) = session.state.remember_list(parts) {
        note(&format!("cannot save the ids of the arrays for `last`: {error}"));
    }
}

/// A group whose number of arrays is unknown until its end.
#[derive(Debug)]
pub struct GrowingList {
    base: String,
    newest: Option<ListPart>,
}

impl GrowingList {
    #[expect(clippy::new_without_default, reason = "each list draws a random id")]
    pub fn new() -> Self {
        Self { base: random_base(0), newest: None }
    }

    /// Returns the key of the next array. A single array is no group.
    pub fn next_key(&self, first_task: u32, growth: Growth) -> Option<String> {
        (self.newest.is_some() || growth == Growth::Open).then(|| format!("{}/{first_task}", self.base))
    }

    /// Lets `last` stand for all arrays up to this one.
    pub fn add(&mut self, session: &Session, id: ObjectId, first_task: u32, growth: Growth) {
        if self.next_key(first_task, growth).is_some() {
            let part = ListPart { id, first_task, planned_arrays: 0, growth: Some(growth) };
            self.newest = Some(part);
            remember(session, &[part]);
        }
    }

    /// Notes that no further array follows. A later submit of another command keeps its `last`.
    pub fn complete(&mut self, session: &Session) {
        if let Some(part) = &mut self.newest
            && part.growth.replace(Growth::Complete) == Some(Growth::Open)
            && session.state.list_ending_with(part.id).is_some()
        {
            remember(session, &[*part]);
        }
    }
}

/// Returns how each array must end before the next one starts. `None` if the arrays may run at once.
///
/// # Errors
/// The rule of `--halt` counts tasks, and no array knows the counts of the others.
pub(super) fn condition(template: &Spec, arrays: usize) -> Result<Option<Condition>, Failure> {
    let Some(rule) = &template.halt else { return Ok(template.parallel.map(|_| Condition::Ended)) };
    if ["now,fail=1", "soon,fail=1"].iter().any(|first_failure| first_failure.parse::<Halt>() == rule.parse()) {
        return Ok(Some(Condition::Succeeded));
    }
    Err(Failure::usage(format!("--halt {rule} counts the tasks of one array, but these lines need {arrays} arrays"))
        .with_hint("use fail=1, or split the list"))
}

/// Submits the arrays of one list in their order, and prints their ids. With `condition`, each waits for the one before it.
pub(super) async fn submit(
    session: &Session,
    client: &Client,
    arrays: Vec<Value>,
    condition: Option<Condition>,
) -> Result<Vec<SubmittedJob>, Failure> {
    let (count, mut outcomes, mut parts) = (arrays.len(), Vec::new(), Vec::<ListPart>::new());
    warn_of_size(&arrays);
    let base = random_base(count);
    for array in arrays {
        let mut spec = spec_of(&array)?;
        spec.after
            .extend(parts.last().zip(condition).map(|(before, condition)| Dependency { job: before.id, condition }));
        let numbers = spec.array.as_ref().and_then(|array| array.numbers().ok()).unwrap_or_default();
        let first_task = numbers.first().copied().unwrap_or_default();
        spec.key.get_or_insert_with(|| format!("{base}/{first_task}"));
        let show = |outcomes: &[SubmittedJob]| print_submitted(session, false, outcomes);
        let submitted = submit_all(session, client, vec![serde_json::to_value(&spec)?], &show).await;
        for outcome in submitted.map_err(|failure| with_progress(failure, parts.len(), count, first_task))? {
            let id = outcome.id()?;
            parts.push(ListPart { id, first_task, planned_arrays: count, growth: None });
            outcomes.push(outcome);
        }
        remember(session, &parts);
    }
    announce(session, client, &parts).await;
    Ok(outcomes)
}

fn warn_of_size(arrays: &[Value]) {
    let jobs_of = |array: &Value| {
        array["lines"].as_array().map_or(0, Vec::len).div_ceil(array["tasks_per_job"].as_u64().unwrap_or(1) as usize)
    };
    let jobs: usize = arrays.iter().map(|spec| jobs_of(&spec["array"])).sum();
    if jobs > MAX_USUAL_JOBS {
        note(&format!(
            "warning: submitting {jobs} jobs in {} arrays. Nodes keep each job in memory, and create no more \
             while it is short; --tasks-per-job makes fewer jobs",
            arrays.len()
        ));
    }
}

fn with_progress(failure: Failure, submitted: usize, count: usize, first_task: u32) -> Failure {
    if submitted == 0 {
        return failure;
    }
    note(&format!("warning: the tasks from {first_task} on are missing; the others run until `flockwork cancel last`"));
    Failure { message: format!("after {submitted} of {count} arrays were submitted: {}", failure.message), ..failure }
}
