//! Reads the steps of a flow and the jobs that `--after` connects, and decides which of them `retry --flow` runs again.
//!
//! A retried flow ends as a first run with the same outcomes would:
//!
//! - A step that failed or was cancelled runs again, and so does each step after it.
//! - A step stays as it is if it waits for an outcome that no longer can come, such as the failure of a step that has
//!   succeeded.
//! - A step that was retried before is represented by its newest retry. The retry of a single step does not count, because
//!   the later steps do not get its files.
//! - A job that waits for a whole flow runs again only when that flow has succeeded, with its retries.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;

use flockwork_model::dependency::Condition;
use flockwork_model::features::FLOWS_LEVEL;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use flockwork_model::work::{Reach, Work};
use flockwork_views::{JobView, StepView, short_id};

use crate::client::Client;
use crate::client::work::{Works, fact_of};
use crate::output::error::{Failure, Kind};
use crate::output::render::{joined, note};

/// Returns the jobs for which `job` waits, each with its condition.
fn dependencies(job: &JobView) -> impl Iterator<Item = (ObjectId, Condition)> {
    job.spec.after.iter().map(|after| (after.job, after.condition))
}

/// Whether `job` was skipped only because of jobs that the caller judges too. Their outcomes then decide whether all went
/// well: a handler for failures is skipped if nothing failed.
pub(crate) fn is_skipped_within(job: &JobView, judged: &BTreeSet<ObjectId>) -> bool {
    job.skipped && dependencies(job).all(|(id, _)| judged.contains(&id))
}

/// Whether all members can run a flow as one job.
pub(crate) async fn knows_flows(client: &Client) -> Result<bool, Failure> {
    have_all_level(client, FLOWS_LEVEL).await
}

/// Whether all members have this feature level. A member that is down may return with its old version.
pub(crate) async fn have_all_level(client: &Client, level: u16) -> Result<bool, Failure> {
    Ok(client.nodes().await?.nodes.iter().all(|node| node.has_left() || node.feature_level >= level))
}

/// Returns the id of the flow that `text` names, or of which it names a step.
pub(super) async fn flow_of(client: &Client, text: impl Display) -> Result<ObjectId, Failure> {
    let job = client.job(text).await?;
    match job.flow {
        Some(flow) => Ok(flow),
        None if !job.steps.is_empty() => Ok(job.id),
        None => Err(Failure::new(Kind::Refused, format!("job {} is no step of a flow", job.short_id()))
            .with_hint("leave out --flow")),
    }
}

/// Returns the flows of these steps, each once.
pub(super) async fn flows_of(client: &Client, steps: &[impl Display]) -> Result<Vec<ObjectId>, Failure> {
    let mut flows = Vec::new();
    for step in steps {
        let flow = flow_of(client, step).await?;
        flows.extend((!flows.contains(&flow)).then_some(flow));
    }
    Ok(flows)
}

/// Whether the job with this id is a flow. If no node can tell, the next request reports that.
pub(super) async fn is_flow(client: &Client, id: &str) -> bool {
    client.job(id).await.is_ok_and(|job| !job.steps.is_empty())
}

/// Returns the ids of the steps to run again, of the flows of these jobs. Each follows those for which it waits.
pub(super) async fn to_retry(client: &Client, jobs: &[String]) -> Result<Vec<String>, Failure> {
    let flow = read_connected(client, jobs).await?;
    // The record of a flow ends a moment after its steps.
    if let Some(job) = flow.values().find(|job| !job.state.is_terminal() && job.steps.is_empty()) {
        let message = format!("job {} of the flow is {}", job.short_id(), job.state.as_str());
        return Err(Failure::new(Kind::Refused, message).with_hint("wait until it ends, or cancel it first"));
    }
    let newest = newest_runs(&flow);
    let mut left_out = BTreeMap::new();
    for job in newest.values().filter(|job| job.state != JobState::Succeeded) {
        let awaited = dependencies(job).filter(|(id, _)| has_flow_succeeded(&flow, &newest, *id) == Some(false));
        left_out.extend(awaited.filter(|(_, condition)| *condition == Condition::Succeeded).map(|(id, _)| (id, job)));
    }
    for (awaited, job) in left_out {
        let (awaited, job) = (short_id(awaited), job.short_id());
        note(&format!("jobs wait for the whole flow {awaited}: after its success, run `flockwork retry --flow {job}`"));
    }
    Ok(choose(&flow).iter().map(ToString::to_string).collect())
}

