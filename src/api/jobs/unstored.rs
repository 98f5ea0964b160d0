//! `Unstored` reads files for clients from the node that could not store them.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};

use flockwork_model::call::{ListUnstored, ReadUnstored, UnstoredEntry, UnstoredPart};
use flockwork_model::id::{AttemptKey, NodeId};
use flockwork_model::job::{Job, JobState};
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::stored::Contents;

use super::file_selection::Selected;
use crate::app::App;

/// An ended attempt whose files have stayed in its work directory.
#[derive(Debug, Clone, Copy)]
pub(super) struct Unstored {
    pub(super) node: NodeId,
    pub(super) attempt: AttemptKey,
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
