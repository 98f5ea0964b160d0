//! Turns the directory of a new attempt into that of the last save, before the program starts.
//!
//! The saved files are fetched into the directory `exchange`, and then moved over the inputs. No process of the job runs yet,
//! so all entries stay as they were seen. No link is followed, because the node acts with its own rights.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use super::earlier_dirs::{self, LIST_NAME};
use super::listing::Place;
use super::scratch::{self, GAP_MARKER};
use crate::context::Core;
use crate::files::access::with_rights_of;
use crate::files::has_user_of_node;
use crate::files::work_dirs::{CHECKPOINT_NAME, WorkDir};
use crate::launch::failure::{could_not_start, node_cannot_start};
use crate::pod::Pod;
use flockwork_io::databases::{JOURNAL_ENDINGS, is_sqlite};
use flockwork_io::removal;
use flockwork_model::file::{DELETED_FILE, FileRef, RESULT_FILE, check_path};
use flockwork_model::pod::{PodEnd, PodStart};
use flockwork_model::report::StoredCheckpoint;
use flockwork_model::request::RequestError;
use flockwork_model::spec::Driver;

/// Returns the stored files that the attempt needs, with their names in `exchange`. Those of directories end with `/`.
pub(in crate::files) async fn parts_to_fetch(
    core: &Core,
    start: &PodStart,
    checkpoint: StoredCheckpoint,
) -> Result<Vec<(FileRef, String)>, RequestError> {
    let (mut parts, mut has_path) = (Vec::new(), false);
    if let (Some(path), Some(cluster)) = (&start.submission.spec.checkpoint, core.cluster.get()) {
        for (number, directory) in start.saved_files.iter().enumerate() {
            let saved = cluster.read_tree(*directory).await?;
            parts.push((*directory, format!("saved-{number}/")));
            parts.extend(saved.tree.files.get(DELETED_FILE).map(|list| (*list, format!("deleted-{number}"))));
            if number == 0 && start.submission.spec.driver == Driver::Process {
                parts.extend(saved.tree.files.get(RESULT_FILE).map(|list| (*list, LIST_NAME.to_owned())));
            }
            let is_link = saved.tree.attributes.links.keys().any(|link| Path::new(path).starts_with(link));
            has_path = is_link || saved.tree.files.get(path) == Some(&checkpoint.content);
            if checkpoint.is_directory && !is_link && start.saved_files.len() == 1 {
                let root = cluster.read_tree(checkpoint.content).await?;
                let is_saved =
                    |(name, file): (&String, &FileRef)| saved.tree.files.get(&format!("{path}/{name}")) == Some(file);
                has_path = root.tree.files.iter().all(is_saved);
            }
        }
    }
    // Only rank 0 gets the top of these directories.
    if !has_path || start.rank.as_ref().is_some_and(|rank| rank.number > 0) {
        parts
            .push((checkpoint.content, format!("{CHECKPOINT_NAME}{}", if checkpoint.is_directory { "/" } else { "" })));
    }
    Ok(parts)
}

/// Does nothing for a job without `--checkpoint`.
pub(in crate::files) async fn restore(pod: &Pod, start: &PodStart, work_dir: &WorkDir) -> Result<(), PodEnd> {
    let Some(path) = pod.spec().checkpoint.clone() else { return Ok(()) };
    let (exchange, own, count) = (work_dir.exchange(), work_dir.own(), start.saved_files.len());
    let (rank, ranks) = start.rank.as_ref().map_or((0, 1), |rank| (rank.number, rank.hosts.len()));
    let has_user_of_node = has_user_of_node(pod.spec());
    let top = work_dir.path().to_owned();
    let restore = move || {
        // An input at the path must not mix with the checkpoint.
        if let Some(input) = without_links(&own, &path) {
            remove(&input)?;
        }
        let mut has_gap = false;
        for number in 0..count {
            let saved = exchange.join(format!("saved-{number}"));
            if rank == 0 {
                delete_listed(&exchange.join(format!("deleted-{number}")), &own)?;
                (1..ranks).try_for_each(|other| remove(&saved.join(format!("rank-{other}"))))?;
            }
            let files = if rank == 0 { saved } else { saved.join(format!("rank-{rank}")) };
            if is_directory(&files) {
                has_gap |= fs::remove_dir(files.join(GAP_MARKER)).is_ok();
                move_entries(&files, &own)?;
            }
        }
        let fetched = exchange.join(CHECKPOINT_NAME);
        if fetched.exists() {
            replace_path(&fetched, &own, &path)?;
        }
        // The time of this file is the beginning of the attempt.
        if exchange.join(LIST_NAME).exists() {
            fs::write(top.join(LIST_NAME), fs::read(exchange.join(LIST_NAME))?)?;
        }
        removal::Removal::unlimited().empty(&exchange)?;
        Ok(if has_user_of_node { earlier_dirs::link(&top, &own, &path) } else { Ok(()) }.map(|()| has_gap))
    };
    let restored = with_rights_of(None, restore).await;
    let failed = |error| could_not_start(126, format!("the checkpoint cannot be put into its place: {error}"));
    let has_gap = restored.map_err(failed)?.map_err(|why| node_cannot_start(&why))?;
    if has_gap {
        scratch::note_gap(pod);
    }
    Ok(())
}

