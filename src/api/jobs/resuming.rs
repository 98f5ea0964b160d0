//! Gives retried jobs the newest checkpoints of their rows, with the files that belong to them.
//!
//! The new spec names these as stored files. So the new job keeps them, and needs the old job no longer.

use std::collections::BTreeSet;
use std::io::Cursor;

use futures_util::{StreamExt, TryStreamExt, stream};

use flockwork_executor::FileStore;
use flockwork_model::id::ObjectId;
use flockwork_model::report::StoredCheckpoint;
use flockwork_model::request::{JobDraft, JobSnapshot};
use flockwork_model::saved_work::{MAX_RESUMED_TASKS, ResumedWork, check_resumable};
use flockwork_model::stored::Purpose;
use flockwork_model::work::{Row, Run, Saved};

use super::file_selection::CheckpointContent;
use super::work::Works;
use crate::app::App;
use crate::http::errors::ApiError;

/// The number of checkpoints that are copied at the same time. Each takes up to 16 MiB of memory.
const MAX_PARALLEL_COPIES: usize = 4;

/// Changes the drafts. A job without a checkpoint is refused, unless it is a step of a flow in which another step has one.
pub(super) async fn resume(
    app: &App,
    works: &Works<'_>,
    drafts: &mut [Result<JobDraft, ApiError>],
    with_new_input: &BTreeSet<ObjectId>,
    is_flow: bool,
) -> Result<(), ApiError> {
    let no_checkpoint = |who: String| {
        ApiError::conflict(format!("{who} no checkpoint"))
            .with_field("resume")
            .with_hint("a retry without --resume starts from the beginning")
    };
    for outcome in drafts.iter_mut() {
        let Ok(draft) = outcome else { continue };
        // The input of such a job is made again, so its checkpoint is out of date.
        if draft.retry_of.is_some_and(|old| with_new_input.contains(&old)) {
            continue;
        }
        let Some(old) = draft.retry_of else { continue };
        match work_for(app, works, draft, old).await {
            Ok(work) if work.is_empty() && !is_flow => *outcome = Err(no_checkpoint(format!("job {old} has left"))),
            Ok(work) => draft.spec.resume = work,
            Err(error) => *outcome = Err(error),
        }
    }
    if is_flow && drafts.iter().all(|draft| draft.as_ref().is_ok_and(|draft| draft.spec.resume.is_empty())) {
        return Err(no_checkpoint("the steps that run again have left".to_owned()));
    }
    Ok(())
}

async fn work_for(app: &App, works: &Works<'_>, draft: &JobDraft, old: ObjectId) -> Result<Vec<ResumedWork>, ApiError> {
    let old = app.job(old.into()).await?.record;
    if let Some(same) = works.retry_with_key(&old, &draft.spec).await?
        && !same.spec().resume.is_empty()
    {
        return Ok(same.spec().resume.clone());
    }
    let numbers = draft.spec.array.as_ref().map(|array| array.numbers()).transpose()?.map(BTreeSet::from_iter);
    let to_resume = |row: &Row| match &numbers {
        None => Some((None, *row.to_resume()?)),
        Some(numbers) => Some((Some(*numbers.get(&row.number?)?), *row.to_resume()?)),
    };
    let runs: Vec<(Option<u32>, Run)> = works.rows(&old).await?.iter().filter_map(to_resume).collect();
    if !runs.is_empty() {
        check_resumable(&draft.spec)?;
    }
    if runs.len() > MAX_RESUMED_TASKS {
        let message =
            format!("{} tasks have checkpoints, and one array continues at most {MAX_RESUMED_TASKS}", runs.len());
        return Err(ApiError::invalid("resume", message).with_hint("name the tasks instead of their array"));
    }
    let (in_arrays, in_jobs): (Vec<_>, Vec<_>) =
        runs.into_iter().partition(|(_, run)| run.saved == Some(Saved::InArray));
    let (mut all, mut array) = (Vec::new(), old);
    for (task, run) in in_arrays {
        if array.id != run.member {
            array = app.job(run.member.into()).await?.record;
        }
        if let Some(work) = array.spec().resume.iter().find(|work| work.task == Some(run.job.task_number())) {
            all.push(for_task(work.clone(), task));
        }
    }
    let copying = stream::iter(in_jobs).map(|(task, run)| async move {
        Ok::<_, ApiError>(for_task(work_of(app, &app.job(run.job.into()).await?).await?, task))
    });
    all.extend(copying.buffered(MAX_PARALLEL_COPIES).try_collect::<Vec<_>>().await?);
    Ok(all)
}

fn for_task(mut work: ResumedWork, task: Option<u32>) -> ResumedWork {
    work.task = task;
    work
}

async fn work_of(app: &App, old: &JobSnapshot) -> Result<ResumedWork, ApiError> {
    let record = &old.record;
    let checkpoint = match CheckpointContent::checked(app, record).await? {
        CheckpointContent::Stored(stored) => stored,
        CheckpointContent::InRecord(blob) => {
            let blob = app.answer(app.handle().read_blob(blob, old.holders())).await?;
            StoredCheckpoint {
                content: app.files().store(Cursor::new(blob.bytes().clone())).await?,
                is_directory: false,
            }
        }
    };
    let saver = record.checkpoint().and_then(|saved| record.attempts.get(&saved.claim)).map(|attempt| &**attempt);
    let mut work = ResumedWork::new(checkpoint, record.file_layers_up_to(saver));
    // A lost attempt may still run somewhere, and replace the files of its checkpoint.
    if let Some(layer) = saver.filter(|it| it.files.is_none()).and_then(|it| it.file_layers().last()) {
        app.files().hold(layer, Purpose::SUBMIT).await?;
    }
    work.lacks_files = record.continued_attempts(saver).iter().any(|attempt| attempt.lacks_files())
        || record.spec().resumed_work().is_some_and(|earlier| earlier.lacks_files);
    Ok(work)
}
