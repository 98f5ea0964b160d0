//! Finds the files that a client asks for: those that a job has left, those of one attempt, live ones, a checkpoint, or its inputs.

use std::collections::BTreeSet;
use std::sync::Arc;

use flockwork_executor::FileStore;
use flockwork_io::databases::JOURNAL_ENDINGS;
use flockwork_model::attempt::Attempt;
use flockwork_model::blob::BlobRef;
use flockwork_model::file::{FileContent, FileRef, Tree, listed};
use flockwork_model::file_layers::Leftovers;
use flockwork_model::job::{Job, JobState};
use flockwork_model::report::StoredCheckpoint;
use flockwork_model::request::ErrorCode;
use flockwork_model::stored::{Contents, Purpose};
use flockwork_model::tunnel::FilesFor;

use super::tunnels::running_attempt;
use super::unstored::{LeftOnNodes, Unstored};
use crate::app::{App, shutting_down};
use crate::auth::requester::Requester;
use crate::http::errors::ApiError;
use crate::http::input::Query;

/// The path of a checkpoint in a list of files.
const CHECKPOINT_PATH: &str = "checkpoint";

/// Which files of a job a request means.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Selection {
    Left,
    Attempt(u32),
    Running,
    Checkpoint,
    Inputs,
}

/// The files of a [`Selection`].
#[derive(Debug, Default)]
pub(crate) struct Selected {
    pub(crate) contents: Arc<Contents>,
    /// The paths at which a later attempt has replaced a file.
    pub(super) replaced: Arc<BTreeSet<String>>,
    pub(super) notes: Vec<String>,
    /// The paths of the files that only the node of their attempt has.
    pub(super) unstored: BTreeSet<String>,
}

impl Selected {
    async fn of_layers(app: &App, layers: Vec<FileRef>, notes: Vec<String>) -> Result<Self, ApiError> {
        let (contents, replaced) = app.answer(app.files().combined(layers)).await?;
        Ok(Self { contents, replaced, notes, unstored: BTreeSet::new() })
    }
}

impl Selection {
    /// Reads the parameter `attempt`.
    pub(super) fn of_stored(query: &mut Query) -> Result<Self, ApiError> {
        let number =
            query.take("attempt", |text| text.parse().map_err(|_| format!("`{text}` is invalid: use a number")))?;
        Ok(number.map_or(Self::Left, Self::Attempt))
    }

    /// Reads the parameters `attempt`, `running`, `checkpoint` and `inputs`.
    pub(super) fn of_any(query: &mut Query) -> Result<Self, ApiError> {
        let selection = match (Self::of_stored(query)?, query.take_flag("running")?, query.take_flag("checkpoint")?) {
            (stored, false, false) => Ok(stored),
            (Self::Left, true, false) => Ok(Self::Running),
            (Self::Left, false, true) => Ok(Self::Checkpoint),
            (_, true, _) => Err(ApiError::invalid("running", "must be absent with attempt or checkpoint")),
            (_, false, true) => Err(ApiError::invalid("checkpoint", "must be absent with attempt")),
        }?;
        match (selection, query.take_flag("inputs")?) {
            (other, false) => Ok(other),
            (Self::Left, true) => Ok(Self::Inputs),
            (_, true) => Err(ApiError::invalid("inputs", "must be absent with attempt, running or checkpoint")),
        }
    }

    /// The files of this selection that a job without `files_out` has left on its nodes.
    pub(super) fn left_on_nodes(self, job: &Job) -> Option<LeftOnNodes> {
        LeftOnNodes::of(job).filter(|left| match self {
            Self::Left => true,
            Self::Attempt(number) => number == left.number,
            Self::Running | Self::Checkpoint | Self::Inputs => false,
        })
    }

    /// Adds the files that only nodes have, and notes about the leftovers of interrupted attempts. Both take further reads.
    pub(super) async fn explained_files_of(self, app: &App, job: &Job) -> Result<Selected, ApiError> {
        let (mut selected, layers) = (self.files_of(app, job).await?, job.left_files());
        if let Some(left) = self.left_on_nodes(job) {
            if check_access(job).is_ok() {
                let _slot = app.long_slot()?;
                app.stop().run_until_cancelled(left.add_to(app, &mut selected)).await.ok_or_else(shutting_down)??;
            } else {
                selected.notes.push("only the submitter and administrators get the files on its node".to_owned());
            }
        }
        if matches!(self, Self::Left) && !layers.leftovers.is_empty() {
            let (finished, replaced) = app.answer(app.files().combined(layers.finished)).await?;
            selected.replaced = replaced;
            for leftovers in layers.leftovers {
                // The files that count must stay readable if leftovers are out of reach.
                if let Ok(Some(left)) = app.answer(app.files().contents(leftovers.directory)).await {
                    selected.notes.extend(notes_of_leftovers(leftovers, &left, &finished));
                }
            }
        }
        Ok(selected)
    }