/// The version with which a pod starts needs no save: the next attempt gets the same checkpoint or input.
pub(in crate::files) async fn note_first_version(pod: &Pod, work_dir: &WorkDir) {
    if let Some(path) = &pod.spec().checkpoint
        && let Ok(version) = Place::new(pod, work_dir.path().to_owned(), path).version().await
    {
        pod.checkpoint_path.restored.get_or_init(|| version);
    }
}

fn is_directory(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| found.is_dir())
}

/// Returns the place of `name`, if only real directories below `own` lead to it.
fn without_links(own: &Path, name: &str) -> Option<PathBuf> {
    check_path("checkpoint", name).ok()?;
    name.match_indices('/').all(|(end, _)| is_directory(&own.join(&name[..end]))).then(|| own.join(name))
}

fn remove(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => removal::remove(path),
        Ok(_) => fs::remove_file(path),
        Err(_) => Ok(()),
    }
}

/// Deletes the inputs that the job had deleted. A directory stays if a retry has sent new files in it.
fn delete_listed(list: &Path, own: &Path) -> io::Result<()> {
    if !list.exists() {
        return Ok(());
    }
    for name in fs::read_to_string(list)?.rsplit('\0') {
        match without_links(own, name.trim_end_matches('/')) {
            Some(path) if is_directory(&path) => _ = fs::remove_dir(path),
            Some(path) => remove(&path)?,
            None => {}
        }
    }
    Ok(())
}

/// Moves the entries of one directory into another, and replaces those with the same names.
fn move_entries(from: &Path, to: &Path) -> io::Result<()> {
    fs::set_permissions(from, Permissions::from_mode(0o700))?;
    let names: BTreeSet<OsString> =
        fs::read_dir(from)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<_>>()?;
    // A database sorts before its own journals, which therefore arrive after the removal of foreign ones.
    for name in names {
        let (source, target) = (from.join(&name), to.join(&name));
        if is_directory(&source) && is_directory(&target) {
            move_entries(&source, &target)?;
            continue;
        }
        if is_database(&source) {
            remove_journals(&target)?;
        }
        replace(&source, &target)?;
    }
    Ok(())
}

fn replace_path(fetched: &Path, own: &Path, path: &str) -> io::Result<()> {
    for (end, _) in path.match_indices('/') {
        let parent = own.join(&path[..end]);
        if !is_directory(&parent) {
            remove(&parent)?;
            fs::create_dir(&parent)?;
        }
    }
    let target = own.join(path);
    // A database with a journal comes with the saved directory instead.
    if is_database(fetched) {
        remove_journals(&target)?;
    }
    replace(fetched, &target)
}

fn replace(source: &Path, target: &Path) -> io::Result<()> {
    remove(target)?;
    let found = source.symlink_metadata()?;
    if !found.is_dir() {
        return fs::rename(source, target);
    }
    // Without root, only a writable directory can get another parent.
    fs::set_permissions(source, Permissions::from_mode(found.mode() | 0o700))?;
    fs::rename(source, target)?;
    fs::set_permissions(target, found.permissions())
}

fn is_database(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| found.is_file()) && File::open(path).is_ok_and(is_sqlite)
}

/// SQLite would apply the journal of another version, and so destroy the database.
fn remove_journals(database: &Path) -> io::Result<()> {
    JOURNAL_ENDINGS.iter().try_for_each(|ending| {
        let mut journal = database.as_os_str().to_owned();
        journal.push(ending);
        remove(Path::new(&journal))
    })
}
