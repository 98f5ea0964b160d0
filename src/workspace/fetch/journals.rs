//! Keeps a database and its journal together for `--sync`. SQLite applies a foreign journal, and so destroys the database.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use flockwork_io::databases::JOURNAL_ENDINGS;

use super::file_list::FileList;
use super::observer::Observer;
use super::path_state::{PathState, is_plain_file};
use super::plan::{Action, Sign};
use crate::input_files::Fact;

/// Finds the changed files with a partner that will stay here, and differs from the one that the job has left.
pub(super) fn misfits<'a>(observer: &Observer<'_>, list: &'a FileList<'_>) -> BTreeSet<&'a str> {
    let mut misfits = BTreeSet::new();
    for name in list.tree.files.keys() {
        let partners = partners_of(name);
        // Most new files are no journal, and need no look at the disk.
        let may_have_partner = partners.len() == 1
            || list.originals.files.contains_key(name)
            || partners.iter().any(|partner| observer.root.ledger.has(&Fact::CameFromJob(partner)));
        if may_have_partner
            && partners
                .iter()
                .any(|partner| !is_spent(observer, list, partner, name) && stays_different(observer, list, partner))
        {
            misfits.insert(name.as_str());
        }
    }
    misfits
}

fn stays_different(observer: &Observer<'_>, list: &FileList<'_>, partner: &str) -> bool {
    let local = observer.root.join(partner);
    if !is_plain_file(&local) || is_void(&local) {
        return false;
    }
    let change = list.change(partner);
    if change.file.is_some() {
        return !matches!(observer.plan(&change), Ok(Action::Write | Action::Touch));
    }
    // The job has deleted it, or has never seen this version.
    list.originals.files.contains_key(partner) || !observer.is_sender || observer.sees(Sign::Newer, &change)
}

/// Whether `journal` goes into the trash when the job's `database` arrives.
pub(super) fn is_spent(observer: &Observer<'_>, list: &FileList<'_>, journal: &str, database: &str) -> bool {
    let root = observer.root;
    // It belongs to the database of an earlier job, and this job has left the database without it.
    let is_returned = journal.starts_with(database) && root.ledger.has(&Fact::CameFromJob(journal));
    if !is_returned || !root.takes_all || list.left(journal).is_some() {
        return false;
    }
    let Ok(Some(PathState::File(content))) = PathState::at(&root.join(journal)) else { return false };
    // It has no transaction of the user, and cannot get one.
    let is_unchanged = list.sent(journal) == Some(PathState::File(content))
        || observer.sees(Sign::Unfinished(content), &list.change(journal));
    is_unchanged && ![database, journal].iter().any(|name| root.open_files.has_user(&root.join(name)))
}

/// The databases and journals that belong together with `name`, if they exist.
pub(super) fn partners_of(name: &str) -> Vec<String> {
    match JOURNAL_ENDINGS.iter().find_map(|ending| name.strip_suffix(ending)) {
        Some(database) => vec![database.to_owned()],
        None => JOURNAL_ENDINGS.iter().map(|ending| format!("{name}{ending}")).collect(),
    }
}

/// Whether a journal is empty, or its header is zeroed. SQLite leaves it so after a commit, and then ignores it.
fn is_void(journal: &Path) -> bool {
    let mut header = Vec::new();
    File::open(journal).and_then(|file| file.take(8).read_to_end(&mut header)).is_ok()
        && header.iter().all(|byte| *byte == 0)
}
