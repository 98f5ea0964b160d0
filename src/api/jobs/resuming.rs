//! Gives retried jobs the newest checkpoints of their rows, with the files that belong to them.
//!
//! The new spec names these as stored files. So the new job keeps them, and needs the old job no longer.
//! A retry that would start from another state than the user means is refused.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;
use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};

use flockwork_executor::FileStore;
use flockwork_model::array::fill_text;
use flockwork_model::file::{TOP, Tree, plain_path};
use flockwork_model::id::ObjectId;
use flockwork_model::job::Job;
use flockwork_model::kind::Kind;
use flockwork_model::report::StoredCheckpoint;
use flockwork_model::request::{JobDraft, JobSnapshot};
use flockwork_model::saved_work::{MAX_RESUMED_TASKS, ResumedWork, check_resumable};
use flockwork_model::spec::Spec;
use flockwork_model::stored::Purpose;
use flockwork_model::work::{Row, Run, Saved};
use flockwork_views::short_id_of;

use super::file_selection::CheckpointContent;
use super::work::Works;
use crate::app::App;
use crate::http::errors::ApiError;

/// The number of checkpoints that are copied at the same time. Each takes up to 16 MiB of memory.
const MAX_PARALLEL_COPIES: usize = 4;

/// The arrays that have the checkpoints of tasks which were never created.
type Arrays = BTreeMap<ObjectId, Arc<Job>>;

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
        match work_for(app, works, draft, old, is_flow).await {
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

async fn work_for(
    app: &App,
    works: &Works<'_>,
    draft: &JobDraft,
    old: ObjectId,
    is_flow: bool,
) -> Result<Vec<ResumedWork>, ApiError> {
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
    let rows = works.rows(&old).await?;
    let runs: Vec<(Option<u32>, Run)> = rows.iter().filter_map(to_resume).collect();
    if !runs.is_empty() {
        check_resumable(&draft.spec)?;
    }
    if runs.len() > MAX_RESUMED_TASKS {
        let message =
            format!("{} tasks have checkpoints, and one array continues at most {MAX_RESUMED_TASKS}", runs.len());
        return Err(ApiError::invalid("resume", message).with_hint("name the tasks instead of their array"));
    }
    let arrays = &read_arrays(app, &rows).await?;
    for row in &rows {
        // The id of a flow stands for all its retries.
        if !is_flow && to_resume(row).is_some() {
            refuse_newer_checkpoint(app, arrays, &old, row).await?;
        }
    }
    let copying = stream::iter(runs).map(|(task, run)| async move {
        Ok::<_, ApiError>(work_of_run(app, arrays, run).await?.map(|work| ResumedWork { task, ..work }))
    });
    let all: Vec<Option<ResumedWork>> = copying.buffered(MAX_PARALLEL_COPIES).try_collect().await?;
    Ok(all.into_iter().flatten().collect())
}

/// A newer retry may have continued the work or spoiled it, and only the user knows which.
async fn refuse_newer_checkpoint(app: &App, arrays: &Arrays, old: &Job, row: &Row) -> Result<(), ApiError> {
    let Some((named, newer)) = row.overtaken(old.id) else { return Ok(()) };
    // A retry that has failed before its first save still has the checkpoint with which it began.
    if named.saved.is_some() && !named.is_removed {
        let own = work_of_run(app, arrays, named).await?.map(|work| work.checkpoint);
        if own == work_of_run(app, arrays, newer).await?.map(|work| work.checkpoint) {
            return Ok(());
        }
    }
    let retry = if old.kind() == Kind::Array || newer.job == newer.member {
        short_id_of(newer.member, None, None)
    } else {
        short_id_of(newer.job, Some(newer.member), row.number)
    };
    Err(ApiError::conflict(format!("job {} has a retry with a newer checkpoint: {retry}", old.shown_id()))
        .with_field("retry_of")
        .with_hint(format!(
            "`flockwork retry {retry} --resume` continues from that one. To go back to the older one, first delete the \
             retry with `flockwork rm {retry}`"
        )))
}

/// Refuses a project with a changed checkpoint path, for a job or task that does not resume.
///
/// An earlier run has probably returned that state. It may belong to another task, or may have been refused as a checkpoint.
pub(super) async fn refuse_changed_state(app: &App, works: &Works<'_>, draft: &JobDraft) -> Result<(), ApiError> {
    let spec = &draft.spec;
    let (Some(path), Some(old)) = (&spec.checkpoint, draft.retry_of) else { return Ok(()) };
    let mut paths = BTreeSet::new();
    if let Some(array) = &spec.array {
        let resumed: BTreeSet<u32> = spec.resume.iter().filter_map(|work| work.task).collect();
        for (number, input) in array.tasks()?.into_iter().filter(|(number, _)| !resumed.contains(number)) {
            paths.insert(plain_path(&fill_text(path, &input, &number.to_string())));
        }
    } else if spec.resume.is_empty() {
        paths.insert(path.clone());
    }
    paths.retain(|path| !spec.files_in.contains_key(path));
    if paths.is_empty() {
        return Ok(());
    }
    // A resumed job has never used the state in its project, because its checkpoint has replaced it.
    let mut job = app.job(old.into()).await?.record;
    while !job.spec().resume.is_empty()
        && let Some(source) = job.submission.task_of.map(|task| task.array).or(job.submission.retry_of)
        && let Some(source) = works.stored(source).await?
    {
        job = source;
    }
    let project = format!("{TOP}/");
    if spec.files_in.get(&project) == job.spec().files_in.get(&project) {
        return Ok(());
    }
    let (sent, before) = (project_of(app, spec).await?, project_of(app, job.spec()).await?);
    let has_changed = |path: &&String| sent.select(path).is_some_and(|part| Some(part) != before.select(path));
    let Some(path) = paths.iter().find(has_changed) else { return Ok(()) };
    let hint = format!(
        "to start from the beginning, move `{path}` out of the directory, with the other files that the job has returned, \
         and send the directory again. Or add `--resume` to continue from the checkpoint, or `--in {path}` to start from your copy"
    );
    let message =
        format!("the checkpoint path `{path}` has changed, so it may have the state of an earlier run or another task");
    Err(ApiError::conflict(message).with_field("project").with_hint(hint))
}

async fn project_of(app: &App, spec: &Spec) -> Result<Tree, ApiError> {
    let Some(project) = spec.files_in.get(&format!("{TOP}/")) else { return Ok(Tree::default()) };
    let contents = app.answer(app.files().contents(*project)).await?;
    Ok(contents.map(|contents| contents.tree.clone()).unwrap_or_default())
}

async fn read_arrays(app: &App, rows: &[Row]) -> Result<Arrays, ApiError> {
    let ids: BTreeSet<ObjectId> =
        rows.iter().flat_map(Row::runs).filter(|run| run.saved == Some(Saved::InArray)).map(|run| run.member).collect();
    let mut arrays = Arrays::new();
    for id in ids {
        arrays.insert(id, app.job(id.into()).await?.record);
    }
    Ok(arrays)
}

async fn work_of_run(app: &App, arrays: &Arrays, run: Run) -> Result<Option<ResumedWork>, ApiError> {
    if run.saved == Some(Saved::InArray) {
        let of_tasks = &arrays[&run.member].spec().resume;
        return Ok(of_tasks.iter().find(|work| work.task == Some(run.job.task_number())).cloned());
    }
    Ok(Some(work_of(app, &app.job(run.job.into()).await?).await?))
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
