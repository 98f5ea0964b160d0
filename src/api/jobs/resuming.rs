//! Gives retried jobs the checkpoints and the files of the jobs that they repeat.
//!
//! The new spec names these as stored files. So the new job keeps them, and needs the old job no longer.

use std::collections::BTreeSet;
use std::io::Cursor;

use futures_util::{StreamExt, TryStreamExt, stream};

use flockwork_executor::FileStore;
use flockwork_model::features::{SAVED_WORK_LEVEL, require_of_all};
use flockwork_model::id::ObjectId;
use flockwork_model::job::Job;
use flockwork_model::report::StoredCheckpoint;
use flockwork_model::request::{JobDraft, JobSnapshot};
use flockwork_model::saved_work::{MAX_RESUMED_TASKS, ResumedWork, check_resumable};
use flockwork_model::stored::Purpose;

use super::file_selection::CheckpointContent;
use crate::app::App;
use crate::http::errors::ApiError;

/// The number of checkpoints that are copied at the same time. Each takes up to 16 MiB of memory.
const MAX_PARALLEL_COPIES: usize = 4;

/// Changes the drafts. A job without a checkpoint is refused, unless it is a step of a flow in which another step has one.
pub(super) async fn resume(
    app: &App,
    drafts: &mut [Result<JobDraft, ApiError>],
    is_flow: bool,
) -> Result<(), ApiError> {
    require_of_all(&app.handle().snapshot().view, SAVED_WORK_LEVEL, "a retry that resumes")?;
    let repeated: BTreeSet<ObjectId> = drafts.iter().flatten().filter_map(|draft| draft.retry_of).collect();
    let no_checkpoint = |who: String| {
        ApiError::conflict(format!("{who} no checkpoint"))
            .with_field("resume")
            .with_hint("a retry without --resume starts from the beginning")
    };
    for outcome in drafts.iter_mut() {
        let Ok(draft) = outcome else { continue };
        // The input of such a job is made again, so its checkpoint is out of date.
        if draft.spec.after.iter().any(|after| repeated.contains(&after.job)) {
            continue;
        }
        let Some(old) = draft.retry_of else { continue };
        match work_for(app, draft, old).await {
            Ok(work) if work.is_empty() && !is_flow => *outcome = Err(no_checkpoint(format!("job {old} has left"))),
            Ok(work) => draft.spec.update_later(|later| later.resume = work),
            Err(error) => *outcome = Err(error),
        }
    }
    if is_flow && drafts.iter().all(|draft| draft.as_ref().is_ok_and(|draft| draft.spec.later().resume.is_empty())) {
        return Err(no_checkpoint("the steps that run again have left".to_owned()));
    }
    Ok(())
}

async fn work_for(app: &App, draft: &JobDraft, old: ObjectId) -> Result<Vec<ResumedWork>, ApiError> {
    let old = app.job(old.into()).await?;
    let Some(array) = &draft.spec.array else {
        if CheckpointContent::of(&old.record).is_none() {
            return Ok(Vec::new());
        }
        check_resumable(&draft.spec)?;
        return Ok(vec![work_of(app, &old).await?]);
    };
    let numbers: BTreeSet<u32> = array.numbers()?.into_iter().collect();
    let own_checkpoint = |task: &Job| task.checkpoint().map(|_| task.id.task_number());
    let saved: BTreeSet<u32> =
        app.tasks(old.record.id, None, own_checkpoint).await?.into_iter().filter(|it| numbers.contains(it)).collect();
    if !saved.is_empty() {
        check_resumable(&draft.spec)?;
    }
    if saved.len() > MAX_RESUMED_TASKS {
        let message =
            format!("{} tasks have checkpoints, and one array continues at most {MAX_RESUMED_TASKS}", saved.len());
        return Err(ApiError::invalid("resume", message).with_hint("name the tasks instead of their array"));
    }
    // A task that has saved nothing new continues from the work with which it began, also if it never started.
    let is_unused =
        |work: &&ResumedWork| work.task.is_some_and(|task| numbers.contains(&task) && !saved.contains(&task));
    let mut all: Vec<ResumedWork> = old.record.spec().later().resume.iter().filter(is_unused).cloned().collect();
    let array = old.record.id;
    let copying = stream::iter(saved).map(|number| async move {
        let mut work = work_of(app, &app.job(array.of_task(number).into()).await?).await?;
        work.task = Some(number);
        Ok::<_, ApiError>(work)
    });
    all.extend(copying.buffered(MAX_PARALLEL_COPIES).try_collect::<Vec<_>>().await?);
    Ok(all)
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
