//! [`plan`] decides whether the entry of a job may replace or delete a local one, for all commands that return files.
//!
//! - Only [`Action::Write`] and [`Action::Trash`] can cost the user a file. Each condition for them has its reason beside it.
//! - The function reads no disk. It asks its [`Case`], and only as far as it must, because an answer may need the hash of a
//!   large file, or a look at all processes.
//!
//! `python/flockrun/edits.py` has the same rule as [`Policy::KeepEdits`].

#[cfg(test)]
mod tests;

use std::io;

use flockwork_model::id::ObjectId;

use super::path_state::PathState;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Policy {
    /// For `--sync`: the job's version replaces only what the job got, or what another job has left.
    ThreeWay,
    /// For `fetch`: it replaces all but the files that were edited after the submit.
    KeepEdits,
    /// For `--return` and `--trc`: it replaces everything, as in GNU parallel.
    Replace,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// The job's version takes the place.
    Write,
    /// The job's version is here already, and only gets its time.
    Touch,
    /// The local entry stays, and the job's version gets another name. That is a conflict.
    Beside,
    /// The local entry moves into the trash.
    Trash,
    /// The job has deleted the entry, but it stays for this reason. That is a conflict too.
    Keep(&'static str),
    /// Nothing is left to do.
    Skip,
}

/// What can be known about a local path, besides its entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sign {
    /// This directory has sent the job.
    Sender,
    /// A file or link stands where the path needs a directory.
    Blocked,
    /// The path lies in `--data` that came from outside of this directory.
    InForeignData,
    /// The job has `--out`, and the path lies in an environment or cache, such as `target`, which is never sent.
    InCache,
    /// It is a file that was modified after the job was sent.
    Newer,
    /// It is a link that leaves the directory, and the job got the file behind it.
    LinkToSent,
    /// Another program has the file open for writing.
    OpenForWriting,
    /// Another program has the file open, if only to read it.
    Open,
    /// The job's version would not fit the local [journal or database](super::journals).
    Misfit,
    /// An earlier command of the same run of make has deleted the entry, so the job did not get it.
    DeletedUnderMake,
    /// The deletion of a task of the same submit has moved the entry into the trash.
    Trashed,
    /// A task of the same submit has returned the entry.
    Rewritten,
    /// This deletion has taken effect here before.
    DeletionDone,
    /// The job has put a file in place of a directory above the path, or a directory in place of the file.
    InTheWay,
    /// The same work has returned this content when it had failed or still ran.
    Unfinished(ObjectId),
    /// An earlier submit of the same command with `--cache` has returned this content, and no task of this submit has.
    OldOutput(ObjectId),
    /// The job got this content by `--in`.
    Input(ObjectId),
    /// A `fetch` has written this content to the path.
    Fetched(ObjectId),
}

/// One path that a job has created, changed, touched or deleted.
pub(super) struct Case<'a> {
    /// What a job with `--sync` got at the path.
    pub(super) sent: Option<PathState>,
    /// Returns what the local directory has there now.
    pub(super) here: &'a dyn Fn() -> io::Result<Option<PathState>>,
    /// What the job has left there. `None` stands for a deletion, which only a job with `--sync` reports.
    pub(super) left: Option<PathState>,
    /// Returns whether a sign holds for the local path.
    pub(super) is: &'a dyn Fn(Sign) -> bool,
}

/// Fails if the local entry matters, and cannot be looked up.
pub(super) fn plan(case: &Case<'_>, policy: Policy) -> io::Result<Action> {
    match policy {
        Policy::ThreeWay if case.left.is_none() => Ok(plan_deletion(case)),
        Policy::ThreeWay => plan_three_way(case),
        Policy::KeepEdits if is_edit(case)? => Ok(Action::Beside),
        // The user has asked for these very files.
        Policy::KeepEdits | Policy::Replace => Ok(Action::Write),
    }
}

fn plan_three_way(case: &Case<'_>) -> io::Result<Action> {
    let Case { sent, here, left, is } = case;
    if is(Sign::InForeignData) {
        return Ok(Action::Beside);
    }
    // In a local run of make, the entry would be gone by now.
    if is(Sign::DeletedUnderMake) {
        return Ok(Action::Write);
    }
    if !is(Sign::Blocked) {
        let local = here()?;
        if local == *left {
            return Ok(Action::Touch);
        }
        // A program would go on writing to the old file, which has no name any more. A foreign journal destroys a database.
        if is_replaceable(case, local) && !is(Sign::Misfit) && !is(Sign::OpenForWriting) {
            return Ok(Action::Write);
        }
    }
    // If the job has only touched the entry, its version has nothing new.
    Ok(if sent == left { Action::Skip } else { Action::Beside })
}

/// Whether the user loses no work if the job's version takes the place of `local`.
fn is_replaceable(Case { sent, left, is, .. }: &Case<'_>, local: Option<PathState>) -> bool {
    match local {
        // An entry that was sent from here and is missing now stays deleted, unless a task and not the user has deleted it.
        None => sent.is_none() || !is(Sign::Sender) || is(Sign::Trashed),
        // A directory takes the place of a file only after the deletion of that file.
        Some(_) if *left == Some(PathState::Directory) => false,
        // The job has started from this very version, so a local run would have replaced it too.
        Some(_) if local == *sent => true,
        Some(PathState::File(content)) => {
            // The job could not get this product of an earlier build, and the user has named the new one in `--out`.
            let is_old_product = sent.is_none() && is(Sign::InCache) && !is(Sign::Newer);
            is_old_product
                // A later version of the same work completes what a failed or running job has left.
                || is(Sign::Unfinished(content))
                // A sweep replaces the results of its predecessors. The trash keeps them.
                || is(Sign::OldOutput(content))
        }
        Some(_) => false,
    }
}

fn plan_deletion(Case { sent, here, is, .. }: &Case<'_>) -> Action {
    // Each deletion happens once, so the user can restore a file and then fetch the job again.
    let is_repeated = is(Sign::DeletionDone);
    // Another task has returned the entry, or has made the same room and may have filled it.
    let is_of_other_task = is(Sign::Rewritten) || is(Sign::Trashed) && is(Sign::InTheWay);
    if is_repeated || is_of_other_task {
        return Action::Skip;
    }
    let Ok(local @ Some(_)) = here() else { return Action::Skip };
    if is(Sign::Blocked) {
        Action::Keep("it lies behind a link")
    } else if local != *sent && !is(Sign::LinkToSent) {
        Action::Keep("it has changed here")
    } else if is(Sign::Open) {
        Action::Keep("a local program has it open")
    } else {
        // The job has deleted this very version, so a local run would have deleted it too.
        Action::Trash
    }
}

fn is_edit(Case { here, left, is, .. }: &Case<'_>) -> io::Result<bool> {
    // A file from before the submit is what the job was to renew. A new directory replaces nothing.
    if *left == Some(PathState::Directory) || !is(Sign::Newer) {
        return Ok(false);
    }
    Ok(match here()? {
        // An equal file loses nothing.
        local if local == *left => false,
        // The cluster had these contents. An input can seem newer than the submit if the node's clock is behind.
        Some(PathState::File(content)) => !is(Sign::Input(content)) && !is(Sign::Fetched(content)),
        local => local.is_some(),
    })
}