/// Returns the name of each step of a flow, with its newest run. A retried flow has the steps of the first one.
pub(super) async fn newest_steps(works: &mut Works<'_>, id: ObjectId) -> Result<Vec<(String, JobView)>, Failure> {
    let flow = works.client.job(id).await?;
    let work = works.members(&flow, Reach::Whole).await?;
    let (newest, first) = (work.newest_steps(), works.job(work.first_flow(flow.id)));
    let run_of = |step: &StepView| {
        let run = newest.get(&step.id).and_then(|run| works.job(*run));
        if run.is_none() {
            note(&format!("warning: step {} has expired", step.name));
        }
        Some((step.name.clone(), JobView::clone(run?)))
    };
    Ok(first.iter().flat_map(|flow| &flow.steps).filter_map(run_of).collect())
}

/// Returns all jobs that flows, `--after` and retries connect with these. Only the jobs of the same people count: anybody can
/// submit a job that connects two unrelated ones.
async fn read_connected(client: &Client, jobs: &[String]) -> Result<BTreeMap<ObjectId, JobView>, Failure> {
    let (mut next, mut submitters) = (Vec::new(), Vec::new());
    for job in jobs {
        let job = client.job(job).await?;
        submitters.push(job.spec.submitted_by.clone());
        next.push(job.id);
    }
    let is_of_submitters = |job: &JobView| submitters.contains(&job.spec.submitted_by);
    let earlier = |job: &JobView| dependencies(job).map(|(id, _)| id).chain(job.retry_of).collect::<Vec<_>>();
    let mut dependents: BTreeMap<ObjectId, JobView> = BTreeMap::new();
    let mut later: BTreeMap<ObjectId, Vec<ObjectId>> = BTreeMap::new();
    let listing = client.jobs().dependent().for_each(|job| {
        if is_of_submitters(&job) {
            earlier(&job).into_iter().for_each(|id| later.entry(id).or_default().push(job.id));
            dependents.insert(job.id, job);
        }
    });
    let missing = listing.await?;
    if !missing.is_empty() {
        let message = format!("no node answered for the jobs of {}", joined(&missing));
        return Err(Failure::new(Kind::Unreachable, message).with_hint("wait until these nodes are back"));
    }
    let (mut seen, mut flow) = (BTreeSet::new(), BTreeMap::new());
    while let Some(id) = next.pop() {
        if !seen.insert(id) {
            continue;
        }
        next.extend(later.remove(&id).into_iter().flatten());
        // A list has no ids of steps.
        let job = match dependents.remove(&id).filter(|job| job.spec.steps.is_empty()) {
            Some(job) => job,
            None => match client.job(id).await {
                Ok(job) if is_of_submitters(&job) => job,
                Ok(_) => continue,
                // The job has expired. The new jobs do not wait for it.
                Err(failure) if failure.kind == Kind::NotFound => continue,
                Err(failure) => return Err(failure),
            },
        };
        next.extend(earlier(&job));
        next.extend(job.flow.iter().chain(job.steps.iter().map(|step| &step.id)).cloned());
        flow.insert(id, job);
    }
    Ok(flow)
}

/// Returns the newest run of each job, by the ids of all its runs. Flows and retries of single steps are left out.
fn newest_runs(flow: &BTreeMap<ObjectId, JobView>) -> BTreeMap<ObjectId, &JobView> {
    let newest = Work::of(flow.values().map(fact_of).map(Arc::new)).newest_steps();
    flow.keys().filter_map(|id| Some((*id, flow.get(newest.get(id)?)?))).collect()
}

/// Whether the flow `id` has succeeded, or the retries of its steps have. Returns `None` if `id` is no flow.
fn has_flow_succeeded(
    flow: &BTreeMap<ObjectId, JobView>,
    newest: &BTreeMap<ObjectId, &JobView>,
    id: ObjectId,
) -> Option<bool> {
    let whole = flow.get(&id).filter(|job| !job.steps.is_empty())?;
    let steps = || whole.steps.iter().filter_map(|step| Some((&step.id, newest.get(&step.id)?)));
    let is_repaired = || {
        steps().any(|(first, run)| *first != run.id)
            && steps().all(|(_, run)| run.state == JobState::Succeeded || run.skipped)
    };
    Some(whole.state == JobState::Succeeded || is_repaired())
}

