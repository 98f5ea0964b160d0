//! Reads the files of a [kept directory](super::unstored) for a client, without storing them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use flockwork_model::blob::Blob;
use flockwork_model::call::{ListUnstored, ReadUnstored, UnstoredEntry, UnstoredPart};
use flockwork_model::file::{FileContent, PIECE_BYTES, TOP};
use flockwork_model::id::AttemptKey;

use super::access::with_rights_of;
use super::outputs::{Occasion, Opener, Stamp, check_size, fallback_dir, search};
use super::search::Links;
use crate::Executor;
use crate::pod::Pod;

/// The answer to a call may have twice this size.
const MAX_ANSWER_BYTES: usize = 512 << 10;
/// The size of an entry without its path and its target.
const BYTES_PER_ENTRY: usize = 128;

/// Files are hashed only when their page is due.
enum Match {
    File { opener: Arc<Opener>, links: Links, input: Option<Stamp> },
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
        let dirs = pod.facts.cwd.get().cloned().into_iter().chain(fallback_dir(&pod));
        let openers: Vec<Opener> = dirs.map(|dir| Opener::new(&pod, &dir)).collect();
        let read = move || {
            let opened = openers.iter().find_map(|opener| opener.open(&path, Links::Follow, None).ok()?);
            let (mut file, found) = opened.ok_or_else(|| io::Error::other(format!("there is no file `{path}`")))?;
            file.seek(SeekFrom::Start(offset))?;
            Ok(UnstoredPart { file_size: found.len(), bytes: read_up_to(&file, MAX_ANSWER_BYTES)?.into() })
        };
        with_rights_of(pod.sandbox.rights(), read).await
    }

    pub(super) async fn reopen(&self, attempt: AttemptKey) -> io::Result<Pod> {
        let core = Arc::clone(&self.core);
        let pod = tokio::task::spawn_blocking(move || super::unstored::reopen(&core, attempt)).await?;
        pod.ok_or_else(|| io::Error::other("the directory of the attempt is gone"))
    }
}

async fn matches_of(pod: &Pod) -> io::Result<BTreeMap<String, Match>> {
    let mut matches = BTreeMap::new();
    for (dir, found) in search(pod).await?.into_iter().rev() {
        let (opener, left_out) = (Arc::new(Opener::new(pod, &dir)), found.note_of_left_out());
        for (path, links) in found.files {
            let input = Occasion::WhileRunning.skipped_input(pod, &path);
            matches.insert(path, Match::File { opener: Arc::clone(&opener), links, input });
        }
        for (path, target) in found.links {
            matches.insert(path, Match::Other(UnstoredEntry::Link { target }));
        }
        for (path, mode) in found.directories {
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
        Match::File { opener, links, input } => opener.open(path, links, input).transpose()?,
        Match::Other(entry) => return Some(entry),
    };
    let entry = opened.and_then(|(content, found)| {
        check_size(&found)?;
        let mut pieces = Vec::new();
        for _ in 0..found.len().div_ceil(PIECE_BYTES as u64).max(1) {
            pieces.push(FileContent::Piece(Blob::new(read_up_to(&content, PIECE_BYTES)?).reference()).reference());
        }
        let file = if let [only] = pieces[..] { only } else { FileContent::Pieces(pieces).reference() };
        Ok(UnstoredEntry::File { file, mode: found.mode() })
    });
    Some(entry.unwrap_or_else(|error| UnstoredEntry::Missing { reason: format!("`{path}` is missing: {error}") }))
}

fn read_up_to(file: &File, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(limit as u64).read_to_end(&mut bytes).map(|_| bytes)
}
