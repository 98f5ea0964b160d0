//! Splits standard input into the blocks of `--pipe`, at the same places as GNU parallel.

use std::collections::VecDeque;
use std::io::{self, BufRead, Read};

use flockwork_client::output::error::Failure;

use super::input::TaskInput;
use super::options::ParallelArgs;

/// The default of `--block`.
const DEFAULT_BLOCK_BYTES: usize = 1 << 20;

/// A block is in memory while it is sent, so a longer one is refused.
const MAX_BLOCK_BYTES: usize = 1 << 30;

/// Reads the blocks.
#[derive(Debug)]
pub(super) struct Blocks<R> {
    /// `None` after the end of the input.
    reader: Option<R>,
    /// The number of bytes that are read at once. It grows if they contain no complete block.
    size: usize,
    /// The end of a record and the beginning of the next.
    boundary: Vec<u8>,
    /// The length of the first of these two parts.
    end_bytes: usize,
    cut: Cut,
    /// The line with which each block begins.
    header: Vec<u8>,
    /// Bytes that belong to no block yet.
    rest: Vec<u8>,
    complete: VecDeque<Vec<u8>>,
}

/// The boundaries at which blocks end.
#[derive(Debug, Clone, Copy)]
enum Cut {
    /// The last one in the bytes that were read.
    Last,
    /// The last one whose count is a multiple of this number (`-L`).
    LastMultiple(usize),
    /// Each one whose count is a multiple of this number (`-N`).
    EachMultiple(usize),
}

impl<R: BufRead> Blocks<R> {
    pub(super) fn new(mut reader: R, args: &ParallelArgs) -> Result<Self, Failure> {
        let input = &args.input;
        let cut = match (args.command.records(), args.command.lines) {
            (Some(records), lines) => Cut::EachMultiple(records.saturating_mul(lines.unwrap_or(1))),
            (None, Some(lines)) => Cut::LastMultiple(lines),
            (None, None) => Cut::Last,
        };
        let (end, start) = match (cut, input.recend.as_deref(), input.recstart.as_deref()) {
            (Cut::LastMultiple(_), ..) | (_, None, None) => ("\n", ""),
            (_, end, start) => (end.unwrap_or_default(), start.unwrap_or_default()),
        };
        let size = input.block.unwrap_or(DEFAULT_BLOCK_BYTES);
        if size > MAX_BLOCK_BYTES {
            return Err(Failure::usage("--block must be at most 1G"));
        }
        if input.skip_first_line {
            reader.skip_until(b'\n').map_err(unreadable)?;
        }
        let mut header = Vec::new();
        if input.header.is_some() {
            reader.by_ref().take(MAX_BLOCK_BYTES as u64).read_until(b'\n', &mut header).map_err(unreadable)?;
        }
        let (boundary, end_bytes) = ([end, start].concat().into_bytes(), end.len());
        Ok(Self { reader: Some(reader), size, boundary, end_bytes, cut, header, rest: Vec::new(), complete: [].into() })
    }

    /// Reads up to the next multiple of the size, and takes the complete blocks.
    fn read(&mut self, mut reader: R) -> Result<(), Failure> {
        let wanted = self.size - self.rest.len() % self.size;
        if self.rest.len() >= MAX_BLOCK_BYTES || self.rest.try_reserve(wanted).is_err() {
            return Err(Failure::usage("--pipe: a block has more than 1GiB, or does not fit into memory"));
        }
        let has_ended = reader.by_ref().take(wanted as u64).read_to_end(&mut self.rest).map_err(unreadable)? < wanted;
        let mut ends: Vec<usize> = match self.cut {
            Cut::Last if has_ended => Vec::new(),
            Cut::Last => self.boundaries().next_back().into_iter().collect(),
            Cut::LastMultiple(count) => self.boundaries().skip(count - 1).step_by(count).last().into_iter().collect(),
            Cut::EachMultiple(count) => self.ends_after_each(count),
        };
        if has_ended {
            ends.push(self.rest.len());
        } else {
            self.reader = Some(reader);
        }
        let mut begin = 0;
        for end in ends {
            self.complete.extend((end > begin).then(|| [&self.header, &self.rest[begin..end]].concat()));
            begin = end;
        }
        self.rest.drain(..begin);
        if begin == 0 {
            self.size = (self.size as f64 * 1.3 + 1.0).ceil() as usize;
        }
        Ok(())
    }

    /// Returns the ends of blocks with `count` records. A boundary at the very beginning of a block does not count.
    fn ends_after_each(&self, count: usize) -> Vec<usize> {
        let (mut ends, mut records) = (Vec::new(), 0);
        for end in self.boundaries() {
            records += usize::from(end - self.end_bytes > ends.last().copied().unwrap_or_default());
            if records == count {
                ends.push(end);
                records = 0;
            }
        }
        ends
    }

    /// Returns the offsets at which a record ends and another begins.
    fn boundaries(&self) -> impl DoubleEndedIterator<Item = usize> {
        let matches = (0..=self.rest.len()).filter(|at| self.rest[*at..].starts_with(&self.boundary));
        matches.map(|at| at + self.end_bytes).filter(|at| *at > 0)
    }
}

impl<R: BufRead> Iterator for Blocks<R> {
    type Item = Result<TaskInput, Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.complete.is_empty() {
            let reader = self.reader.take()?;
            if let Err(failure) = self.read(reader) {
                return Some(Err(failure));
            }
        }
        // `{}` is an empty value.
        Some(Ok(TaskInput {
            records: vec![vec![String::new()]],
            block: self.complete.pop_front(),
            ..TaskInput::default()
        }))
    }
}

fn unreadable(error: io::Error) -> Failure {
    Failure::usage(format!("cannot read standard input: {error}"))
}

#[cfg(test)]
mod tests {
    use super::super::tests::args;
    use super::*;

    fn blocks(options: &[&str], text: &str) -> Vec<String> {
        let blocks = Blocks::new(text.as_bytes(), &args(options)).unwrap();
        blocks.map(|input| String::from_utf8(input.unwrap().block.unwrap()).unwrap()).collect()
    }

    #[test]
    fn blocks_end_with_records() {
        assert_eq!(blocks(&["--block", "5"], "a\nb\nc\nd"), ["a\nb\n", "c\nd"]);
        assert_eq!(blocks(&["-N2", "--header", ":"], "h\na\nb\nc\n"), ["h\na\nb\n", "h\nc\n"]);
        assert_eq!(blocks(&["-N1", "--recstart", ">"], ">a\n>b"), [">a\n", ">b"]);
        assert_eq!(blocks(&[], ""), [""; 0]);
    }
}
