//! Records when an attempt wrote to its two outputs, so that readers can interleave them and show times.
//!
//! A node stores standard output and standard error separately. The order is a list of *marks*. A mark has the lengths
//! of both outputs at one time. Between two marks lies one piece of standard output, followed by one of standard error.
//! So there is a mark whenever the attempt switches back from standard error to standard output.
//!
//! - A list with fewer marks is still valid, only less exact. So an order can be shortened to any size.
//! - An empty list means that all of standard output came first, then all of standard error, at an unknown time.
//! - Reading can begin at any position of the two outputs.

use std::time::Duration;

use crate::stream::Stream;
use crate::time::Timestamp;

/// The maximum number of marks in an order: 384 KiB in memory. Beyond it, neighbouring pieces are joined.
const MAX_MARKS: usize = 1 << 14;

/// The time after which a write gets a mark of its own.
const MARK_INTERVAL: Duration = Duration::from_millis(10);

/// The lengths of standard output and of standard error, in bytes.
pub type Lengths = [u64; 2];

/// When an attempt wrote to its two outputs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OutputOrder {
    /// Neither length ever decreases from one mark to the next.
    marks: Vec<Mark>,
    last_written: Option<Stream>,
    /// How often every second mark was removed. Then only one of `2^thinned` new marks is kept, so that the marks stay
    /// evenly spread.
    thinned: u32,
    /// How many marks were left out since the last one.
    left_out: u32,
}

/// The lengths of both outputs at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Mark {
    lengths: Lengths,
    at: Timestamp,
}

/// Consecutive bytes of one output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Run {
    /// The output to which the bytes belong.
    pub stream: Stream,
    /// The offset of its first byte.
    pub from: u64,
    /// The offset after its last byte.
    pub until: u64,
    /// When the node read the first of these bytes from the attempt, or shortly before. `None` if it is not known.
    pub written_at: Option<Timestamp>,
}

impl OutputOrder {
    /// Records that the attempt writes to `stream` now. `written` has the lengths of both outputs before this write.
    pub fn note(&mut self, stream: Stream, written: Lengths, now: Timestamp) {
        let last = self.last_written.replace(stream);
        let is_return = (last, stream) == (Some(Stream::Stderr), Stream::Stdout);
        if !is_return && self.marks.last().is_some_and(|last| now.since(last.at) < MARK_INTERVAL) {
            return;
        }
        self.left_out += 1;
        if self.left_out >> self.thinned == 0 {
            return;
        }
        self.left_out = 0;
        if self.marks.len() == MAX_MARKS {
            self.thin_out();
            self.thinned += 1;
        }
        self.marks.push(Mark { lengths: written, at: now });
    }

    /// Whether readers need no order: all output was written within `limit` before `end`, and standard error entirely
    /// after standard output. `written` has the lengths of both outputs.
    pub fn is_trivial(&self, written: Lengths, end: Timestamp, limit: Duration) -> bool {
        self.marks.first().is_none_or(|first| end.since(first.at) < limit)
            && self.marks.iter().all(|mark| mark.lengths[1] == 0 || mark.lengths[0] == written[0])
    }

    /// The pieces between two positions, in the order of writing.
    pub fn runs(&self, from: Lengths, to: Lengths) -> impl Iterator<Item = Run> + '_ {
        let mut at = from;
        // Each mark ends the pieces that began at the mark before it.
        let steps = (self.first_after(from)..=self.marks.len()).flat_map(move |end| {
            let next = self.marks.get(end).map_or(to, |mark| mark.lengths);
            let written_at = end.checked_sub(1).map(|begin| self.marks[begin].at);
            Stream::BOTH.map(|stream| (stream, next[stream as usize], written_at))
        });
        steps.filter_map(move |(stream, next, written_at)| {
            let from = at[stream as usize];
            let until = next.min(to[stream as usize]);
            at[stream as usize] = from.max(until);
            (from < until).then_some(Run { stream, from, until, written_at })
        })
    }

    /// Encodes the order of the bytes after the position `from`, in at most `max_bytes`. The result is empty if there
    /// is no mark.
    ///
    /// Each mark is encoded as the growth of both lengths and of the time in milliseconds since the previous mark, in
    /// LEB128 numbers.
    pub fn encode(&self, from: Lengths, max_bytes: usize) -> Vec<u8> {
        let begin = self.first_after(from).saturating_sub(1);
        let mut order = Self { marks: self.marks[begin..].to_vec(), ..Self::default() };
        loop {
            let (mut bytes, mut before) = (Vec::new(), [0; 3]);
            for Mark { lengths: [stdout, stderr], at } in &order.marks {
                let next = [*stdout, *stderr, at.unix_ms().max(before[2])];
                for (number, before) in next.iter().zip(before) {
                    write_number(&mut bytes, number - before);
                }
                before = next;
            }
            if bytes.len() <= max_bytes {
                return bytes;
            }
            if order.marks.len() == 1 {
                return Vec::new();
            }
            order.thin_out();
        }
    }

    /// Reads the result of [`encode`](Self::encode). Any bytes give a valid order, though not always a useful one.
    pub fn decode(mut bytes: &[u8]) -> Self {
        let (mut marks, mut last) = (Vec::new(), [0_u64; 3]);
        let mut read = || Some([read_number(&mut bytes)?, read_number(&mut bytes)?, read_number(&mut bytes)?]);
        while let Some(growth) = read() {
            last = [0, 1, 2].map(|at| last[at].saturating_add(growth[at]));
            let [stdout, stderr, at] = last;
            marks.push(Mark { lengths: [stdout, stderr], at: Timestamp(at) });
        }
        Self { marks, ..Self::default() }
    }

    fn first_after(&self, from: Lengths) -> usize {
        self.marks.partition_point(|mark| mark.lengths[0] <= from[0] && mark.lengths[1] <= from[1])
    }

    /// Removes every second mark. The first one stays, because it has the time of the first byte.
    fn thin_out(&mut self) {
        let mut count = 0_usize;
        self.marks.retain(|_| {
            count += 1;
            !count.is_multiple_of(2)
        });
    }
}

