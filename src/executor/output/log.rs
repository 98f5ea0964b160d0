//! Stores the output of an attempt: the newest bytes of stdout and stderr, and when they were written.
//!
//! - Every byte has an offset, counted from the first byte that was ever written to its output. Missing bytes appear as
//!   a gap.
//! - The last 16 KiB of each output are in memory. The executor reports them with the attempt's end.
//! - Both outputs are written to files as soon as one of them exceeds 16 KiB, or one second after the first output. So
//!   a short attempt with little output creates no file.
//! - A file holds one segment of an output. Its name contains the offset of its first byte (`stdout.0`,
//!   `stdout.8388608`). The oldest segment is deleted when the others hold as much as the limit. The file `order` holds
//!   the order of writing.
//! - Files are never synced. They survive the end of the node's process, but perhaps not a power failure.
//! - If the disk is nearly full, new bytes wait in memory until there is space. If newer bytes replace them before
//!   that, they are lost. The pod is not blocked: on a full disk it would wait forever.
//!
//! Reading and writing files blocks. The async functions in this file do it on other threads.

use std::collections::VecDeque;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::reader::log_reader;
use flockwork_io::clock;
use flockwork_io::log::warn;
use flockwork_io::machine::DiskSpace;
use flockwork_io::private::{self, Access};
use flockwork_model::blob::{Blob, MAX_TAIL_BYTES};
use flockwork_model::output_order::{Lengths, OutputOrder, Run};
use flockwork_model::pod::OutputTails;
use flockwork_model::resources::Memory;
use flockwork_model::spec::Spec;
use flockwork_model::wire::{LogChunk, LogPiece, LogRequest, Stream};

/// Maximum number of bytes of each output in one answer, even if the request asks for more.
const MAX_CHUNK_BYTES: usize = 1 << 20;

/// Maximum number of pieces in one answer.
const MAX_PIECES: usize = 4_096;

/// The number of segments that hold the limit. The files of an output exceed the limit by up to one segment.
const SEGMENTS: u64 = 16;

/// How often a read is repeated if its segment was deleted after the look-up in the index.
const MAX_RACES: usize = 16;

/// How often a segment's directory is created, if other tasks delete it at the same time.
const MAX_DIR_TRIES: usize = 8;

/// Maximum disk space that logs leave free. They leave free a twentieth of the disk, up to this value. Without free
/// space, the node could not even store that a job has ended.
const MAX_RESERVED_BYTES: u64 = 64 << 20;

/// If all output was written within this time before the tails are read, they have no times. The end of the attempt then
/// says enough, and most short attempts have one blob less.
const UNTIMED_OUTPUT: Duration = Duration::from_secs(1);

/// Number of bytes of each output that are kept in memory.
const MEMORY_BYTES: usize = MAX_TAIL_BYTES as usize;

const ORDER_FILE: &str = "order";

/// The log of one attempt, with both outputs.
#[derive(Debug)]
pub(crate) struct AttemptLog {
    dir: PathBuf,
    /// Number of newest bytes of each output that are kept in files.
    limit_bytes: u64,
    /// Whether the job is of a person with the role `submit`. Such a log leaves as much of the disk free as stored files.
    is_of_other_person: bool,
    /// Locked while files are written, which can take long. Never lock `writers` while `index` is locked.
    writers: Mutex<[Option<SegmentWriter>; 2]>,
    /// Locked only for moments, because async readers use it.
    index: Mutex<Index>,
    changed: Notify,
}

#[derive(Debug)]
struct SegmentWriter {
    file: File,
    free_bytes: u64,
}

#[derive(Debug, Default)]
struct Index {
    outputs: [Output; 2],
    order: OutputOrder,
    /// Whether new bytes are written to files, and not only kept in memory.
    has_files: bool,
    /// Whether the attempt has ended, so that no more bytes follow.
    closed: bool,
    /// The last error when writing to the disk.
    disk_error: Option<String>,
}

/// The state of one output.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
struct Output {
    /// Number of bytes that were ever written.
    end: u64,
    /// The last bytes, at least [`MEMORY_BYTES`] of them if there are so many.
    newest: Vec<u8>,
    /// Bytes before this offset are in a segment or lost. Bytes from this offset on are only in memory.
    saved: u64,
    /// The segments on disk, oldest first.
    segments: VecDeque<Segment>,
    /// Bytes before this offset were deleted to keep the limit.
    dropped: u64,
    /// Number of bytes that are lost because they could not be written to the disk.
    lost: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Segment {
    start: u64,
    len: u64,
}

impl Segment {
    fn end(self) -> u64 {
        self.start + self.len
    }
}

/// The state of a log over a restart of its node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CarriedLog {
    outputs: [Output; 2],
    order: Vec<u8>,
    has_files: bool,
    disk_error: Option<String>,
}

