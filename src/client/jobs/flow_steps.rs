//! Reads the steps of a flow, and the jobs that `--after` connects with them. [`Graph`] decides which of them run again.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use flockwork_model::id::ObjectId;
use flockwork_model::work::{Graph, Reach};
use flockwork_views::{JobView, StepView, short_id};

use super::work::Works;
use crate::http::Client;
use crate::output::error::{Failure, Kind};
use crate::output::render::{joined, note};

/// Whether `job` was skipped only because of jobs that the caller judges too. Their outcomes then decide whether all went
/// well: a handler for failures is skipped if nothing failed.
pub(crate) fn is_skipped_within(job: &JobView, judged: &BTreeSet<ObjectId>) -> bool {
    job.skipped && job.spec.after.iter().all(|after| judged.contains(&after.job))
}

/// Returns the id of the flow that `text` names, or of which it names a step.
pub async fn flow_of(client: &Client, text: impl Display) -> Result<ObjectId, Failure> {
    let job = client.job(text).await?;
    match job.flow {
        Some(flow) => Ok(flow),
        None if !job.steps.is_empty() => Ok(job.id),
        None => Err(Failure::new(Kind::Refused, format!("job {} is no step of a flow", job.short_id()))
            .with_hint("leave out --flow")),
    }
}

/// Returns the flows of these steps, each once.
pub async fn flows_of(client: &Client, steps: &[impl Display]) -> Result<Vec<ObjectId>, Failure> {
    let mut flows = Vec::new();
    for step in steps {
        let flow = flow_of(client, step).await?;
        flows.extend((!flows.contains(&flow)).then_some(flow));
    }
    Ok(flows)
}

/// Whether the job with this id is a flow. If no node can tell, the next request reports that.
pub async fn is_flow(client: &Client, id: &str) -> bool {
    client.job(id).patient().await.is_ok_and(|job| !job.steps.is_empty())
}

/// Returns the ids of the steps to run again, of the flows of these jobs. Each follows those for which it waits.
pub async fn to_retry(client: &Client, jobs: &[String]) -> Result<Vec<String>, Failure> {
    let mut named = Vec::new();
    for job in jobs {
        named.push(client.job(job).patient().await?);
    }
    let graph = read_connected(client, &named).await?;
    let chosen = graph.to_retry(&Vec::from_iter(named.iter().map(|job| job.id))).map_err(|(job, state)| {
        let message = format!("job {} of the flow is {}", short_id(job), state.as_str());
        Failure::new(Kind::Refused, message).with_hint("wait until it ends, or cancel it first")
    })?;
    for (awaited, job) in graph.awaited_flows() {
        let (awaited, job) = (short_id(awaited), short_id(job));
        note(&format!("jobs wait for the whole flow {awaited}: after its success, run `flockwork retry --flow {job}`"));
    }
    Ok(chosen.iter().map(ToString::to_string).collect())
}

/// Returns the name of each step of a flow, with the run that counts. A retried flow has the steps of the first one.
pub async fn counted_steps(works: &mut Works<'_>, id: ObjectId) -> Result<Vec<(String, JobView)>, Failure> {
    let flow = works.client.job(id).await?;
    let work = works.members(&flow, Reach::Whole).await?;
    let (counted, first) = (work.counted_steps(), works.job(work.first_flow(flow.id)));
    let run_of = |step: &StepView| {
        let run = counted.get(&step.id).and_then(|run| works.job(*run));
        if run.is_none() {
            note(&format!("warning: step {} has expired", step.name));
        }
        Some((step.name.clone(), JobView::clone(run?)))
    };
    Ok(first.iter().flat_map(|flow| &flow.steps).filter_map(run_of).collect())
}

/// Returns all jobs that flows, `--after` and retries connect with these. Only the jobs of the same people count: anybody can
/// submit a job that connects two unrelated ones.
async fn read_connected(client: &Client, named: &[JobView]) -> Result<Graph, Failure> {
    let is_of_submitters = |job: &JobView| named.iter().any(|own| own.spec.submitted_by == job.spec.submitted_by);
    let mut dependents: BTreeMap<ObjectId, JobView> = BTreeMap::new();
    let mut later: BTreeMap<ObjectId, Vec<ObjectId>> = BTreeMap::new();
    let listing = client.jobs().dependent().for_each(|job| {
        // A retry comes with the work of its first run.
        if is_of_submitters(&job) && job.retry_of.is_none() {
            for after in &job.spec.after {
                later.entry(after.job).or_default().push(job.id);
            }
            dependents.insert(job.id, job);
        }
    });
    let missing = listing.await?;
    if !missing.is_empty() {
        let message = format!("no node answered for the jobs of {}", joined(&missing));
        return Err(Failure::new(Kind::Unreachable, message).with_hint("wait until these nodes are back"));
    }
    let mut next: Vec<ObjectId> = named.iter().map(|job| job.id).collect();
    let mut seen = BTreeSet::new();
    let mut works = Works::new(client);
    let mut graph = Graph::default();
    while let Some(id) = next.pop() {
        if !seen.insert(id) {
            continue;
        }
        next.extend(later.remove(&id).into_iter().flatten());
        if graph.contains(id) {
            continue;
        }
        // A list has no ids of steps, and no lines of arrays.
        let job = match dependents.remove(&id).filter(|job| job.spec.steps.is_empty() && !job.is_array()) {
            Some(job) => job,
            None => match client.job(id).patient().await {
                Ok(job) if is_of_submitters(&job) => job,
                Ok(_) => continue,
                // The job has expired. The new jobs do not wait for it.
                Err(failure) if failure.kind == Kind::NotFound => continue,
                Err(failure) => return Err(failure),
            },
        };
        works.add_to(&mut graph, &job).await?;
        next.extend(graph.earlier(id));
        next.extend(graph.runs_and_flows(id));
    }
    Ok(graph)
}

/// Points to the flow, if some of its steps are retried without it.
pub fn note_single_steps(jobs: &[JobView]) {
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
