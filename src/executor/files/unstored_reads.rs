//! Reads the files of a [kept directory](super::unstored) for a client, without storing them.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom};
use std::sync::Arc;

use flockwork_io::index::reference_of;
use flockwork_model::call::{ListUnstored, ReadUnstored, UnstoredEntry, UnstoredPart};
use flockwork_model::file::TOP;
use flockwork_model::id::AttemptKey;

use super::access::{JobDir, with_rights_of};
use super::outputs::{directory_of, fallback_dir, remove_inputs, search};
use super::saving::check_size;
use crate::Executor;
use crate::pod::Pod;

/// The answer to a call may have twice this size.
const MAX_ANSWER_BYTES: usize = 512 << 10;
/// The size of an entry without its path and its target.
const BYTES_PER_ENTRY: usize = 128;

/// Files are hashed only when their page is due.
enum Match {
    File(Arc<JobDir>),
    Other(UnstoredEntry),
}

#[doc(hidden)]
impl Executor {
    pub async fn list_unstored(&self, page: ListUnstored) -> io::Result<Vec<(String, UnstoredEntry)>> {
        let pod = self.reopen(page.attempt).await?;
        let matches = matches_of(&pod).await?.into_iter().filter(move |(path, _)| *path > page.after);
        let describe_page = move || {
            let (mut entries, mut bytes) = (Vec::new(), 0);
            for (path, entry) in matches.filter_map(|(path, found)| describe(&path, found).map(|entry| (path, entry))) {
                let target_bytes = if let UnstoredEntry::Link { target } = &entry { target.len() } else { 0 };
                bytes += BYTES_PER_ENTRY + path.len() + target_bytes;
                entries.push((path, entry));
                if bytes >= MAX_ANSWER_BYTES {
                    break;
                }
            }
            Ok(entries)
        };
        with_rights_of(pod.sandbox.rights(), describe_page).await
    }

    pub async fn read_unstored(
        &self,
        ReadUnstored { attempt, path, offset }: ReadUnstored,
    ) -> io::Result<UnstoredPart> {
        let pod = self.reopen(attempt).await?;
        let (own, tmp) = (directory_of(&pod).ok_or(io::ErrorKind::NotFound)?, fallback_dir(&pod));
        let read = move |own: &JobDir| {
            let opened = own.open(&path).ok().flatten().or_else(|| own.at(tmp?).open(&path).ok()?);
            let (mut file, entry) = opened.ok_or_else(|| io::Error::other(format!("there is no file `{path}`")))?;
            let mut bytes = Vec::new();
            file.seek(SeekFrom::Start(offset))?;
            file.take(MAX_ANSWER_BYTES as u64).read_to_end(&mut bytes)?;
            Ok(UnstoredPart { file_size: entry.size(), bytes: bytes.into() })
        };
        own.run(read).await
    }

    pub(super) async fn reopen(&self, attempt: AttemptKey) -> io::Result<Pod> {
        let core = Arc::clone(&self.core);
        let pod = tokio::task::spawn_blocking(move || super::unstored::reopen(&core, attempt)).await?;
        pod.ok_or_else(|| io::Error::other("the directory of the attempt is gone"))
    }
}

async fn matches_of(pod: &Pod) -> io::Result<BTreeMap<String, Match>> {
    let mut matches = BTreeMap::new();
    for mut found in search(pod).await?.into_iter().rev() {
        let (left_out, dir) = (found.note_of_left_out(), Arc::new(found.dir));
        if let Some(inputs) = pod.matching_inputs.get().filter(|_| pod.continues) {
            remove_inputs(&mut found.index, inputs);
        }
        for path in found.index.files.into_keys() {
            matches.insert(path, Match::File(Arc::clone(&dir)));
        }
        for (path, target) in found.index.links {
            matches.insert(path, Match::Other(UnstoredEntry::Link { target }));
        }
        for (path, mode) in found.index.directories {
            matches.insert(path, Match::Other(UnstoredEntry::Directory { mode }));
        }
        if let Some(reason) = found.bad_name.or_else(|| left_out.map(|note| note.to_string())) {
            matches.insert(TOP.to_owned(), Match::Other(UnstoredEntry::Missing { reason }));
        }
    }
    Ok(matches)
}

/// Returns `None` for a file that is no output. Blocks.
fn describe(path: &str, found: Match) -> Option<UnstoredEntry> {
    let opened = match found {
        Match::File(dir) => dir.open(path).transpose()?,
        Match::Other(entry) => return Some(entry),
    };
    let entry = opened.and_then(|(content, found)| {
        check_size(found.size())?;
        Ok(UnstoredEntry::File { file: reference_of(content, found.size())?, mode: found.mode })
    });
    Some(entry.unwrap_or_else(|error| UnstoredEntry::Missing { reason: format!("`{path}` is missing: {error}") }))
}
