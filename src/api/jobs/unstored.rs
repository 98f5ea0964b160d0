//! `Unstored` reads files for clients from the node of their job: those that it could not store, and those of a job without
//! `files_out`.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};

use flockwork_model::attempt::Phase;
use flockwork_model::call::{ListUnstored, ReadUnstored, UnstoredEntry, UnstoredPart};
use flockwork_model::id::{AttemptKey, NodeId};
use flockwork_model::job::{Job, JobState};
use flockwork_model::notes::{Note, or_of_remark};
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::round::RankPhase;
use flockwork_model::stored::Contents;

use super::file_selection::Selected;
use crate::app::App;

/// An ended attempt whose files have stayed in its work directory.
#[derive(Debug, Clone, Copy)]
pub(super) struct Unstored {
    pub(super) node: NodeId,
    pub(super) attempt: AttemptKey,
}

/// The files that a job without `files_out` has left on its nodes.
#[derive(Debug)]
pub(super) struct LeftOnNodes {
    /// The number of the attempt.
    pub(super) number: u32,
    /// Each node with the directory below which a client sees its files. That is empty for rank 0.
    parts: Vec<(String, Unstored)>,
}

impl LeftOnNodes {
    /// Finds the newest attempt with such files. After a success, the files of a failed attempt must not pass for its own.
    pub(super) fn of(job: &Job) -> Option<Self> {
        if job.spec().keeps_files() || !job.state().is_terminal() {
            return None;
        }
        let shown = job.representative_attempt()?;
        let mut attempts: Vec<_> = job.attempts.iter().collect();
        attempts.retain(|(_, attempt)| shown.phase() != Phase::Succeeded || attempt.claim == shown.claim);
        attempts.sort_by_key(|(_, attempt)| attempt.fence());
        attempts.into_iter().rev().find_map(|(claim, attempt)| {
            let key = AttemptKey { job: job.reuse_of(*claim).map_or(job.id, |reuse| reuse.origin), claim: *claim };
            let mut parts = Vec::new();
            for (number, rank) in job.round(*claim).iter().flat_map(|round| &round.ranks).enumerate() {
                let Some(end) = &rank.end else { continue };
                if or_of_remark(&[], &end.reason, end.phase != RankPhase::Succeeded).iter().any(Note::names_left_files)
                {
                    let dir = if number == 0 { String::new() } else { format!("rank-{number}") };
                    parts.push((dir, Unstored { node: rank.executor.node, attempt: key }));
                }
            }
            let is_of_first = |note: &&Note| note.rank.is_none_or(|rank| rank == 0);
            let first_has_left_files = attempt.notes().iter().filter(is_of_first).any(Note::names_left_files);
            if first_has_left_files && parts.iter().all(|(dir, _)| !dir.is_empty()) {
                parts.insert(0, (String::new(), Unstored { node: attempt.claim.executor.node, attempt: key }));
            }
            (!parts.is_empty()).then_some(Self { number: attempt.claim.number, parts })
        })
    }

    /// Adds the files of all nodes to `selected`.
    pub(super) async fn add_to(&self, app: &App, selected: &mut Selected) -> Result<(), RequestError> {
        let mut all = Contents::clone(&selected.contents);
        for (dir, part) in &self.parts {
            let Selected { contents, notes, .. } = part.list(app, &Contents::default()).await.map_err(explain_loss)?;
            let moved = (!dir.is_empty()).then(|| contents.moved_below(dir));
            let contents = moved.as_ref().unwrap_or(&contents);
            all.overlay(contents);
            selected.unstored.extend(contents.tree.files.keys().cloned());
            selected.notes.extend(notes);
        }
        selected.contents = all.into();
        Ok(())
    }

    /// The node that has a listed file, and the path of the file there.
    pub(super) fn source_of(&self, path: &str) -> Option<(Unstored, String)> {
        self.parts.iter().rev().find_map(|(dir, part)| {
            let inner = if dir.is_empty() { path } else { path.strip_prefix(dir.as_str())?.strip_prefix('/')? };
            Some((*part, inner.to_owned()))
        })
    }
}

/// A refusal means that the node has deleted the files, or is no member any more.
fn explain_loss(error: RequestError) -> RequestError {
    if error.code != ErrorCode::Conflict {
        return error;
    }
    let message =
        format!("without --out, only its node had the files of the job, within its --cache-limit: {}", error.message);
    RequestError::new(ErrorCode::NotFound, message)
}

impl Unstored {
    pub(super) fn of(job: &Job) -> Option<Self> {
        let (claim, attempt) = job.attempt_with_unstored_files().filter(|_| job.state() != JobState::Running)?;
        Some(Self { node: attempt.claim.executor.node, attempt: AttemptKey { job: job.id, claim } })
    }

    /// Lays the files over those of the `earlier` attempts.
    pub(super) async fn list(self, app: &App, earlier: &Contents) -> Result<Selected, RequestError> {
        let (mut own, mut directories, mut notes) = (Contents::default(), Vec::new(), Vec::new());
        let mut next = Some(String::new());
        while let Some(after) = next {
            let page = ListUnstored { attempt: self.attempt, after };
            let entries = app.handle().calls()?.ask_for_unstored(self.node, page).await?;
            next = entries.last().map(|(path, _)| path.clone());
            for (path, entry) in entries {
                match entry {
                    UnstoredEntry::File { file, mode } => own.tree.add_file(path, file, mode),
                    UnstoredEntry::Link { target } => _ = own.tree.attributes.links.insert(path, target),
                    UnstoredEntry::Directory { mode } => directories.push((path, mode)),
                    UnstoredEntry::Missing { reason } => notes.push(reason),
                }
            }
        }
        own.tree.add_directories(directories);
        let mut all = earlier.clone();
        let replaced = BTreeSet::from_iter(all.overlay(&own)).into();
        Ok(Selected { contents: all.into(), replaced, notes, unstored: own.tree.files.into_keys().collect() })
    }

    pub(super) async fn read_part(self, app: &App, path: &str, offset: u64) -> Result<UnstoredPart, RequestError> {
        let part = ReadUnstored { attempt: self.attempt, path: path.to_owned(), offset };
        app.handle().calls()?.ask_for_unstored(self.node, part).await
    }

    /// Reads a file of this size from the offset `first` on.
    pub(super) fn read(
        self,
        app: App,
        path: String,
        first: u64,
        size: u64,
    ) -> BoxStream<'static, Result<Bytes, RequestError>> {
        let next_part = move |(app, path, offset): (App, String, u64)| async move {
            if offset >= size {
                return Ok(None);
            }
            let UnstoredPart { file_size, bytes } = self.read_part(&app, &path, offset).await?;
            if file_size != size || bytes.is_empty() {
                return Err(RequestError::new(ErrorCode::Conflict, format!("`{path}` has changed during its read")));
            }
            let next = offset + bytes.len() as u64;
            Ok(Some((bytes, (app, path, next))))
        };
        stream::try_unfold((app, path, first), next_part).boxed()
    }
}
