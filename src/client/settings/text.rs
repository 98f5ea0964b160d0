//! Reads the text files of users for all commands: lists, specs, flows, settings, secrets and scripts.
//!
//! - Text is UTF-8, or UTF-16 with a byte order mark. The mark is no part of the text.
//! - Lines may end as on Unix, on Windows or on the old Mac OS.
//! - A line or list that is too long is refused as soon as it passes its limit. The rest of the file is not read.

use std::io::{self, BufRead, BufReader, Read};

use encoding_rs::UTF_8;
use flockwork_model::resources::Memory;
use flockwork_model::spec::MAX_SPEC_BYTES;

use crate::output::error::Failure;

/// The size of the parts in which a file is read.
const PART_BYTES: u64 = 64 << 10;

/// The limits of any list, because commands keep it in memory.
pub const MAX_LIST_BYTES: usize = 1 << 30;
pub const MAX_LIST_LINES: usize = 10_000_000;

/// How much of a file is read.
#[derive(Debug, Clone, Copy)]
pub enum SizeLimit {
    /// A list of lines with at most this many bytes.
    Line(usize),
    /// A list of values with at most this many bytes, each ended by NUL.
    Value(usize),
    /// At most this many bytes in all.
    File(usize),
}

/// The limit for a list of inputs. Each line must fit into a spec.
pub const LIST: SizeLimit = SizeLimit::Line(MAX_SPEC_BYTES);

/// The limit for a file that describes one thing, such as a script or the settings.
pub const SMALL: SizeLimit = SizeLimit::File(MAX_SPEC_BYTES);

/// The content of a file.
#[derive(Debug)]
pub struct Content {
    name: String,
    bytes: Vec<u8>,
}

/// Reads a file, or standard input for `-`.
pub fn read(file: &str, limit: SizeLimit) -> Result<Content, Failure> {
    if file == "-" {
        return read_from(name_of(file), io::stdin().lock(), limit);
    }
    let opened = std::fs::File::open(file).map_err(|error| Failure::usage(format!("cannot read {file}: {error}")))?;
    read_from(file, opened, limit)
}

/// The name of a file in messages.
pub fn name_of(file: &str) -> &str {
    if file == "-" { "standard input" } else { file }
}

pub fn read_from(name: &str, mut source: impl Read, limit: SizeLimit) -> Result<Content, Failure> {
    let unreadable = |error: &dyn std::fmt::Display| Failure::usage(format!("cannot read {name}: {error}"));
    let (most, ends): (usize, &[u8]) = match limit {
        SizeLimit::Line(most) => (most, b"\r\n"),
        SizeLimit::Value(most) => (most, b"\0"),
        SizeLimit::File(most) => (most, b""),
    };
    let (mut bytes, mut line_start, mut lines) = (Vec::new(), 0, 0);
    loop {
        let known = bytes.len();
        bytes.try_reserve(PART_BYTES as usize).map_err(|_| unreadable(&"it does not fit into memory"))?;
        if source.by_ref().take(PART_BYTES).read_to_end(&mut bytes).map_err(|error| unreadable(&error))? == 0 {
            return Ok(Content { name: name.to_owned(), bytes });
        }
        if let Some(end) = bytes[known..].iter().rposition(|byte| ends.contains(byte)) {
            line_start = known + end + 1;
        }
        if let Some(end) = ends.last() {
            lines += bytes[known..].iter().filter(|byte| *byte == end).count();
            check_list_size(name, lines, bytes.len())?;
        }
        if bytes.len() - line_start > most {
            let most = Memory { bytes: most as u64 };
            return Err(Failure::usage(match limit {
                SizeLimit::Line(_) => {
                    format!("{name}, line {}: it has more than {most}", line_at(&bytes[..line_start]))
                }
                SizeLimit::Value(_) => format!("{name}: a value has more than {most}"),
                SizeLimit::File(_) => format!("{name}: it has more than {most}"),
            }));
        }
    }
}

fn check_list_size(name: &str, lines: usize, bytes: usize) -> Result<(), Failure> {
    if lines > MAX_LIST_LINES || bytes >= MAX_LIST_BYTES {
        let message = format!("{name}: a list may have {MAX_LIST_LINES} lines and {} GiB", MAX_LIST_BYTES >> 30);
        return Err(Failure::usage(message).with_hint("split it"));
    }
    Ok(())
}

/// Refuses a list above the limits, without keeping it in memory. `end` follows each value.
pub fn check_list(name: &str, source: impl Read, end: &[u8]) -> Result<(), Failure> {
    let Some(last) = end.last() else { return Ok(()) };
    let mut source = BufReader::new(source);
    let mut part = Vec::new();
    let mut lines = 0;
    let mut bytes = 0;
    loop {
        let read = source.by_ref().take(PART_BYTES).read_until(*last, &mut part);
        let count = read.map_err(|error| Failure::usage(format!("cannot read {name}: {error}")))?;
        if count == 0 {
            return Ok(());
        }
        bytes += count;
        check_list_size(name, lines + 1, bytes)?;
        if part.ends_with(end) {
            lines += 1;
            part.clear();
        } else {
            part.drain(..part.len().saturating_sub(end.len()));
        }
    }
}

