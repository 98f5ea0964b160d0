//! `OneRun` gives a file or a pipe the standard output of one whole attempt, although a job may have several.
//!
//! If an attempt starts from the beginning after another one has printed something:
//!
//! - A file is cut back to where the output began, if it has grown by exactly these bytes.
//! - Otherwise the new attempt must repeat the printed bytes, which are then skipped. If it does not, the output is *mixed*.
//!
//! A failed attempt seldom prints the same as the next one. So `run` holds the output for a pipe back while a retry may follow.

use std::io;

use flockwork_model::spec::Spec;
use flockwork_model::wire::Stream;
use rustix::fs::{FileType, SeekFrom, fstat, ftruncate, seek};

use super::printing::write_now;

/// More output is not held back, because it is in memory, and a job such as `yes` never ends.
const MAX_HELD_BYTES: usize = 64 << 20;

/// The treatment of the output of an attempt that fails and is retried.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum FailedOutput {
    /// The same as of a lost attempt.
    #[default]
    Replaced,
    /// A pipe does not get it.
    HeldBack,
    /// It stays, as with GNU parallel.
    Kept,
}

impl FailedOutput {
    /// The choice of `run`. The attempts of a service or of a job with a checkpoint continue each other.
    pub(crate) fn of_run(spec: &Spec) -> Self {
        let starts_anew = !spec.is_service() && spec.checkpoint.is_none();
        if spec.retries > 0 && starts_anew { Self::HeldBack } else { Self::Replaced }
    }
}

/// The length and the hash of some output.
#[derive(Debug, Default)]
struct Digest {
    length: u64,
    hash: blake3::Hasher,
}

impl Digest {
    fn add(&mut self, bytes: &[u8]) {
        self.length += bytes.len() as u64;
        self.hash.update(bytes);
    }
}

#[derive(Debug, Default)]
pub(super) struct OneRun {
    /// The attempt whose output is being written. 0 before the first one.
    pub(super) attempt: u32,
    pub(super) failed_output: FailedOutput,
    is_file: bool,
    /// The size of the file before the first write.
    begin: u64,
    printed: Digest,
    /// The output of the attempt, while it is shorter than what its predecessors have printed.
    repeated: Option<Digest>,
    /// The output of the attempt, while a retry may follow.
    held: Option<Vec<u8>>,
    is_mixed: bool,
}

impl OneRun {
    /// Returns `None` for a terminal, and if both streams have one target. Their readers see where an attempt begins.
    pub(super) fn of_stdout(failed_output: FailedOutput) -> Option<Box<Self>> {
        let target = fstat(io::stdout()).ok()?;
        let kind = FileType::from_raw_mode(target.st_mode);
        let is_shared = fstat(io::stderr()).is_ok_and(|it| (it.st_dev, it.st_ino) == (target.st_dev, target.st_ino));
        if is_shared || !matches!(kind, FileType::RegularFile | FileType::Fifo | FileType::Socket) {
            return None;
        }
        Some(Box::new(Self { failed_output, is_file: kind == FileType::RegularFile, ..Self::default() }))
    }

    /// Begins the output of an attempt that has started from the beginning. `is_last` says that no retry is left.
    pub(super) fn restart(&mut self, attempt: u32, is_last: bool) -> io::Result<()> {
        self.attempt = attempt;
        if self.printed.length > 0 && self.cut_back()? {
            self.printed = Digest::default();
            self.is_mixed = false;
        }
        self.repeated = (self.printed.length > 0).then(Digest::default);
        self.held = (self.failed_output == FailedOutput::HeldBack && !self.is_file && !is_last).then(Vec::new);
        Ok(())
    }

    pub(super) fn holds_back(&self) -> bool {
        self.held.is_some()
    }

    /// Returns whether the printed bytes were removed.
    fn cut_back(&self) -> io::Result<bool> {
        // The tasks of `parallel` write from several threads.
        let out = io::stdout().lock();
        let has_only_own_bytes = self.is_file && size_of_stdout()? == self.begin + self.printed.length;
        if !has_only_own_bytes || ftruncate(&out, self.begin).is_err() {
            return Ok(false);
        }
        seek(&out, SeekFrom::Start(self.begin))?;
        Ok(true)
    }

    /// Blocks while the reader of a pipe is slow.
    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if let Some(held) = self.held.as_mut().filter(|held| held.len() < MAX_HELD_BYTES) {
            held.extend_from_slice(bytes);
            return Ok(());
        }
        self.release()?;
        let new = self.skip_repeated(bytes);
        if self.is_file && self.printed.length == 0 {
            self.begin = size_of_stdout()?;
        }
        self.printed.add(new);
        write_now(Stream::Stdout, new)
    }

    fn release(&mut self) -> io::Result<()> {
        self.held.take().map_or(Ok(()), |held| self.write(&held))
    }

    fn skip_repeated<'a>(&mut self, bytes: &'a [u8]) -> &'a [u8] {
        let Some(repeated) = &mut self.repeated else { return bytes };
        let (old, new) = bytes.split_at((self.printed.length - repeated.length).min(bytes.len() as u64) as usize);
        repeated.add(old);
        if repeated.length == self.printed.length {
            self.is_mixed |= repeated.hash.finalize() != self.printed.hash.finalize();
            self.repeated = None;
        }
        new
    }

    /// Writes the output that was held back. Returns whether the output is mixed. Blocks.
    pub(super) fn finish(&mut self) -> io::Result<bool> {
        self.release()?;
        Ok(self.is_mixed || self.repeated.is_some())
    }
}

fn size_of_stdout() -> io::Result<u64> {
    Ok(fstat(io::stdout())?.st_size.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what a pipe that has got `1 2 ` gets of the next attempt, and whether the output is mixed.
    fn after_restart(pieces: &[&str]) -> (String, bool) {
        let mut run = OneRun::default();
        run.printed.add(b"1 2 ");
        run.restart(2, true).unwrap();
        let new = pieces.iter().flat_map(|piece| run.skip_repeated(piece.as_bytes())).copied().collect();
        (String::from_utf8(new).unwrap(), run.finish().unwrap())
    }

    #[test]
    fn next_attempt_must_repeat_what_a_pipe_has_got() {
        assert_eq!(after_restart(&["1", " 2 3", " 4"]), ("3 4".to_owned(), false));
        assert_eq!(after_restart(&["1 2 "]), (String::new(), false));
        assert!(after_restart(&["1 x 3"]).1 && after_restart(&["1 "]).1 && after_restart(&[]).1);
    }
}