    pub(crate) async fn files_of(self, app: &App, job: &Job) -> Result<Selected, ApiError> {
        Requester::current().check_output(job)?;
        super::removal::refuse_removed(job)?;
        let (layers, notes) = match self {
            Self::Left => (job.file_layers(), gaps_of_job(job)),
            Self::Attempt(number) => {
                // In a network partition, two attempts can get one number.
                let all = job.attempt_with_files().into_iter().chain(job.attempts.values().map(|attempt| &**attempt));
                let missing = || {
                    ApiError::not_found(format!("job {} has no attempt {number}", job.shown_id())).with_field("attempt")
                };
                let attempt = { all }.find(|attempt| attempt.claim.number == number).ok_or_else(missing)?;
                if attempt.is_live() {
                    check_access(job)?;
                }
                for layer in attempt.file_layers().filter(|_| attempt.is_live()).collect::<Vec<_>>() {
                    app.files().hold(layer, Purpose::DOWNLOAD).await?;
                }
                (
                    attempt.file_layers().collect(),
                    gap(attempt).filter(|_| attempt.files.is_none()).into_iter().collect(),
                )
            }
            Self::Inputs => {
                return Ok(Selected {
                    contents: super::given_files::of(app, job).await?.into(),
                    ..Selected::default()
                });
            }
            Self::Running => return live_files(app, job).await,
            Self::Checkpoint => {
                return Ok(Selected { contents: checkpoint_tree(app, job).await?.into(), ..Selected::default() });
            }
        };
        // Without `sync`, a save also has files that the job was not asked to keep.
        let without_end =
            job.attempts.values().filter(|attempt| attempt.has_whole_directory && attempt.files.is_none());
        if !job.spec().sync && without_end.flat_map(|attempt| attempt.file_layers()).any(|save| layers.contains(&save))
        {
            check_access(job)?;
        }
        Selected::of_layers(app, layers, notes).await
    }
}

fn notes_of_leftovers(leftovers: Leftovers, left: &Contents, finished: &Contents) -> Vec<String> {
    let (mut taken, mut left_out) = (Vec::new(), Vec::new());
    for (path, file) in left.named_files() {
        match finished.tree.files.get(path) {
            Some(counted) if counted.id == file.id => {}
            None if leftovers.fills_gaps => taken.push(path),
            Some(_) | None => left_out.push(path),
        }
    }
    let number = leftovers.attempt_number;
    let list = |paths: Vec<&String>| listed(paths.iter().map(|path| format!("`{path}`")), paths.len());
    let taken = list(taken).map(|paths| format!("attempt {number} was interrupted, and may not have finished {paths}"));
    let left_out = list(left_out).map(|paths| {
        format!("attempt {number} was interrupted, so only `--attempt {number}` copies its last version of {paths}")
    });
    taken.into_iter().chain(left_out).collect()
}

fn gaps_of_job(job: &Job) -> Vec<String> {
    let (attempts, finished) = (job.continued_attempts(job.attempt_with_files()), job.left_files().finished);
    let lacks_end = |attempt: &&Attempt| attempt.files.is_none_or(|files| !finished.contains(&files));
    let mut notes: Vec<String> = attempts.into_iter().filter(lacks_end).filter_map(gap).collect();
    if job.spec().resumed_work().is_some_and(|work| work.lacks_files) {
        notes.push("some files of the job that it resumed are missing, or older than the checkpoint".to_owned());
    }
    if let Some((_, attempt)) = job.attempt_with_unstored_files().filter(|_| job.state() != JobState::Running) {
        let (number, id) = (attempt.claim.number, job.shown_id());
        notes.push(format!(
            "the files of attempt {number} are only on its node: `flockwork fetch {id} --running` copies the readable ones"
        ));
    }
    notes
}

fn gap(attempt: &Attempt) -> Option<String> {
    let number = attempt.claim.number;
    attempt.lacks_files().then(|| format!("some files of attempt {number} are missing, or older than its checkpoint"))
}

/// Live files and checkpoints are for the submitter and for administrators.
pub(super) fn check_access(job: &Job) -> Result<(), ApiError> {
    let requester = Requester::current();
    if requester.role() == Some(flockwork_model::roster::Role::Read) {
        return Err(ApiError::forbidden("live files and checkpoints are only for the submitter and administrators"));
    }
    requester.check_entry(job.shown_id(), job.spec())
}