impl Content {
    /// The text, with `\n` at the end of each line.
    pub fn text(self) -> Result<String, Failure> {
        let text = self.exact_text()?;
        if let Some((before, _)) = text.split_once('\0') {
            return Err(wrong_encoding(
                &self.name,
                before,
                "has a NUL character, as UTF-16 without a mark and UTF-32 have",
            ));
        }
        Ok(if text.contains('\n') { text.replace("\r\n", "\n") } else { text.replace('\r', "\n") })
    }

    /// The text with unchanged line ends, for values of which they can be a part.
    pub fn exact_text(&self) -> Result<String, Failure> {
        let (text, encoding, is_damaged) = UTF_8.decode(&self.bytes);
        if is_damaged {
            let before = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
            return Err(wrong_encoding(&self.name, before, &format!("is not {}", encoding.name())));
        }
        Ok(text.into_owned())
    }

    /// The bytes of a script. Its interpreter may read any encoding, and data may follow the commands. So line ends change
    /// only if the first line has that of Windows or of the old Mac OS.
    pub fn script(self) -> Vec<u8> {
        let text = self.exact_text();
        let bytes = match &text {
            Ok(text) => text.as_bytes(),
            Err(_) => self.bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&self.bytes),
        };
        if !bytes.contains(&b'\n') {
            return bytes.iter().map(|byte| if *byte == b'\r' { b'\n' } else { *byte }).collect();
        }
        let lines = || bytes.split_inclusive(|byte| *byte == b'\n');
        if !lines().next().is_some_and(|first| first.ends_with(b"\r\n")) {
            return bytes.to_vec();
        }
        let parts = lines().flat_map(|line| line.strip_suffix(b"\r\n").map_or([line, b""], |line| [line, b"\n"]));
        parts.flatten().copied().collect()
    }
}

/// The number of the line that continues after these bytes.
fn line_at(before: &[u8]) -> usize {
    1 + before.iter().filter(|byte| **byte == b'\n').count()
}

fn wrong_encoding(name: &str, before: &str, what: &str) -> Failure {
    Failure::usage(format!("{name}, line {}: it {what}", line_at(before.as_bytes())))
        .with_hint("save the file as UTF-8, or convert it: iconv -f WINDOWS-1252 -t UTF-8 FILE")
}

/// Shortens an error of the TOML parser to one line. The parser shows the source text on several lines.
pub fn one_line(text: &str) -> String {
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    match (lines.first(), lines.last()) {
        (Some(first), Some(last)) if lines.len() > 1 => format!("{}: {last}", first.trim_start_matches("TOML parse ")),
        _ => lines.concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(bytes: &[u8]) -> Result<String, String> {
        read_from("f", bytes, LIST).and_then(Content::text).map_err(|failure| failure.message)
    }

    #[test]
    fn marks_and_line_ends_change_nothing() {
        let units = || "\u{feff}a\r\nü😀\r\n".encode_utf16();
        let (little, big) =
            (units().flat_map(u16::to_le_bytes).collect(), units().flat_map(u16::to_be_bytes).collect());
        for saved in ["\u{feff}a\r\nü😀\r\n".into(), "a\rü😀\r".into(), little, big] as [Vec<u8>; 4] {
            assert_eq!(text(&saved).as_deref(), Ok("a\nü😀\n"), "{saved:?}");
        }
    }

    #[test]
    fn other_encodings_are_refused_with_their_line() {
        assert_eq!(text(b"a\nM\xfcller\n").unwrap_err(), "f, line 2: it is not UTF-8");
        assert_eq!(text(b"\xff\xfea\0\n\0b").unwrap_err(), "f, line 2: it is not UTF-16LE");
        assert!(text(b"a\0\n\0").unwrap_err().starts_with("f, line 1: it has a NUL"));
    }

    #[test]
    fn endless_line_is_refused_at_the_limit() {
        let endless = || (&b"short\n"[..]).chain(io::repeat(b'x'));
        assert_eq!(read_from("f", endless(), LIST).unwrap_err().message, "f, line 2: it has more than 1MiB");
        assert_eq!(read_from("f", endless(), SMALL).unwrap_err().message, "f: it has more than 1MiB");
        assert!(read_from("f", io::repeat(b'\n'), LIST).unwrap_err().message.contains("may have 10000000 lines"));
        assert!(text(&b"123456789\n".repeat(200_000)).is_ok());
    }

    #[test]
    fn script_keeps_its_data() {
        let script = |bytes: &[u8]| read_from("f", bytes, SMALL).unwrap().script();
        assert_eq!(script(b"\xef\xbb\xbf#!/bin/sh\r\necho \xfc\r\nend"), b"#!/bin/sh\necho \xfc\nend");
        assert_eq!(script(b"#!/bin/sh\nexit\n\r\n\0"), b"#!/bin/sh\nexit\n\r\n\0");
    }
}
