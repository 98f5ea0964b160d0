//! Submits a list that needs several arrays, as one group: its id, its limits and `last` cover all of them.
//!
//! With `--parallel` or `--halt`, each array waits for the one before it. The nodes then keep the limits without the client.

use flockwork_client::http::Client;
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

use super::send::{Answer, print_submitted, submit_all};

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
pub(super) fn condition(array: &Spec) -> Option<Condition> {
    if array.halt.is_some() { Some(Condition::Succeeded) } else { array.parallel.map(|_| Condition::Ended) }
}

/// Refuses a rule of `--halt` that counts tasks, because no array knows the counts of the others.
pub(super) fn check_halt(template: &Spec, arrays: usize) -> Result<(), Failure> {
    let Some(rule) = &template.halt else { return Ok(()) };
    if ["now,fail=1", "soon,fail=1"].iter().any(|first_failure| first_failure.parse::<Halt>() == rule.parse()) {
        return Ok(());
    }
    Err(Failure::usage(format!("--halt {rule} counts the tasks of one array, but these lines need {arrays} arrays"))
        .with_hint("use fail=1, or split the list"))
}

/// Submits the arrays of one list in their order, and prints their ids.
pub(super) async fn submit(session: &Session, client: &Client, arrays: &mut [Spec]) -> Result<Vec<Answer>, Failure> {
    let (count, mut answers, mut parts) = (arrays.len(), Vec::new(), Vec::<ListPart>::new());
    warn_of_size(arrays);
    let base = random_base(count);
    for spec in arrays {
        if let (Some(before), Some(condition)) = (parts.last(), condition(spec)) {
            spec.after.push(Dependency { job: before.id, condition });
        }
        let numbers = spec.array.as_ref().and_then(|array| array.numbers().ok()).unwrap_or_default();
        let first_task = numbers.first().copied().unwrap_or_default();
        spec.key.get_or_insert_with(|| format!("{base}/{first_task}"));
        let show = |answers: &[Answer]| print_submitted(session, false, answers);
        let submitted = submit_all(session, client, std::slice::from_mut(spec), &show).await;
        let job = submitted.map_err(|failure| with_progress(failure, parts.len(), count, first_task))?.remove(0)?;
        parts.push(ListPart { id: job.view.id, first_task, planned_arrays: count, growth: None });
        answers.push(Ok(job));
        remember(session, &parts);
    }
    announce(session, client, &parts).await;
    Ok(answers)
}

fn warn_of_size(arrays: &[Spec]) {
    let all = arrays.iter().flat_map(|spec| &spec.array);
    let jobs: usize = all.map(|array| array.lines.len().div_ceil(array.tasks_per_job() as usize)).sum();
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