/// Returns the files of the attempts that the running one continues, and its own as they are now. If none runs, the
/// same for an attempt whose files have stayed on its node.
async fn live_files(app: &App, job: &Job) -> Result<Selected, ApiError> {
    check_access(job)?;
    let (id, state) = (job.shown_id(), job.state());
    super::tunnels::check_kind(job)?;
    let kept = Unstored::of(job);
    if state != JobState::Running && kept.is_none() {
        return Err(ApiError::conflict(format!("job {id} does not run: its state is {}", state.as_str()))
            .with_hint(format!("`flockwork fetch {id}` copies the files that it has left")));
    }
    if !job.spec().keeps_files() {
        return Err(ApiError::conflict(format!("job {id} was submitted without --out"))
            .with_hint(format!("`flockwork exec {id} -- cat FILE` reads any of its files")));
    }
    let (node, key) = match kept {
        Some(Unstored { node, attempt }) => (node, attempt),
        None => running_attempt(job)?,
    };
    let attempt = job.attempts.get(&key.claim).map(|attempt| &**attempt);
    let (calls, _slot) = (app.handle().calls()?, app.long_slot()?);
    let storing = app.stop().run_until_cancelled(calls.store_live_files(node, key, FilesFor::Client));
    let in_layers = attempt.filter(|attempt| !attempt.has_whole_directory);
    let mut layers = in_layers.map(|attempt| job.file_layers_before(attempt)).unwrap_or_default();
    let error = match storing.await.ok_or_else(shutting_down)? {
        Ok(stored) => {
            layers.extend(stored.directory);
            return Selected::of_layers(app, layers, stored.notes).await;
        }
        Err(error) => error,
    };
    if let Some(kept) = kept {
        let earlier = Selected::of_layers(app, layers, Vec::new()).await?;
        return Ok(kept.list(app, &earlier.contents).await.map_err(|_| error)?);
    }
    Err(match attempt.and_then(Attempt::reason_for_stopping) {
        Some(why) => error.with_hint(format!("`flockwork wait {id}` waits until its files are stored: {why}")).into(),
        None => error.into(),
    })
}

/// Where the content of a checkpoint is.
#[derive(Debug, Clone, Copy)]
pub(super) enum CheckpointContent {
    InRecord(BlobRef),
    Stored(StoredCheckpoint),
}

impl CheckpointContent {
    /// The newest checkpoint of a job: its own, or the one with which it has begun.
    pub(super) fn of(job: &Job) -> Option<Self> {
        let own = job.checkpoint().map(|own| own.stored.map_or(Self::InRecord(own.blob), Self::Stored));
        own.or_else(|| job.spec().resumed_work().map(|work| Self::Stored(work.stored_checkpoint())))
    }

    /// The same, after a check that the client may read it and that it still exists. It then stays for the client.
    pub(super) async fn checked(app: &App, job: &Job) -> Result<Self, ApiError> {
        check_access(job)?;
        let id = job.shown_id();
        super::removal::refuse_removed(job)?;
        let purpose = if job.state().is_terminal() { Purpose::SUBMIT } else { Purpose::DOWNLOAD };
        let content = Self::of(job).ok_or_else(|| ApiError::not_found(format!("job {id} has saved no checkpoint")))?;
        if let Self::Stored(stored) = content
            && let Err(error) = app.files().hold(stored.content, purpose).await
        {
            if error.code == ErrorCode::NotFound && !job.state().is_terminal() {
                return Err(ApiError::unavailable(format!("job {id} has just replaced its checkpoint")));
            }
            let expired = ApiError::not_found(format!("the checkpoint of job {id} has expired"))
                .with_hint("after a success, a large checkpoint is kept for only a day");
            return Err(if error.code == ErrorCode::NotFound { expired } else { error.into() });
        }
        Ok(content)
    }
}

async fn checkpoint_tree(app: &App, job: &Job) -> Result<Contents, ApiError> {
    let file = match CheckpointContent::checked(app, job).await? {
        CheckpointContent::InRecord(blob) => FileContent::Piece(blob).reference(),
        CheckpointContent::Stored(StoredCheckpoint { content, is_directory: false }) => content,
        CheckpointContent::Stored(StoredCheckpoint { content, is_directory: true }) => {
            return Ok(app.answer(app.files().combined(vec![content])).await?.0.moved_below(CHECKPOINT_PATH));
        }
    };
    let mut tree = Tree { files: [(CHECKPOINT_PATH.to_owned(), file)].into(), ..Tree::default() };
    // A database is whole only with its journal.
    let saved = job.files_to_restore(job.checkpoint().map(|checkpoint| checkpoint.claim));
    if let (Some(path), [directory]) = (&job.spec().checkpoint, saved.as_slice())
        && let Ok(Some(beside)) = app.answer(app.files().contents(*directory)).await
        && beside.tree.files.get(path) == Some(&file)
    {
        for ending in JOURNAL_ENDINGS {
            if let Some(journal) = beside.tree.files.get(&format!("{path}{ending}")) {
                app.files().hold(*journal, Purpose::DOWNLOAD).await?;
                tree.files.insert(format!("{CHECKPOINT_PATH}{ending}"), *journal);
            }
        }
    }
    Ok(tree.into())
}
