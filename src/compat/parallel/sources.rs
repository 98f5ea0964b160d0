//! Reads the values of one input source: the words after `:::`, a file or standard input.
//!
//! A value is returned as soon as its end has arrived, so tasks start while a pipe is still open.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};

use flockwork_client::output::error::Failure;
use flockwork_client::settings::text;
use flockwork_client::settings::text::SizeLimit;
use flockwork_model::spec::MAX_SPEC_BYTES;

use super::options::InputArgs;

/// Items that another thread can read.
pub(super) type Items<T> = Box<dyn Iterator<Item = Result<T, Failure>> + Send>;

/// The values of a source, before columns are split.
pub(super) struct Source {
    name: String,
    reader: Box<dyn BufRead + Send>,
    /// The text at the end of each value.
    delimiter: Vec<u8>,
    /// Whether the rules of [`text`] for line ends apply.
    is_text_file: bool,
    /// Whether the encoding is still unknown.
    is_at_start: bool,
    /// The number of values that were read.
    count: usize,
}

impl Source {
    /// Opens a file, or standard input for `-`.
    pub(super) fn open(file: &str, args: &InputArgs) -> Result<Self, Failure> {
        // All values of a regular file are in memory before the first task starts. With `-E`, only a part is read.
        let path = if file == "-" { "/dev/stdin" } else { file };
        if args.end_marker.is_none()
            && std::fs::metadata(path).is_ok_and(|found| found.is_file() && found.len() > text::MAX_LIST_LINES as u64)
            && let Ok(list) = File::open(path)
        {
            text::check_list(text::name_of(file), list, delimiter(args).as_bytes())?;
        }
        let reader: Box<dyn Read + Send> = match file {
            "-" => Box::new(io::stdin()),
            _ => Box::new(File::open(file).map_err(|error| Failure::usage(format!("cannot read {file}: {error}")))?),
        };
        Ok(Self {
            name: text::name_of(file).to_owned(),
            reader: Box::new(BufReader::new(reader)),
            delimiter: delimiter(args).into(),
            is_text_file: args.delimiter.is_none() && !args.null,
            is_at_start: true,
            count: 0,
        })
    }

    /// Takes the words after `:::`. As in GNU parallel, a word with the delimiter is several values.
    pub(super) fn of_words(words: &[String], args: &InputArgs) -> Self {
        let text: String = words.iter().flat_map(|word| [word, delimiter(args)]).collect();
        Self {
            name: args.arg_sep.clone(),
            reader: Box::new(Cursor::new(text)),
            delimiter: delimiter(args).into(),
            is_text_file: false,
            is_at_start: false,
            count: 0,
        }
    }