/// Consecutive bytes of an output, or a gap.
#[derive(Debug)]
struct Window {
    from: u64,
    until: u64,
    /// The bytes, or the reason why they are missing.
    content: Result<Vec<u8>, String>,
}

impl AttemptLog {
    /// An empty log. If it needs files, they are created in `dir`.
    pub(crate) fn new(dir: PathBuf, limit_bytes: u64) -> Self {
        let (writers, index, changed) = Default::default();
        Self { dir, limit_bytes, is_of_other_person: false, writers, index, changed }
    }

    /// An empty log for an attempt of the job with this spec.
    pub(crate) fn of_job(dir: PathBuf, limit_bytes: u64, spec: &Spec) -> Self {
        Self { is_of_other_person: spec.token_id.is_some(), ..Self::new(dir, limit_bytes) }
    }

    /// Opens the log files of an ended attempt in `dir`. Blocks.
    pub(crate) fn open_ended(dir: PathBuf, limit_bytes: u64) -> io::Result<Self> {
        let mut index = Index { has_files: true, closed: true, ..Index::default() };
        for stream in Stream::BOTH {
            let segments = segments_on_disk(&dir, stream)?;
            let end = segments.back().map_or(0, |last| last.end());
            let dropped = segments.front().map_or(0, |first| first.start);
            index.outputs[stream as usize] = Output { end, saved: end, segments, dropped, ..Output::default() };
        }
        index.order = match fs::read(order_path(&dir)) {
            Ok(bytes) => OutputOrder::decode(&bytes),
            // Most attempts have no such file, and older versions wrote none.
            Err(error) if error.kind() == ErrorKind::NotFound => OutputOrder::default(),
            Err(error) => return Err(error),
        };
        let log = Self::new(dir, limit_bytes);
        *log.index() = index;
        Ok(log)
    }

    /// Blocks until a write to the files has ended.
    pub(crate) fn hand_over(&self) -> CarriedLog {
        let _writers = lock(&self.writers);
        let Index { outputs, order, has_files, closed: _, disk_error } = &*self.index();
        let order = order.encode([0, 0], usize::MAX);
        CarriedLog { outputs: outputs.clone(), order, has_files: *has_files, disk_error: disk_error.clone() }
    }

    /// Continues a log with new segments.
    pub(crate) fn adopt(&self, CarriedLog { outputs, order, has_files, disk_error }: CarriedLog) {
        *self.index() = Index { outputs, order: OutputOrder::decode(&order), has_files, closed: false, disk_error };
    }

    /// Reads the [tails](Self::tails) of a log that was [opened](Self::open_ended) from its files.
    pub(crate) async fn load_tails(self: &Arc<Self>) {
        for (stream, length) in Stream::BOTH.into_iter().zip(self.lengths()) {
            let mut tail = Vec::new();
            let mut reader = log_reader(Arc::clone(self), stream, length.saturating_sub(MAX_TAIL_BYTES));
            if tokio::io::AsyncReadExt::read_to_end(&mut reader, &mut tail).await.is_ok() {
                self.index().outputs[stream as usize].newest = tail;
            }
        }
    }

