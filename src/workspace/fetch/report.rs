//! `Arrived` collects what became of the files of jobs, and tells the user of those that are not in their places.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::Path;

use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::note;
use flockwork_model::file::listed;

use super::losses::Losses;
use super::{cannot_write, listed_set};

/// Why the job's version of a file went beside its place. The last one explains a command with several causes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    Edited,
    Unsent,
    OtherKind,
    ForeignData,
    /// The path of the link.
    BehindLink(String),
    Journal,
    Open,
}

impl Cause {
    fn hint(&self) -> String {
        let cause = match self {
            Self::Edited => "you or another job changed the local version meanwhile",
            Self::Unsent => {
                "the job never saw your version: --sync did not send it, or you or another task wrote it later"
            }
            Self::OtherKind => {
                "the job has replaced a directory by a file, or the reverse. Yours stays if the job has failed, if you \
                 fetch only a part, or if it has content that the job never saw"
            }
            Self::ForeignData => {
                let cause = "the job has changed --data from elsewhere, and --sync writes only into this directory";
                return format!("{cause}: move the job's files there yourself");
            }
            Self::BehindLink(link) => {
                return format!(
                    "`{link}` is a link, and --sync never writes through links: move the job's files there yourself"
                );
            }
            Self::Journal => {
                "your database has a journal file, which would corrupt the job's version. Close the database"
            }
            Self::Open => "a local program has the file open, and would lose what it writes. End that program",
        };
        format!("{cause}{} compare both, and keep one", if *self >= Self::Journal { "," } else { ":" })
    }
}

#[derive(Debug, Default)]
pub(super) struct Arrived {
    /// The local paths that were written or touched.
    pub(super) paths: BTreeSet<String>,
    /// The path of each conflict, and that of the job's version.
    conflicts: BTreeSet<(String, String)>,
    cause: Option<Cause>,
    /// The paths that the file system has refused, with its reasons.
    refused: BTreeMap<String, String>,
    /// The paths that a job has deleted and that stay here, with the reasons.
    pub(super) undeleted: BTreeMap<String, &'static str>,
    /// Whether a file of one job is not in its place.
    pub(super) has_gap: bool,
    /// Whether files have arrived that the job wrote after a missing one.
    pub(super) has_files_after_gap: bool,
}

impl Arrived {
    pub(super) fn add_conflict(&mut self, name: &str, beside: String, cause: Cause) {
        self.cause = self.cause.take().max(Some(cause));
        self.conflicts.insert((name.to_owned(), beside.clone()));
        self.has_gap = true;
        self.paths.insert(beside);
    }

    /// Notes that one path in `dir` cannot be written. Fails if the disk is full, because then no later file should get its name.
    pub(super) fn add_refusal(&mut self, dir: &Path, name: &str, error: &io::Error) -> Result<(), Failure> {
        if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
            return Err(cannot_write(&dir.join(name), error));
        }
        self.has_gap = true;
        self.refused.insert(name.to_owned(), error.to_string());
        Ok(())
    }

    /// Whether each file is here, at least beside its place.
    pub(super) fn has_all(&self, losses: &Losses) -> bool {
        self.refused.is_empty() && losses.is_empty()
    }

    pub(super) fn has_conflicts(&self) -> bool {
        !self.conflicts.is_empty()
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.paths.extend(other.paths);
        self.conflicts.extend(other.conflicts);
        self.cause = self.cause.take().max(other.cause);
        self.refused.extend(other.refused);
        self.undeleted.extend(other.undeleted);
        self.has_files_after_gap |= other.has_files_after_gap;
    }

    /// Fails unless all changes are in their places.
    pub(super) fn check(&self, losses: &Losses) -> Result<(), Failure> {
        for (path, beside) in &self.conflicts {
            let state = match &self.cause {
                Some(Cause::BehindLink(link)) if Path::new(path).starts_with(link) => {
                    format!("lies behind the link `{link}`")
                }
                Some(_) | None => "stays as it is here".to_owned(),
            };
            note(&format!("conflict: `{path}` {state}; the job's version is `{beside}`"));
        }
        for (path, why) in &self.undeleted {
            note(&format!("conflict: the job has deleted `{path}`, but {why}"));
        }
        losses.report("not copied")?;
        let conflicts: BTreeSet<String> = self.conflicts.iter().map(|(path, _)| format!("`{path}`")).collect();
        let conflicts = listed_set(&conflicts).map(|paths| format!("not replaced: {paths}"));
        let refused = listed(self.refused.iter().map(|(path, why)| format!("`{path}` ({why})")), self.refused.len());
        let mut parts: Vec<String> =
            conflicts.into_iter().chain(refused.map(|paths| format!("cannot write {paths}"))).collect();
        if let Some(paths) = listed(self.undeleted.keys().map(|path| format!("`{path}`")), self.undeleted.len()) {
            parts.push(format!("not deleted: {paths}; delete or keep these yourself"));
        }
        if parts.is_empty() {
            return Ok(());
        }
        if self.has_files_after_gap {
            let text = "the files that the job wrote later got an old modification time, so that tools such as make \
                        do not take the work as done";
            parts.push(text.to_owned());
        }
        Err(Failure { hint: self.cause.as_ref().map(Cause::hint), ..Failure::new(Kind::Failed, parts.join("; ")) })
    }
}
