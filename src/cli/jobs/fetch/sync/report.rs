//! `Arrived` collects what became of the changes of jobs with `--sync`, and tells the user of those that are not in their places.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use flockwork_model::file::listed;

use crate::jobs::losses::Losses;
use crate::output::error::{Failure, Kind};
use crate::output::render::note;

/// Why the job's version of a file went beside its place. The last one explains a command with several causes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    Edited,
    Unsent,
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
    /// Whether files have arrived that the job wrote after a missing one.
    pub(super) has_files_after_gap: bool,
}

impl Arrived {
    pub(super) fn add_conflict(&mut self, name: &str, beside: String, cause: Cause) {
        self.cause = self.cause.take().max(Some(cause));
        self.conflicts.insert((name.to_owned(), beside.clone()));
        self.paths.insert(beside);
    }

    pub(super) fn add_refusal(&mut self, name: &str, why: String) {
        self.refused.insert(name.to_owned(), why);
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.paths.extend(other.paths);
        self.conflicts.extend(other.conflicts);
        self.cause = self.cause.take().max(other.cause);
        self.refused.extend(other.refused);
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
        losses.report("not copied")?;
        let conflicts: BTreeSet<String> = self.conflicts.iter().map(|(path, _)| format!("`{path}`")).collect();
        let conflicts =
            listed(conflicts.iter().cloned(), conflicts.len()).map(|paths| format!("not replaced: {paths}"));
        let refused = listed(self.refused.iter().map(|(path, why)| format!("`{path}` ({why})")), self.refused.len());
        let mut parts: Vec<String> =
            conflicts.into_iter().chain(refused.map(|paths| format!("cannot write {paths}"))).collect();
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