    /// Adds `bytes`, and returns the buffer for reuse. Bytes after [`close`](Self::close) are ignored.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub(crate) async fn write(self: &Arc<Self>, stream: Stream, bytes: Vec<u8>) -> (io::Result<()>, Vec<u8>) {
        if self.append_to_memory(stream, &bytes) {
            return (Ok(()), bytes);
        }
        let log = Arc::clone(self);
        let writing = tokio::task::spawn_blocking(move || (log.append(stream, &bytes), bytes));
        writing.await.unwrap_or_else(|error| (Err(io::Error::other(error)), Vec::new()))
    }

    /// Adds `bytes` and wakes the readers. Blocks.
    ///
    /// # Errors
    /// If the disk does not accept the bytes. They are lost if another 16 KiB follow before there is space.
    pub(crate) fn append(&self, stream: Stream, bytes: &[u8]) -> io::Result<()> {
        if self.append_to_memory(stream, bytes) {
            return Ok(());
        }
        let mut writers = lock(&self.writers);
        self.begin_files(&mut writers);
        let outcome = self.save(&mut writers, stream, bytes);
        {
            let mut index = self.index();
            if !index.closed {
                index.push(stream, bytes);
            }
        }
        self.changed.notify_waiters();
        outcome
    }

    /// Adds `bytes` if they need not go to a file. Returns true if nothing is left to do.
    fn append_to_memory(&self, stream: Stream, bytes: &[u8]) -> bool {
        {
            let mut index = self.index();
            if index.closed || bytes.is_empty() {
                return true;
            }
            if index.has_files || index.outputs[stream as usize].newest.len() + bytes.len() > MEMORY_BYTES {
                return false;
            }
            index.push(stream, bytes);
        }
        self.changed.notify_waiters();
        true
    }

    /// Writes the bytes in memory, and all that follow, to files, so that they survive the end of this process. Blocks.
    pub(crate) fn write_to_files(&self) {
        self.begin_files(&mut lock(&self.writers));
    }

    fn begin_files(&self, writers: &mut [Option<SegmentWriter>; 2]) {
        if !std::mem::replace(&mut self.index().has_files, true) {
            for stream in Stream::BOTH {
                // The error is stored in the index. The next write tries again.
                let _ = self.save(writers, stream, &[]);
            }
        }
    }

    /// Writes the bytes of an output that are only in memory, and then `bytes`.
    fn save(&self, writers: &mut [Option<SegmentWriter>; 2], stream: Stream, bytes: &[u8]) -> io::Result<()> {
        let waiting = self.index().outputs[stream as usize].unsaved().to_vec();
        for mut rest in [waiting.as_slice(), bytes] {
            while !rest.is_empty() {
                match self.write_some(&mut writers[stream as usize], stream, rest) {
                    Ok(written) => rest = &rest[written..],
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    Err(error) => {
                        self.remove_empty_segment(stream);
                        self.index().disk_error = Some(error.to_string());
                        return Err(error);
                    }
                }
            }
        }
        Ok(())
    }

    /// Writes to the newest segment, or begins a new one. After an error, the next bytes begin a new segment.
    fn write_some(&self, writer: &mut Option<SegmentWriter>, stream: Stream, bytes: &[u8]) -> io::Result<usize> {
        let mut segment = match writer.take() {
            Some(segment) if segment.free_bytes > 0 => segment,
            Some(_) | None => self.begin_segment(stream)?,
        };
        let most = usize::try_from(segment.free_bytes).unwrap_or(usize::MAX).min(bytes.len());
        // After a failure, twice the reserved space must be free. So the log gets one gap instead of many.
        let times = if self.index().disk_error.is_some() { 2 } else { 1 };
        if is_nearly_full(&segment.file, most, times)? || self.lacks_space_for_person() {
            return Err(nearly_full());
        }
        let written = match segment.file.write(&bytes[..most])? {
            0 => return Err(ErrorKind::WriteZero.into()),
            written => written,
        };
        segment.free_bytes -= written as u64;
        self.index().outputs[stream as usize].grow_segment(written as u64);
        *writer = Some(segment);
        Ok(written)
    }

    /// Deletes the oldest segments if necessary, and creates a file for the next bytes.
    fn begin_segment(&self, stream: Stream) -> io::Result<SegmentWriter> {
        let free_bytes = self.limit_bytes.div_ceil(SEGMENTS).max(1);
        let (start, dropped) = {
            let output = &mut self.index().outputs[stream as usize];
            (output.saved, output.drop_oldest(self.limit_bytes))
        };
        for segment in dropped {
            // A file that cannot be deleted costs disk space until the job is removed. Readers can still use it.
            if let Err(error) = fs::remove_file(segment_path(&self.dir, stream, segment.start)) {
                warn!(dir = %self.dir.display(), %error, "cannot remove an old segment of a log");
            }
        }
        let file = self.create(&segment_path(&self.dir, stream, start))?;
        self.index().outputs[stream as usize].segments.push_back(Segment { start, len: 0 });
        Ok(SegmentWriter { file, free_bytes })
    }

    /// Creates a file, and its directory if that does not exist.
    fn create(&self, path: &Path) -> io::Result<File> {
        if self.lacks_space_for_person() {
            return Err(nearly_full());
        }
        let mut tries = 1;
        loop {
            match private::file_options().write(true).create(true).truncate(true).open(path) {
                // Another task may be deleting the log of another attempt of this job, together with the empty
                // directory.
                Err(error) if error.kind() == ErrorKind::NotFound && tries < MAX_DIR_TRIES => {
                    tries += 1;
                    DirBuilder::new().recursive(true).mode(Access::Owner.mode()).create(&self.dir)?;
                }
                outcome => return outcome,
            }
        }
    }

    fn lacks_space_for_person(&self) -> bool {
        // The directories of the attempt and of its job may not exist yet.
        let all_logs = self.dir.ancestors().nth(2);
        self.is_of_other_person && all_logs.is_some_and(|dir| !DiskSpace::at(dir).has_space_for_files(0))
    }

    fn remove_empty_segment(&self, stream: Stream) {
        let empty = self.index().outputs[stream as usize].segments.pop_back_if(|last| last.len == 0);
        if let Some(segment) = empty {
            // Readers ignore empty files.
            let _ = fs::remove_file(segment_path(&self.dir, stream, segment.start));
        }
    }

    /// Marks the log as complete, and wakes the readers.
    pub(crate) fn close(&self) {
        self.index().closed = true;
        self.changed.notify_waiters();
        // If a write is running, its files are closed when the log is dropped.
        if let Some(mut writers) = self.writers.try_lock() {
            *writers = [None, None];
        }
    }

    /// Writes the bytes that are only in memory, and the order of writing, to files. Called after the attempt's end.
    /// Blocks.
    pub(crate) fn complete_files(&self) {
        let mut writers = lock(&self.writers);
        for stream in Stream::BOTH {
            // Bytes that cannot be written are counted as lost.
            let _ = self.save(&mut writers, stream, &[]);
        }
        *writers = [None, None];
        let order = self.index().order.encode([0, 0], usize::MAX);
        let path = order_path(&self.dir);
        if !order.is_empty()
            && let Err(error) = self.create(&path).and_then(|mut file| file.write_all(&order))
        {
            warn!(%error, "cannot store the order of a log: stderr will be shown after stdout");
            let _ = fs::remove_file(path);
        }
    }

    /// Removes the files if the log tails contain the whole log. Blocks.
    pub(crate) fn remove_if_short(&self) -> io::Result<()> {
        if self.fits_into_tails() { self.remove_files() } else { Ok(()) }
    }

    /// Removes the files of the log. Blocks.
    pub(crate) fn remove_files(&self) -> io::Result<()> {
        match fs::remove_dir_all(&self.dir) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        // The job's directory is removed only if it is empty. It may contain logs of other attempts.
        let _ = self.dir.parent().map(fs::remove_dir);
        Ok(())
    }

    /// The log tails: the last bytes of both outputs, at most 16 KiB of each.
    pub(crate) fn tails(&self) -> OutputTails {
        let index = self.index();
        let [stdout, stderr] = index.outputs.each_ref().map(|output| {
            let bytes = output.tail();
            (!bytes.is_empty()).then(|| (output.end - bytes.len() as u64, Blob::new(bytes.to_vec())))
        });
        let from = index.outputs.each_ref().map(|output| output.end - output.tail().len() as u64);
        let order = match index.order.is_trivial(index.lengths(), clock::wall(), UNTIMED_OUTPUT) {
            true => Vec::new(),
            false => index.order.encode(from, MEMORY_BYTES),
        };
        let order = (!order.is_empty()).then(|| (index.lengths().iter().sum(), Blob::new(order)));
        OutputTails { stdout, stderr, order }
    }

    /// Whether the log tails contain the whole log.
    pub(crate) fn fits_into_tails(&self) -> bool {
        self.lengths().iter().all(|length| *length <= MAX_TAIL_BYTES)
    }

    /// Whether the log uses files.
    pub(crate) fn has_files(&self) -> bool {
        self.index().has_files
    }

    /// Number of bytes that were ever written to each output.
    pub(crate) fn lengths(&self) -> Lengths {
        self.index().lengths()
    }

    /// A note for people if output of an ended attempt is lost.
    pub(crate) fn loss(&self) -> Option<String> {
        let index = self.index();
        let lost: u64 = index.outputs.iter().map(Output::lost_bytes).sum();
        let error = index.disk_error.as_deref().unwrap_or_default();
        (lost > 0).then(|| {
            format!("{lost} bytes of output are lost, because the node could not write them to its disk: {error}")
        })
    }

    /// Returns as soon as an output is longer than in `known`.
    pub(super) async fn grows_beyond(&self, known: Lengths) {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            if self.lengths().iter().zip(known).any(|(length, known)| *length > known) {
                return;
            }
            changed.await;
        }
    }

    /// Reads the next bytes for a reader. If there are none yet, waits until `deadline`, and then returns an empty
    /// answer.
    ///
    /// # Errors
    /// A text for people, if the files cannot be read.
    pub(crate) async fn read(self: &Arc<Self>, request: &LogRequest, deadline: Instant) -> Result<LogChunk, String> {
        let stream = request.stream as usize;
        let mut from = [None; 2];
        from[stream] = Some(request.offset);
        if request.in_pieces {
            from[1 - stream] = request.other_offset;
            return self.next_pieces(from, request.limit, deadline).await;
        }
        // Without pieces, the reader detects a gap by the offset of the bytes after it.
        let mut offset = request.offset;
        loop {
            let chunk = self.next_pieces(from, request.limit, deadline).await?;
            let gap = chunk.pieces.iter().flatten().find(|piece| piece.missing.is_some());
            offset = gap.map_or(offset, |gap| gap.offset + gap.size);
            if gap.is_none() || chunk.end {
                return Ok(LogChunk { offset, pieces: None, ..chunk });
            }
            from[stream] = Some(offset);
        }
    }

    /// Reads the next pieces after these offsets, in the order of writing. An output without an offset is left out.
    async fn next_pieces(
        self: &Arc<Self>,
        from: [Option<u64>; 2],
        limit: u32,
        deadline: Instant,
    ) -> Result<LogChunk, String> {
        let limit = usize::try_from(limit).unwrap_or(usize::MAX).clamp(1, MAX_CHUNK_BYTES);
        let mut races = 0;
        loop {
            // Subscribes before reading, so that bytes which are written in between are noticed.
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            let found = if self.index().has_in_memory(from) {
                self.find(from, limit)
            } else {
                let log = Arc::clone(self);
                let finding = tokio::task::spawn_blocking(move || log.find(from, limit));
                finding.await.map_err(|_| "this node is shutting down".to_owned())?
            };
            match found {
                Ok(chunk) if chunk.end || chunk.pieces.as_ref().is_some_and(|pieces| !pieces.is_empty()) => {
                    return Ok(chunk);
                }
                Ok(chunk) => {
                    if tokio::time::timeout_at(deadline, changed).await.is_err() {
                        return Ok(chunk);
                    }
                }
                Err(error) if error.kind() == ErrorKind::NotFound && races < MAX_RACES => races += 1,
                Err(error) => return Err(format!("cannot read the log: {error}")),
            }
        }
    }

    /// Reads the pieces after these offsets, at most `limit` bytes of each output. Blocks unless all of them are in
    /// memory.
    fn find(&self, from: [Option<u64>; 2], limit: usize) -> io::Result<LogChunk> {
        let (mut at, ends, closed, runs) = {
            let index = self.index();
            let ends = index.lengths();
            let at = Stream::BOTH.map(|stream| {
                let end = ends[stream as usize];
                from[stream as usize].map_or(end, |from| from.min(end))
            });
            let runs: Vec<Run> = index.order.runs(at, ends).take(MAX_PIECES).collect();
            (at, ends, index.closed, runs)
        };
        let windows = [self.window(Stream::Stdout, at[0], limit)?, self.window(Stream::Stderr, at[1], limit)?];
        let (mut bytes, mut pieces) = (Vec::new(), Vec::<LogPiece>::new());
        for Run { stream, from, until: wanted, written_at } in runs {
            let window = &windows[stream as usize];
            let until = wanted.min(window.until);
            if from < until {
                if let Ok(content) = &window.content {
                    bytes.extend_from_slice(&content[(from - window.from) as usize..(until - window.from) as usize]);
                }
                let missing = window.content.as_ref().err().cloned();
                match pieces.last_mut() {
                    // A gap is one piece, although it was written at several times.
                    Some(last) if missing.is_some() && (last.stream, &last.missing) == (stream, &missing) => {
                        last.size += until - from;
                    }
                    _ => pieces.push(LogPiece { stream, offset: from, size: until - from, missing, written_at }),
                }
                at[stream as usize] = until;
            }
            if until < wanted || bytes.len() >= limit {
                break;
            }
        }
        let offset = from.into_iter().flatten().next().unwrap_or_default();
        Ok(LogChunk { offset, bytes, end: closed && at == ends, pieces: Some(pieces) })
    }

    /// Reads the next bytes of an output up to the end of their segment, or returns the next gap.
    fn window(&self, stream: Stream, from: u64, limit: usize) -> io::Result<Window> {
        let (segment, until) = {
            let index = self.index();
            let output = &index.outputs[stream as usize];
            let end = output.end.min(from.saturating_add(limit as u64));
            let in_memory = output.in_memory();
            if from >= in_memory {
                let content = output.newest[(from - in_memory) as usize..(end - in_memory) as usize].to_vec();
                return Ok(Window { from, until: end, content: Ok(content) });
            }
            match output.segments.iter().find(|segment| segment.end() > from) {
                Some(segment) if segment.start <= from => (*segment, end.min(segment.end())),
                next => {
                    let until = next.map_or(in_memory, |next| next.start.min(in_memory));
                    return Ok(Window {
                        from,
                        until,
                        content: Err(self.reason_for_gap(&index, from < output.dropped)),
                    });
                }
            }
        };
        let mut content = vec![0; (until - from) as usize];
        let file = File::open(segment_path(&self.dir, stream, segment.start))?;
        file.read_exact_at(&mut content, from - segment.start)?;
        Ok(Window { from, until, content: Ok(content) })
    }

    fn reason_for_gap(&self, index: &Index, was_dropped: bool) -> String {
        if was_dropped {
            let limit = Memory { bytes: self.limit_bytes };
            return format!("a node keeps only the newest {limit} of each output (--log-limit)");
        }
        let error = index.disk_error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
        format!("the node could not write them to its disk{error}")
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        lock(&self.index)
    }
}