    /// Returns the next value.
    pub(super) fn read(&mut self) -> Result<Option<String>, Failure> {
        let mut bytes = self.read_with_delimiter()?;
        if std::mem::take(&mut self.is_at_start) {
            // UTF-16 and the line ends of the old Mac OS are known only after the whole text was read.
            if !bytes.ends_with(&self.delimiter) || matches!(bytes[..], [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
                self.decode_whole(bytes)?;
                return self.read();
            }
            bytes.drain(..if bytes.starts_with("\u{feff}".as_bytes()) { 3 } else { 0 });
        }
        if bytes.is_empty() {
            return Ok(None);
        }
        if bytes.ends_with(&self.delimiter) {
            bytes.truncate(bytes.len() - self.delimiter.len());
            bytes.pop_if(|last| self.is_text_file && *last == b'\r');
        }
        if bytes.contains(&0) {
            return Err(self.wrong("has a NUL character").with_hint("-0 reads values that end with one"));
        }
        let value = String::from_utf8(bytes).map_err(|_| {
            self.wrong("is not UTF-8").with_hint("convert the text: iconv -f WINDOWS-1252 -t UTF-8 FILE")
        })?;
        self.count += 1;
        Ok(Some(value))
    }

    fn read_with_delimiter(&mut self) -> Result<Vec<u8>, Failure> {
        let (mut bytes, last) = (Vec::new(), self.delimiter.last().copied().unwrap_or_default());
        while !bytes.ends_with(&self.delimiter) && bytes.len() <= MAX_SPEC_BYTES {
            let read = self.reader.by_ref().take(MAX_SPEC_BYTES as u64).read_until(last, &mut bytes);
            if read.map_err(|error| Failure::usage(format!("cannot read {}: {error}", self.name)))? == 0 {
                break;
            }
        }
        if bytes.len() > MAX_SPEC_BYTES && !self.is_at_start {
            return Err(self.wrong("has more than 1MiB"));
        }
        Ok(bytes)
    }

    /// Reads the rest of the source, and continues with its text. `start` are the bytes that were read.
    fn decode_whole(&mut self, start: Vec<u8>) -> Result<(), Failure> {
        // A terminal would wait for a second end of input.
        let has_ended = !start.ends_with(&self.delimiter) && start.len() <= MAX_SPEC_BYTES;
        let rest = self.reader.by_ref().take(if has_ended { 0 } else { u64::MAX });
        let all = Cursor::new(start).chain(rest);
        let text = match self.is_text_file {
            true => text::read_from(&self.name, all, text::LIST)?.text()?,
            false => text::read_from(&self.name, all, SizeLimit::Value(MAX_SPEC_BYTES))?.exact_text()?,
        };
        self.reader = Box::new(Cursor::new(text));
        Ok(())
    }

    fn wrong(&self, what: &str) -> Failure {
        let unit = if self.is_text_file { "line" } else { "value" };
        Failure::usage(format!("{}, {unit} {}: it {what}", self.name, self.count + 1))
    }

    /// Returns the remaining values, after `--csv`, `-E` and `-r`. With `continues_lines`, a value that ends with a space
    /// includes the next one.
    pub(super) fn values(mut self, args: &InputArgs, continues_lines: bool) -> Items<String> {
        let args = args.clone();
        let mut next = move || {
            let mut begun: Option<String> = None;
            while let Some(line) = self.read()? {
                if args.end_marker.as_ref().is_some_and(|end| !end.is_empty() && *end == line) {
                    self.reader = Box::new(io::empty());
                    break;
                }
                let value = begun.take().unwrap_or_default() + &line;
                if value.len() > MAX_SPEC_BYTES {
                    return Err(self.wrong("continues a value of more than 1MiB"));
                } else if args.csv && value.matches('"').count() % 2 == 1 {
                    begun = Some(value + delimiter(&args));
                } else if args.no_run_if_empty && value.trim_ascii().is_empty() {
                    continue;
                } else if continues_lines && value.ends_with(|c: char| c.is_ascii_whitespace()) {
                    begun = Some(value);
                } else {
                    return Ok(Some(value));
                }
            }
            Ok(begun)
        };
        Box::new(std::iter::from_fn(move || next().transpose()).fuse())
    }
}

fn delimiter(args: &InputArgs) -> &str {
    args.delimiter.as_deref().unwrap_or(if args.null { "\0" } else { "\n" })
}

#[cfg(test)]
mod tests {
    use super::super::tests::args;
    use super::*;

    fn values(reader: impl Read + Send + 'static) -> Result<Vec<String>, String> {
        let input = args(&[]).input;
        let source = Source { reader: Box::new(BufReader::new(reader)), ..Source::open("-", &input).unwrap() };
        source.values(&input, false).collect::<Result<_, _>>().map_err(|failure| failure.message)
    }

    #[test]
    fn marks_and_line_ends_change_nothing() {
        let utf16 = "\u{feff}a\r\nü\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for saved in ["a\nü".into(), "\u{feff}a\r\nü\r\n".into(), "a\rü\r".into(), utf16] as [Vec<u8>; 4] {
            assert_eq!(values(Cursor::new(saved)).unwrap(), ["a", "ü"]);
        }
    }

    #[test]
    fn bad_line_is_refused_with_its_number() {
        assert_eq!(values(&b"a\nM\xfcller\n"[..]).unwrap_err(), "standard input, line 2: it is not UTF-8");
        assert_eq!(values(io::repeat(b'x')).unwrap_err(), "standard input, line 1: it has more than 1MiB");
        let endless = (&b"a\n"[..]).chain(io::repeat(b'x'));
        assert_eq!(values(endless).unwrap_err(), "standard input, line 2: it has more than 1MiB");
    }
}
