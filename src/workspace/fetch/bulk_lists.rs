//! Reads the lists of many tasks with one request, together with their small files.
//!
//! A task that gets no list here needs a request of its own, which also reports the cause of an error.

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::Bytes;
use flockwork_client::http::Client;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_model::blob::Blob;
use flockwork_model::file::{FileContent, FileRef};
use flockwork_model::id::ObjectId;
use flockwork_views::{FileListView, FilesView, MAX_JOBS_PER_READ};
use futures_util::{StreamExt, stream};
use indicatif::ProgressBar;

use super::Source;
use super::version::{LIST_TIMEOUT, Version};

const MAX_PARALLEL_REQUESTS: usize = 4;

/// Small files stay in memory until they are written. After so many bytes, only lists are requested.
const MAX_KEPT_BYTES: usize = 64 << 20;

/// The contents that came with the list of a job. Each is found by its hash, so a damaged one is downloaded again.
#[derive(Debug, Default)]
pub(super) struct SmallFiles(BTreeMap<ObjectId, Bytes>);

impl SmallFiles {
    fn decode(contents: &[String]) -> Self {
        let decoded = contents.iter().filter_map(|text| data_encoding::BASE64.decode(text.as_bytes()).ok());
        Self(
            decoded
                .map(Blob::new)
                .map(|blob| (FileContent::Piece(blob.reference()).id(), blob.bytes().clone()))
                .collect(),
        )
    }
}

impl Source {
    /// Returns a file or pack of the job if it has come with the list.
    pub(super) fn small_file(&self, file: FileRef) -> Option<&Bytes> {
        self.small_files.get()?.0.get(&file.id)
    }
}

/// Returns the lists by their jobs, and gives each source its small files. `bar` counts the lists.
pub(super) async fn read(
    client: &Client,
    mut sources: Vec<&Source>,
    bar: &ProgressBar,
) -> Result<BTreeMap<ObjectId, FilesView>, Failure> {
    let mut lists = BTreeMap::new();
    sources.retain(|source| source.version == Version::default() && !source.is_removed);
    if sources.len() < 2 {
        return Ok(lists);
    }
    let kept_bytes = Cell::new(0);
    let requests = stream::iter(sources.chunks(MAX_JOBS_PER_READ)).map(|asked| {
        let jobs: Vec<ObjectId> = asked.iter().map(|source| source.id).collect();
        let call = client.file_lists(&jobs, kept_bytes.get() < MAX_KEPT_BYTES).within(LIST_TIMEOUT);
        async move { (asked, call.await) }
    });
    let mut answers = requests.buffer_unordered(MAX_PARALLEL_REQUESTS);
    while let Some((asked, answer)) = answers.next().await {
        let answer = match answer {
            Ok(answer) => answer,
            Err(failure) => {
                if failure.kind == Kind::Unreachable && !client.has_live_node().await {
                    return Err(failure);
                }
                break;
            }
        };
        for (source, entry) in asked.iter().zip(answer.lists) {
            let Some(FileListView { list, contents }) = entry else { continue };
            let small_files = source.small_files.get_or_init(|| SmallFiles::decode(&contents));
            kept_bytes.set(kept_bytes.get() + small_files.0.values().map(Bytes::len).sum::<usize>());
            lists.insert(source.id, list);
            bar.inc(1);
        }
    }
    Ok(lists)
}