impl Index {
    fn push(&mut self, stream: Stream, bytes: &[u8]) {
        self.order.note(stream, self.lengths(), clock::wall());
        self.outputs[stream as usize].push(bytes);
    }

    fn lengths(&self) -> Lengths {
        self.outputs.each_ref().map(|output| output.end)
    }

    /// Whether all bytes after these offsets are in memory.
    fn has_in_memory(&self, from: [Option<u64>; 2]) -> bool {
        self.outputs.iter().zip(from).all(|(output, from)| from.is_none_or(|from| from >= output.in_memory()))
    }
}

impl Output {
    /// Adds the newest bytes. The caller has already tried to write them to a file, if the log uses files.
    fn push(&mut self, bytes: &[u8]) {
        self.end += bytes.len() as u64;
        let newest = &bytes[bytes.len().saturating_sub(MEMORY_BYTES)..];
        // Old bytes are removed only when twice the necessary number is there, so that bytes are seldom moved.
        if newest.len() == MEMORY_BYTES {
            self.newest.clear();
        } else if self.newest.len() + newest.len() > 2 * MEMORY_BYTES {
            self.newest.drain(..self.newest.len() + newest.len() - MEMORY_BYTES);
        }
        self.newest.extend_from_slice(newest);
        let lost = self.in_memory().saturating_sub(self.saved);
        self.lost += lost;
        self.saved += lost;
    }

