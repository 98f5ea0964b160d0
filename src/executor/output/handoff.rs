//! Finds the logs that only this node has, reads them for a drain, and stores those that other nodes hand off.
//!
//! - A log is *long* if its job has stored less of it in the cluster than the user wants to keep.
//! - A copy lies beside the logs of its job, as `<job>/<claim>.copy`. So it is removed and expires like them.
//! - A copy counts only when it is whole and synced. Until then its name ends with `.incoming`.
//! - A node that hands off its logs takes no copies, so none can arrive behind its search.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::stream::{self, BoxStream, StreamExt};
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::log::{AttemptLog, is_log_file};
use crate::Executor;
use crate::context::Core;
use crate::files::work_dirs::entries_of;
use crate::reaping::cleanup::remove_all;
use crate::reaping::pod_marker::parse_claim;
use flockwork_io::machine::DiskSpace;
use flockwork_io::private::{self, Access};
use flockwork_model::blob::MAX_TAIL_BYTES;
use flockwork_model::call::LogFilePart;
use flockwork_model::file::output_file;
use flockwork_model::id::{AttemptKey, NodeId};
use flockwork_model::output_order::Lengths;
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::spec::MAX_SPEC_BYTES;
use flockwork_model::wire::{LogChunk, LogRequest, Stream};

const COPY: &str = "copy";
const INCOMING: &str = "incoming";

/// A call can be as large as a spec.
const PART_BYTES: u64 = MAX_SPEC_BYTES as u64 / 2;

/// How many records a search reads at once.
const MAX_CONCURRENT_CHECKS: usize = 16;

/// The state of the handoff. After a restart the node checks and sends its logs again, which is harmless.
#[derive(Debug, Default)]
pub(crate) struct LogHandoff(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    is_handing_off: bool,
    /// The directories of the logs that are not long, or that another node has taken in this drain.
    settled: BTreeSet<PathBuf>,
}

/// The log of an ended attempt on this node's disk.
#[derive(Debug, Clone)]
pub struct LogOnDisk {
    pub attempt: AttemptKey,
    dir: PathBuf,
    is_copy: bool,
    lengths: Lengths,
}

impl LogOnDisk {
    /// Returns `None` if the directory is no log, or if the log tails hold all of it. Blocks.
    fn at(core: &Core, dir: PathBuf) -> Option<Self> {
        let job = dir.parent()?.file_name()?.to_str()?.parse().ok()?;
        let attempt = AttemptKey { job, claim: parse_claim(dir.file_stem()?.to_str()?)? };
        let is_copy = dir.extension().is_some_and(|extension| extension == COPY);
        let is_log = is_copy || dir.extension().is_none() && !core.registry.contains(attempt);
        if !is_log || core.log_handoff.0.lock().settled.contains(&dir) {
            return None;
        }
        let log = AttemptLog::open_ended(dir.clone(), core.config.log_limit_bytes).ok()?;
        (!log.fits_into_tails()).then(|| Self { attempt, dir, is_copy, lengths: log.lengths() })
    }

    /// Whether output would be lost with the node `me`.
    async fn is_long(&self, core: &Core, me: NodeId) -> Result<bool, RequestError> {
        let Some(cluster) = core.cluster.get() else { return Ok(true) };
        let record = match cluster.read_job(self.attempt.job).await {
            Err(error) if error.code == ErrorCode::NotFound => return Ok(false),
            record => record?,
        };
        let Some(attempt) = record.attempts.get(&self.attempt.claim) else { return Ok(false) };
        // The log of rank 0 has the output of all ranks.
        let is_of_later_rank = !self.is_copy && attempt.claim.executor.node != me;
        if record.is_removed() || is_of_later_rank {
            return Ok(false);
        }
        let spec = record.spec();
        let limit = spec.keep_output.as_ref().and(spec.kept_output_bytes()).unwrap_or(u64::MAX);
        let stored = match attempt.files {
            Some(directory) => Some(cluster.read_tree(directory).await?),
            None => None,
        };
        Ok(Stream::BOTH.into_iter().zip(self.lengths).any(|(stream, length)| {
            let file = stored.as_ref().and_then(|stored| stored.tree.files.get(output_file(stream)));
            length.min(limit) > file.map_or(0, |file| file.size).max(MAX_TAIL_BYTES)
        }))
    }

    /// Reads the files of the log, in the parts that [`Executor::store_log_part`] takes.
    pub fn parts(&self) -> BoxStream<'static, io::Result<LogFilePart>> {
        let reader = PartReader { log: self.clone(), files: None, offset: 0 };
        let next = |mut reader: PartReader| async move {
            spawn_blocking(move || Ok(reader.next_part()?.map(|part| (part, reader)))).await?
        };
        stream::try_unfold(reader, next).boxed()
    }
}

struct PartReader {
    log: LogOnDisk,
    /// The names of the files that are left. The last one is being read.
    files: Option<Vec<String>>,
    offset: u64,
}

