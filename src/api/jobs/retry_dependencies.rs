//! Sets the jobs for which a retry waits, and from which it gets files.

use std::collections::{BTreeMap, BTreeSet};

use flockwork_model::dependency::{Condition, Dependency};
use flockwork_model::id::ObjectId;
use flockwork_model::request::JobDraft;
use flockwork_model::spec::Spec;
use flockwork_model::work::{Graph, Input};

use super::work::Works;
use crate::http::errors::ApiError;

/// Updates `after` of each draft, and returns the old jobs whose input is new. Jobs that are retried too keep their old ids.
pub(super) async fn update(
    works: &Works<'_>,
    drafts: &mut [Result<JobDraft, ApiError>],
    replaced: &BTreeMap<ObjectId, ObjectId>,
    is_flow: bool,
) -> Result<BTreeSet<ObjectId>, ApiError> {
    let repeated: BTreeSet<ObjectId> = drafts.iter().flatten().filter_map(|draft| draft.retry_of).collect();
    let mut graph = Graph::default();
    let mut with_new_input = BTreeSet::new();
    for draft in drafts {
        let Ok(JobDraft { spec, retry_of: Some(old) }) = draft else { continue };
        let mut unseen = BTreeSet::new();
        if is_flow {
            works.add_step(&mut graph, *old).await?;
            for earlier in graph.earlier(*old) {
                works.add_step(&mut graph, earlier).await?;
            }
            for input in graph.inputs(*old, &repeated) {
                give_input(spec, &graph, input);
                unseen.extend(input.unseen);
            }
        }
        unseen.extend(spec.after.iter().map(|after| after.job).filter(|job| repeated.contains(job)));
        if !unseen.is_empty() {
            with_new_input.insert(*old);
        }
        unseen.extend(spec.after.iter().map(|after| after.job).filter(|job| replaced.contains_key(job)));
        drop_ended(works, spec, &unseen).await?;
    }
    Ok(with_new_input)
}

fn give_input(spec: &mut Spec, graph: &Graph, Input { after, unseen }: Input) {
    let is_same_step = |other: &mut Dependency| graph.first_run(other.job) == graph.first_run(after.job);
    for other in Vec::from_iter(spec.after.extract_if(.., is_same_step)) {
        replace_source(spec, other.job, after.job);
    }
    spec.after.push(after);
    if let Some(job) = unseen.filter(|job| spec.after.iter().all(|after| after.job != *job)) {
        spec.after.push(Dependency { job, condition: Condition::Ended });
    }
}

/// Drops the dependencies of the old job, except those in `kept`.
///
/// Sources stay with their conditions, because the files of a failed job may be incomplete. With `cache`, the other
/// jobs stay without their conditions, because they are a part of the key.
pub(super) async fn drop_ended(works: &Works<'_>, spec: &mut Spec, kept: &BTreeSet<ObjectId>) -> Result<(), ApiError> {
    let only_awaited = spec.only_awaited();
    for after in std::mem::take(&mut spec.after) {
        if kept.contains(&after.job) || !only_awaited.contains(&after.job) {
            spec.after.push(after);
        } else if spec.cache {
            let awaited = works.stored(after.job).await?;
            match awaited {
                // The arrays of a long list wait for each other only to take turns.
                Some(job) if job.spec().group().is_some() && job.spec().command == spec.command => {}
                Some(job) if job.state().is_terminal() => {
                    spec.after.push(Dependency { condition: Condition::Ended, ..after });
                }
                // No key describes the input of this retry.
                Some(_) | None => {
                    spec.cache = false;
                    spec.renews_cache = false;
                }
            }
        }
    }
    Ok(())
}

/// Replaces the jobs for which a repeated job waits by their own repetitions.
///
/// # Errors
/// The repetition of such a job was refused: its value in `new_ids` is `None`.
pub(super) fn with_new_ids(
    mut draft: JobDraft,
    new_ids: &BTreeMap<ObjectId, Option<ObjectId>>,
) -> Result<JobDraft, ApiError> {
    for old in std::mem::take(&mut draft.spec.after) {
        let Some(job) = new_ids.get(&old.job).copied().unwrap_or(Some(old.job)) else {
            return Err(ApiError::conflict(format!("job {}, for which it waits, was refused", old.job)));
        };
        replace_source(&mut draft.spec, old.job, job);
        draft.spec.after.push(Dependency { job, ..old });
    }
    Ok(draft)
}

fn replace_source(spec: &mut Spec, old: ObjectId, new: ObjectId) {
    let replace = |source: &mut ObjectId| {
        if *source == old {
            *source = new;
        }
    };
    spec.files_from.values_mut().for_each(replace);
    spec.source_groups.iter_mut().flatten().for_each(replace);
}