    /// Offset of the first byte in memory.
    fn in_memory(&self) -> u64 {
        self.end - self.newest.len() as u64
    }

    fn tail(&self) -> &[u8] {
        &self.newest[self.newest.len().saturating_sub(MEMORY_BYTES)..]
    }

    /// Number of bytes that are neither in a file nor in the log tail. Valid when nothing more is written.
    fn lost_bytes(&self) -> u64 {
        self.lost + (self.end - self.tail().len() as u64).saturating_sub(self.saved)
    }

    /// The bytes that are only in memory.
    fn unsaved(&self) -> &[u8] {
        &self.newest[self.saved.saturating_sub(self.in_memory()) as usize..]
    }

    /// Records that `written` bytes were added to the newest segment.
    fn grow_segment(&mut self, written: u64) {
        self.saved += written;
        if let Some(last) = self.segments.back_mut() {
            last.len += written;
        }
    }

    /// Removes the oldest segments from the index while the others have `keep_bytes` or more. Returns the removed ones.
    fn drop_oldest(&mut self, keep_bytes: u64) -> Vec<Segment> {
        let mut kept: u64 = self.segments.iter().map(|segment| segment.len).sum();
        let mut dropped = Vec::new();
        while let Some(oldest) = self.segments.pop_front_if(|oldest| kept - oldest.len >= keep_bytes) {
            kept -= oldest.len;
            self.dropped = oldest.end();
            dropped.push(oldest);
        }
        dropped
    }
}