fn write_number(bytes: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

fn read_number(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates an attempt that writes these pieces, one each second. Returns the order, the final lengths, and the
    /// pieces.
    fn written(pieces: &[(Stream, u64)]) -> (OutputOrder, Lengths, Vec<Run>) {
        let (mut order, mut lengths, mut runs) = (OutputOrder::default(), [0; 2], Vec::new());
        for (number, (stream, size)) in pieces.iter().enumerate() {
            let now = Timestamp::from_secs(1_800_000_000 + number as u64);
            order.note(*stream, lengths, now);
            let from = lengths[*stream as usize];
            lengths[*stream as usize] += size;
            runs.push(Run { stream: *stream, from, until: from + size, written_at: Some(now) });
        }
        (order, lengths, runs)
    }

    #[test]
    fn pieces_are_returned_in_the_order_of_writing_with_their_times() {
        use Stream::{Stderr, Stdout};
        for pieces in [
            &[(Stdout, 2), (Stderr, 3), (Stdout, 200), (Stdout, 5), (Stderr, 1), (Stdout, 70_000)][..],
            &[(Stderr, 5), (Stdout, 1), (Stderr, 5)],
            &[(Stderr, 5)],
            &[],
        ] {
            let (order, lengths, expected) = written(pieces);
            assert_eq!(order.runs([0, 0], lengths).collect::<Vec<_>>(), expected);
            let decoded = OutputOrder::decode(&order.encode([0, 0], 100));
            assert_eq!(decoded.runs([0, 0], lengths).collect::<Vec<_>>(), expected);
        }
        let (order, lengths, all) = written(&[(Stdout, 2), (Stderr, 3), (Stdout, 4), (Stderr, 1)]);
        let rest = [Run { from: 3, ..all[2] }, all[3]];
        assert_eq!(order.runs([3, 3], lengths).collect::<Vec<_>>(), rest);
        let decoded = OutputOrder::decode(&order.encode([3, 3], 100));
        assert_eq!(decoded.runs([3, 3], lengths).collect::<Vec<_>>(), rest);
        assert_eq!(order.runs([0, 0], [2, 1]).collect::<Vec<_>>(), [all[0], Run { until: 1, ..all[1] }]);
    }

    #[test]
    fn output_of_one_moment_needs_no_order() {
        use Stream::{Stderr, Stdout};
        let limit = Duration::from_secs(1);
        let is_trivial = |streams: &[Stream], end| {
            let mut order = OutputOrder::default();
            let mut lengths = [0; 2];
            for stream in streams {
                order.note(*stream, lengths, Timestamp::from_secs(7));
                lengths[*stream as usize] += 1;
            }
            order.is_trivial(lengths, end, limit)
        };
        assert!(is_trivial(&[Stdout, Stderr], Timestamp(7_900)));
        assert!(!is_trivial(&[Stdout, Stderr], Timestamp(8_000)), "the end does not say when it was written");
        assert!(!is_trivial(&[Stderr, Stdout], Timestamp(7_900)), "standard error came first");
    }

    #[test]
    fn shortened_order_loses_no_bytes() {
        let lines: Vec<_> = (0..300_000).map(|n| (Stream::BOTH[n % 2], 3)).collect();
        let (order, lengths, _) = written(&lines);
        assert!(order.marks.len() <= MAX_MARKS);
        for order in [&order, &OutputOrder::decode(&order.encode([0, 0], 1_000))] {
            let mut at = [0; 2];
            for run in order.runs([0, 0], lengths) {
                assert_eq!(run.from, at[run.stream as usize]);
                at[run.stream as usize] = run.until;
                // Bytes that were written at about the same time stay close together.
                assert!(at[0].abs_diff(at[1]) < 20_000, "{at:?}");
            }
            assert_eq!(at, lengths);
        }
        assert!(order.encode([0, 0], 1).is_empty());
    }

    #[test]
    fn decoding_accepts_any_bytes() {
        for bytes in
            [&[0x80][..], &[0xff; 64], &[1], &[5, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1, 9, 9, 9]]
        {
            let order = OutputOrder::decode(bytes);
            assert!(order.runs([0, 0], [10, 10]).map(|run| run.until - run.from).sum::<u64>() == 20);
        }
    }
}