impl PartReader {
    /// Blocks.
    fn next_part(&mut self) -> io::Result<Option<LogFilePart>> {
        let files = match &mut self.files {
            Some(files) => files,
            None => {
                let names =
                    fs::read_dir(&self.log.dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
                let mut names = names.collect::<io::Result<Vec<String>>>()?;
                names.retain(|name| is_log_file(name));
                self.files.insert(names)
            }
        };
        let Some(file) = files.last().cloned() else { return Ok(None) };
        let offset = self.offset;
        let mut opened = File::open(self.log.dir.join(&file))?;
        opened.seek(SeekFrom::Start(offset))?;
        let mut bytes = Vec::new();
        self.offset += opened.take(PART_BYTES).read_to_end(&mut bytes)? as u64;
        if (bytes.len() as u64) < PART_BYTES {
            files.pop();
            self.offset = 0;
        }
        Ok(Some(LogFilePart {
            attempt: self.log.attempt,
            file,
            offset,
            bytes: bytes.into(),
            is_last: files.is_empty(),
        }))
    }
}

impl Executor {
    /// Finds the long logs of the node `me`. A log whose record is out of reach counts as long.
    pub fn long_logs(&self, me: NodeId) -> BoxStream<'_, LogOnDisk> {
        let core = Arc::clone(&self.core);
        let search = move || -> Vec<LogOnDisk> {
            let dirs = entries_of(&core.layout.dir).flat_map(|job| entries_of(&job));
            dirs.filter_map(|dir| LogOnDisk::at(&core, dir)).collect()
        };
        let check = move |log: LogOnDisk| async move {
            if log.is_long(&self.core, me).await.unwrap_or(true) {
                return Some(log);
            }
            self.settle_log(log);
            None
        };
        let found = stream::once(async { stream::iter(spawn_blocking(search).await.unwrap_or_default()) }).flatten();
        found.map(check).buffer_unordered(MAX_CONCURRENT_CHECKS).filter_map(std::future::ready).boxed()
    }

    /// Notes that the log need not stay on this node.
    pub fn settle_log(&self, log: LogOnDisk) {
        self.core.log_handoff.0.lock().settled.insert(log.dir);
    }

    /// Begins or ends the handoff. Its end forgets the copies, because their nodes can fail before the next drain.
    pub fn set_handing_off_logs(&self, is_handing_off: bool) {
        let mut state = self.core.log_handoff.0.lock();
        state.is_handing_off = is_handing_off;
        if !is_handing_off {
            state.settled.clear();
        }
    }

    /// Stores a part of a log that another node hands off.
    ///
    /// # Errors
    /// This node drains too, its disk is nearly full, or the part is invalid.
    pub async fn store_log_part(&self, part: LogFilePart) -> io::Result<()> {
        let core = Arc::clone(&self.core);
        spawn_blocking(move || store_part(&core, &part)).await?
    }

    /// Reads a part of a log that another node has handed off.
    ///
    /// # Errors
    /// A text for users, if this node has no copy or cannot read it.
    pub async fn read_log_copy(&self, request: LogRequest) -> Result<LogChunk, String> {
        let dir = self.core.layout.attempt(AttemptKey { job: request.job, claim: request.claim }).with_extension(COPY);
        self.open_ended_log(dir).await?.read(&request, Instant::now()).await
    }
}

/// Blocks.
fn store_part(core: &Core, part: &LogFilePart) -> io::Result<()> {
    if !is_log_file(&part.file) {
        return Err(io::Error::other(format!("`{}` is no file of a log", part.file)));
    }
    let incoming = core.layout.attempt(part.attempt).with_extension(INCOMING);
    if !DiskSpace::at(&core.layout.dir).has_space_for_files(part.bytes.len() as u64) {
        remove_all(&incoming)?;
        return Err(io::Error::other("its disk is nearly full"));
    }
    let job_dir = core.layout.job(part.attempt.job);
    private::create_dir(&job_dir, Access::Owner)?;
    private::create_dir(&incoming, Access::Owner)?;
    let file = private::file_options().write(true).create(true).truncate(false).open(incoming.join(&part.file))?;
    if file.metadata()?.len() < part.offset {
        return Err(io::Error::other("an earlier part of the log is missing"));
    }
    file.write_all_at(&part.bytes, part.offset)?;
    if !part.is_last {
        return Ok(());
    }
    entries_of(&incoming).chain([incoming.clone()]).try_for_each(|path| sync(&path))?;
    let copy = incoming.with_extension(COPY);
    {
        let mut state = core.log_handoff.0.lock();
        if state.is_handing_off {
            return Err(io::Error::other("it drains too"));
        }
        // A log does not change after its end, so a copy from an earlier drain is as good.
        if !copy.exists() {
            fs::rename(&incoming, &copy)?;
        }
        state.settled.remove(&copy);
    }
    remove_all(&incoming)?;
    sync(&job_dir)?;
    sync(&core.layout.dir)
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