/// Returns the steps to run again, of a flow whose steps have all ended. Each follows those for which it waits.
fn choose(flow: &BTreeMap<ObjectId, JobView>) -> Vec<ObjectId> {
    let newest = newest_runs(flow);
    let has_succeeded: BTreeMap<ObjectId, bool> =
        flow.keys().filter_map(|id| Some((*id, has_flow_succeeded(flow, &newest, *id)?))).collect();
    let (mut chosen, mut ordered) = (BTreeSet::new(), Vec::new());
    for job in in_order(flow).into_iter().filter(|job| newest.get(&job.id).is_some_and(|run| run.id == job.id)) {
        let can_hold =
            |(id, condition): (ObjectId, Condition)| match (flow.get(&id).map(|earlier| earlier.state), condition) {
                _ if chosen.contains(&id) => true,
                _ if has_succeeded.contains_key(&id) => has_succeeded[&id] && condition != Condition::Failed,
                (_, Condition::Ended) => true,
                (Some(state), Condition::Succeeded) => state == JobState::Succeeded,
                (Some(state), Condition::Failed) => state == JobState::Failed,
                // The outcome of that job is unknown. A handler for its failure runs again only if it ran before.
                (None, Condition::Succeeded) => true,
                (None, Condition::Failed) => !job.skipped,
            };
        let is_due = job.state != JobState::Succeeded || dependencies(job).any(|(id, _)| chosen.contains(&id));
        if is_due && dependencies(job).all(can_hold) {
            chosen.insert(job.id);
            ordered.push(job.id);
        }
    }
    ordered
}

/// Returns the steps, each after those for which it waits.
fn in_order(flow: &BTreeMap<ObjectId, JobView>) -> Vec<&JobView> {
    let (mut sorted, mut seen) = (Vec::with_capacity(flow.len()), BTreeSet::new());
    // Each job is on the stack twice: first to add its dependencies, and then to follow them.
    let mut stack: Vec<(&JobView, bool)> = flow.values().map(|job| (job, false)).collect();
    while let Some((job, is_ready)) = stack.pop() {
        if is_ready {
            sorted.push(job);
        } else if seen.insert(&job.id) {
            stack.push((job, true));
            stack.extend(dependencies(job).filter_map(|(id, _)| Some((flow.get(&id)?, false))));
        }
    }
    sorted
}

/// Points to the flow, if some of its steps are retried without it.
pub(super) fn note_single_steps(jobs: &[JobView]) {
    let Some(flow) = jobs.iter().find_map(|job| job.flow) else { return };
    let subject = match jobs {
        [step] if step.attempts.is_empty() && !step.is_array() && !step.spec.after.is_empty() => {
            "warning: this is one step, and it runs now although it did not in its flow"
        }
        [_] => "this is one step",
        _ => "single steps run without the hooks of their flow",
    };
    note(&format!("{subject}: `flockwork retry {}` continues its whole flow", short_id(flow)));
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the steps to run again. Each step has a name, a state and its `after`. A name with `'` is a retry.
    fn retried(steps: &[(&str, &str, &[&str])]) -> Vec<String> {
        // The ids have the order of the names.
        let id_of = |name: &str| format!("{:032x}", steps.iter().filter(|(other, ..)| *other < name).count());
        let with_id = |after: &&str| {
            let (name, condition) = after.split_once(':').unwrap_or((after, "ok"));
            format!("{}:{condition}", id_of(name))
        };
        let job = |(name, state, after): &(&str, &str, &[&str])| {
            let (id, skipped, retry_of) = (id_of(name), *state == "skipped", name.strip_suffix('\'').map(id_of));
            let (state, after) = (if skipped { "cancelled" } else { state }, Vec::from_iter(after.iter().map(with_id)));
            let job = json!({
                "id": id, "name": name, "state": state, "skipped": skipped, "retry_of": retry_of, "spec": {"after": after}
            });
            (id.parse().unwrap(), serde_json::from_value(job).unwrap())
        };
        let flow = steps.iter().map(job).collect();
        choose(&flow).into_iter().map(|id| flow[&id].name.clone().unwrap()).collect()
    }

    #[test]
    fn handler_of_a_step_that_succeeded_stays_skipped_with_its_successors() {
        let steps: &[(&str, &str, &[&str])] = &[
            ("deploy", "succeeded", &[]),
            ("check", "failed", &["deploy"]),
            ("rollback", "skipped", &["deploy:failed"]),
            ("announce", "skipped", &["rollback"]),
        ];
        assert_eq!(retried(steps), ["check"]);
    }

    #[test]
    fn all_steps_after_a_failed_one_run_again() {
        let steps: &[(&str, &str, &[&str])] = &[
            ("train", "failed", &[]),
            ("alarm", "succeeded", &["train:failed"]),
            ("report", "succeeded", &["train:any"]),
            ("publish", "skipped", &["train", "report"]),
        ];
        assert_eq!(retried(steps), ["train", "report", "publish", "alarm"]);
    }

    #[test]
    fn only_the_newest_retry_of_a_step_counts() {
        let steps: &[(&str, &str, &[&str])] =
            &[("a", "failed", &[]), ("b", "skipped", &["a"]), ("a'", "succeeded", &[]), ("b'", "failed", &["a'"])];
        assert_eq!(retried(steps), ["b'"]);
    }
}