fn nearly_full() -> io::Error {
    io::Error::new(ErrorKind::StorageFull, "the disk is nearly full")
}

/// Whether the disk would have less than `times` the reserved space free after `more` bytes.
fn is_nearly_full(file: &File, more: usize, times: u64) -> io::Result<bool> {
    let disk = rustix::fs::fstatvfs(file)?;
    let reserved = (disk.f_blocks.saturating_mul(disk.f_frsize) / 20).min(MAX_RESERVED_BYTES) * times;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize) < reserved.saturating_add(more as u64))
}

fn stream_name(stream: Stream) -> &'static str {
    match stream {
        Stream::Stdout => "stdout",
        Stream::Stderr => "stderr",
    }
}

fn segment_path(dir: &Path, stream: Stream, start: u64) -> PathBuf {
    dir.join(format!("{}.{start}", stream_name(stream)))
}

fn order_path(dir: &Path) -> PathBuf {
    dir.join(ORDER_FILE)
}

/// Whether a log can have a file with this name.
pub(super) fn is_log_file(name: &str) -> bool {
    let is_segment =
        |(stream, start): (&str, &str)| Stream::BOTH.map(stream_name).contains(&stream) && start.parse::<u64>().is_ok();
    name == ORDER_FILE || name.split_once('.').is_some_and(is_segment)
}

