//! Marks a whole work as collected, so that it expires after its usual retention.

use std::collections::BTreeSet;
use std::sync::Arc;

use flockwork_model::job::Job;
use flockwork_model::kind::Kind;
use flockwork_model::request::RequestError;
use flockwork_model::work::Reach;

use super::{MAX_JOBS_PER_CALL, WorkReader};
use crate::handle::Handle;

/// Marks `job`, and the ended arrays, flows and retries of its work that the same user has submitted.
///
/// # Errors
/// The work cannot be read, or a node refuses.
pub async fn collect(handle: &Handle, job: &Job) -> Result<(), RequestError> {
    let submission = &job.submission;
    let has_links = submission.task_of.is_some() || submission.flow.is_some() || submission.retry_of.is_some();
    let mut jobs = BTreeSet::from([job.id]);
    // A single job is the usual case, and needs no list of retries.
    if has_links || job.kind() != Kind::Job {
        let work = Box::pin(WorkReader::new(handle).members(job, Reach::Whole)).await?;
        for fact in work.members().iter().map(|member| &member.fact) {
            if fact.state.is_terminal() && fact.flow.is_none() && fact.submitted_by == job.spec().submitted_by {
                jobs.insert(fact.id);
            }
        }
    }
    for jobs in Vec::from_iter(jobs).chunks(MAX_JOBS_PER_CALL) {
        handle.collect(jobs).await?.into_iter().try_for_each(|outcome| outcome.map(drop))?;
    }
    Ok(())
}

/// Collects the work of a job whose result its submitter has read, unless the work has other outputs too.
///
/// The result of one task says little about its array, whose record would cost each reader up to a megabyte.
pub fn collect_result(handle: &Handle, job: &Arc<Job>) {
    if job.submission.task_of.is_none() {
        collect_in_background(handle, Arc::clone(job), Job::has_only_results);
    }
}

/// Collects the work to which `source` belongs, if `is_read` accepts it. After an error the work only stays for longer.
pub(crate) fn collect_in_background(handle: &Handle, mut source: Arc<Job>, is_read: fn(&Job) -> bool) {
    let handle = handle.clone();
    tokio::spawn(async move {
        while let Some(whole) = source.parent() {
            source = handle.job(whole.into()).await?.record;
        }
        // The flow of a step still runs if the reader is a later step. Its results are then still to come.
        if source.state().is_terminal() && source.is_uncollected() && is_read(&source) {
            collect(&handle, &source).await
        } else {
            Ok(())
        }
    });
}