fn segments_on_disk(dir: &Path, stream: Stream) -> io::Result<VecDeque<Segment>> {
    let mut segments = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let start = name.to_str().and_then(|name| name.strip_prefix(stream_name(stream))?.strip_prefix('.'));
        let Some(start) = start.and_then(|digits| digits.parse().ok()) else { continue };
        let len = entry.metadata()?.len();
        if len > 0 && u64::checked_add(start, len).is_some() {
            segments.push(Segment { start, len });
        }
    }
    segments.sort_by_key(|segment| segment.start);
    Ok(segments.into())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

#[cfg(test)]
mod tests {
    use super::*;
    use flockwork_model::id::{Actor, Dot, Generation, NodeId, ObjectId};
    use flockwork_model::wire::Stream::{Stderr, Stdout};

    const FULL: u64 = MAX_TAIL_BYTES;

    fn request(stream: Stream, offset: u64) -> LogRequest {
        let claim = Dot { actor: Actor { node: NodeId(1), generation: Generation(1) }, counter: 1 };
        let (limit, wait_ms, in_pieces, other_offset) = (1_000, 0, true, None);
        LogRequest { job: ObjectId(1), claim, stream, offset, limit, wait_ms, in_pieces, other_offset }
    }

    /// Reads the whole log as a client does. Returns joined pieces, and the sizes of gaps.
    async fn read_all(log: &Arc<AttemptLog>) -> Vec<(Stream, Result<Vec<u8>, u64>)> {
        let (mut at, mut all) = ([0; 2], Vec::<(Stream, Result<Vec<u8>, u64>)>::new());
        loop {
            let request = LogRequest { other_offset: Some(at[1]), ..request(Stdout, at[0]) };
            let chunk = log.read(&request, Instant::now()).await.unwrap();
            let mut bytes = chunk.bytes.as_slice();
            for piece in chunk.pieces.unwrap() {
                assert_eq!(piece.offset, at[piece.stream as usize]);
                at[piece.stream as usize] += piece.size;
                if piece.missing.is_some() {
                    all.push((piece.stream, Err(piece.size)));
                    continue;
                }
                let (own, rest) = bytes.split_at(piece.size as usize);
                bytes = rest;
                match all.last_mut() {
                    Some((stream, Ok(joined))) if *stream == piece.stream => joined.extend_from_slice(own),
                    _ => all.push((piece.stream, Ok(own.to_vec()))),
                }
            }
            assert!(bytes.is_empty());
            if chunk.end {
                return all;
            }
        }
    }

    fn log_in(dir: &Path, limit_bytes: u64) -> Arc<AttemptLog> {
        Arc::new(AttemptLog::new(dir.join("job/attempt"), limit_bytes))
    }

    fn text(byte: u8, size: u64) -> Vec<u8> {
        vec![byte; size as usize]
    }

    #[tokio::test]
    async fn short_log_creates_no_file_and_is_read_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let log = log_in(dir.path(), 1 << 20);
        for (stream, line) in [(Stdout, "one\n"), (Stderr, "two\n"), (Stdout, "three\n"), (Stdout, "four\n")] {
            log.append(stream, line.as_bytes()).unwrap();
        }
        log.close();
        log.append(Stdout, b"late").unwrap();
        let expected =
            [(Stdout, Ok(b"one\n".to_vec())), (Stderr, Ok(b"two\n".to_vec())), (Stdout, Ok(b"three\nfour\n".to_vec()))];
        assert_eq!(read_all(&log).await, expected);
        assert_eq!(log.tails().stderr, Some((0, Blob::new("two\n"))));
        assert!(!log.has_files() && log.tails().order.is_some());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn long_log_is_written_to_files_with_its_order() {
        let dir = tempfile::tempdir().unwrap();
        let log = log_in(dir.path(), 1 << 20);
        let mut expected = Vec::new();
        for (stream, byte, size) in [(Stderr, b'a', 10), (Stdout, b'b', 20_000), (Stderr, b'c', 5), (Stdout, b'd', 9)] {
            log.append(stream, &text(byte, size)).unwrap();
            expected.push((stream, Ok(text(byte, size))));
        }
        log.close();
        log.complete_files();
        assert_eq!(read_all(&log).await, expected);
        let (offset, tail) = log.tails().stdout.unwrap();
        assert_eq!((offset, tail.size()), (20_009 - FULL, FULL));
        log.remove_if_short().unwrap();
        let found = AttemptLog::open_ended(log.dir.clone(), 1 << 20).unwrap();
        assert_eq!(read_all(&Arc::new(found)).await, expected);

        // Logs of version 0.1.0 have no order: standard error comes last.
        fs::remove_file(order_path(&log.dir)).unwrap();
        let found = Arc::new(AttemptLog::open_ended(log.dir.clone(), 1 << 20).unwrap());
        let streams: Vec<_> = read_all(&found).await.into_iter().map(|(stream, _)| stream).collect();
        assert_eq!(streams, [Stdout, Stderr]);
    }

    #[tokio::test]
    async fn files_of_a_short_log_are_removed_with_their_directories() {
        let dir = tempfile::tempdir().unwrap();
        let log = log_in(dir.path(), 1 << 20);
        log.append(Stdout, b"one").unwrap();
        log.write_to_files();
        log.append(Stdout, b"two").unwrap();
        log.close();
        let found = Arc::new(AttemptLog::open_ended(log.dir.clone(), 1 << 20).unwrap());
        assert_eq!(read_all(&found).await, [(Stdout, Ok(b"onetwo".to_vec()))]);
        log.remove_if_short().unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn oldest_bytes_are_deleted_and_shown_as_a_gap() {
        let dir = tempfile::tempdir().unwrap();
        let log = log_in(dir.path(), 100_000);
        let written: Vec<u8> = (0..=255).cycle().take(1_030_000).collect();
        for part in written.chunks(33_000) {
            log.append(Stdout, part).unwrap();
        }
        log.close();
        let found = Arc::new(AttemptLog::open_ended(log.dir.clone(), 100_000).unwrap());
        for log in [&log, &found] {
            let all = read_all(log).await;
            let [(Stdout, Err(gap)), (Stdout, Ok(kept))] = all.as_slice() else { panic!("{}", all.len()) };
            assert!((100_000..=106_250).contains(&kept.len()), "{}", kept.len());
            assert!(*kept == written[*gap as usize..]);
            // A request without pieces gets the first bytes that exist.
            let old = LogRequest { in_pieces: false, ..request(Stdout, 0) };
            let chunk = log.read(&old, Instant::now()).await.unwrap();
            assert_eq!((chunk.offset, chunk.bytes.len(), chunk.end, chunk.pieces), (*gap, 1_000, false, None));
        }
        let gap = log.read(&request(Stdout, 0), Instant::now()).await.unwrap().pieces.unwrap().remove(0);
        assert!(gap.missing.unwrap().contains("--log-limit"));
    }

    #[tokio::test]
    async fn one_byte_past_the_limit_deletes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let log = log_in(dir.path(), 100_000);
        log.append(Stdout, &[7; 100_001]).unwrap();
        log.close();
        assert!(read_all(&log).await == [(Stdout, Ok(vec![7; 100_001]))]);
    }

    #[tokio::test]
    async fn bytes_wait_in_memory_while_the_disk_is_not_writable() {
        let dir = tempfile::tempdir().unwrap();
        let in_the_way = dir.path().join("job");
        fs::write(&in_the_way, "").unwrap();
        let log = log_in(dir.path(), 1 << 20);
        assert!(log.append(Stdout, &text(b'a', 20_000)).is_err());
        assert!(log.append(Stdout, &text(b'b', 6_000)).is_err());
        assert!(log.loss().unwrap().starts_with("9616 bytes"), "{:?}", log.loss());
        fs::remove_file(in_the_way).unwrap();
        log.append(Stdout, &text(b'c', 20_000)).unwrap();
        log.close();
        let found = Arc::new(AttemptLog::open_ended(log.dir.clone(), 1 << 20).unwrap());
        let kept = [text(b'a', 16_384), text(b'b', 6_000), text(b'c', 20_000)].concat();
        assert_eq!(read_all(&log).await, [(Stdout, Err(3_616)), (Stdout, Ok(kept.clone()))]);
        assert_eq!(read_all(&found).await, [(Stdout, Err(3_616)), (Stdout, Ok(kept))]);
        assert!(log.loss().unwrap().contains("Not a directory"));
    }

    #[tokio::test]
    async fn waiting_reader_is_woken_by_new_output() {
        let dir = tempfile::tempdir().unwrap();
        let log = log_in(dir.path(), 100);
        let a_minute = Instant::now() + std::time::Duration::from_secs(60);
        let old = |offset| LogRequest { in_pieces: false, ..request(Stdout, offset) };
        let (first, second) = (old(0), old(2));
        let writing = async { log.write(Stdout, b"hi".to_vec()).await.0.unwrap() };
        let (chunk, ()) = tokio::join!(log.read(&first, a_minute), writing);
        assert_eq!(chunk, Ok(LogChunk { offset: 0, bytes: b"hi".to_vec(), end: false, pieces: None }));
        let (chunk, ()) = tokio::join!(log.read(&second, a_minute), async { log.close() });
        assert_eq!(chunk, Ok(LogChunk { offset: 2, bytes: Vec::new(), end: true, pieces: None }));
    }
}
