//! Combines the input sources of `flockwork parallel` into records, and groups the records into tasks.

use std::collections::VecDeque;
use std::iter::Peekable;
use std::os::unix::fs::FileTypeExt;

use flockwork_client::output::error::Failure;
use rand::seq::SliceRandom;
use regex::Regex;

use super::files::block_uploads::BlockUpload;
use super::files::uploads::Sent;
use super::journal::EarlierTask;
use super::options::{InputArgs, ParallelArgs};
use super::sources::{Items, Source};

/// `-m`, `-X` and `--xargs` fill a command up to this length. It is about the length that GNU parallel uses on Linux.
const FILLED_COMMAND_BYTES: usize = 60_000;

/// One value from each source, or from each of its columns. `--trim` is not applied yet.
pub(super) type Record = Vec<String>;

/// The input of one task.
#[derive(Debug, Default)]
pub(super) struct TaskInput {
    /// The number of the task, from 1.
    pub(super) number: u32,
    pub(super) records: Vec<Record>,
    /// The standard input, with `--pipe`.
    pub(super) block: Option<Vec<u8>>,
    pub(super) block_upload: Option<BlockUpload>,
    /// The files of `--transfer`, after they were stored.
    pub(super) sent: Option<Sent>,
    /// 0 without a journal.
    pub(super) fingerprint: u64,
    /// The run that `--resume` collects, instead of submitting the task.
    pub(super) earlier: Option<EarlierTask>,
}

/// The words of a command line.
#[derive(Debug, Default)]
pub(super) struct Words {
    pub(super) command: Vec<String>,
    sources: Vec<NamedSource>,
}

/// An input source on the command line.
#[derive(Debug)]
struct NamedSource {
    /// The values, or the files that have them.
    words: Vec<String>,
    has_files: bool,
    /// Whether the values belong to those of the source before (`:::+`). Otherwise each value is combined with all
    /// values of the other sources.
    is_linked: bool,
}

impl Words {
    /// Splits the words at `:::` and the other separators. The files of `-a` are the first sources.
    pub(super) fn split(args: &ParallelArgs) -> Self {
        let (input, mut split) = (&args.input, Self::default());
        for word in &args.words {
            let separator = [&input.arg_sep, &input.arg_file_sep].into_iter().find_map(|separator| {
                let rest = word.strip_prefix(separator.as_str()).filter(|rest| matches!(*rest, "" | "+"))?;
                let has_files = *separator == input.arg_file_sep;
                Some(NamedSource { words: Vec::new(), has_files, is_linked: rest == "+" })
            });
            match (separator, split.sources.last_mut()) {
                (Some(source), _) => split.sources.push(source),
                (None, Some(source)) => source.words.push(word.clone()),
                (None, None) => split.command.push(word.clone()),
            }
        }
        if !input.arg_file.is_empty() {
            split.sources.insert(0, NamedSource { words: input.arg_file.clone(), has_files: true, is_linked: false });
        }
        split
    }

    pub(super) fn has_sources(&self) -> bool {
        !self.sources.is_empty()
    }
}

/// The records of all sources.
pub(super) struct Records {
    pub(super) items: Items<Record>,
    /// The names of the columns, from `--header :`.
    pub(super) names: Vec<String>,
    /// Whether the records come from a pipe or a terminal, which may stay open for a long time.
    pub(super) is_stream: bool,
}

/// Opens all sources, or standard input if there is none. Several sources are read whole.
pub(super) fn records(words: &Words, args: &ParallelArgs) -> Result<Records, Failure> {
    let (input, separator) = (&args.input, Separator::new(&args.input)?);
    let standard_input = [NamedSource { words: vec!["-".to_owned()], has_files: true, is_linked: false }];
    let values = words.sources.iter().filter(|named| !named.has_files).flat_map(|named| &named.words);
    if let Some(path) = values.chain(&words.command).find(|word| is_own_pipe(word)) {
        return Err(Failure::usage(format!("{path} is a pipe of this command, which tasks cannot open"))
            .with_hint("write the data to a file, or put <(...) within the quotes of the command"));
    }
    let (mut sources, mut is_stream) = (Vec::new(), false);
    for named in if words.has_sources() { &words.sources[..] } else { &standard_input } {
        if !named.has_files {
            sources.push((Source::of_words(&named.words, input), named.is_linked));
            continue;
        }
        for file in &named.words {
            let path = if file == "-" { "/dev/stdin" } else { file };
            is_stream |= !std::fs::metadata(path).is_ok_and(|found| found.is_file());
            sources.push((Source::open(file, input)?, named.is_linked));
        }
    }
    if let Some((first, _)) = sources.first_mut().filter(|_| input.skip_first_line) {
        first.read()?;
    }
    let mut names = Vec::new();
    for (source, _) in sources.iter_mut().filter(|_| input.header.is_some()) {
        names.extend(source.read()?.map(|line| separator.split(&line)).transpose()?.unwrap_or_default());
    }
    let values = |(source, is_linked): (Source, bool)| (source.values(input, args.command.lines.is_some()), is_linked);
    let mut sources: Vec<(Items<String>, bool)> = sources.into_iter().map(values).collect();
    is_stream &= sources.len() == 1 && !input.shuf;
    let rows: Items<Vec<String>> = if is_stream {
        Box::new(sources.remove(0).0.map(|value| Ok(vec![value?])))
    } else {
        let read = |(values, is_linked): (Items<String>, bool)| Ok((values.collect::<Result<_, _>>()?, is_linked));
        let mut rows = combined(sources.into_iter().map(read).collect::<Result<_, Failure>>()?, input.link);
        if input.shuf {
            rows.shuffle(&mut rand::rng());
        }
        Box::new(rows.into_iter().map(Ok))
    };
    Ok(Records { items: Box::new(rows.map(move |row| separator.record(&row?))), names, is_stream })
}

/// Whether a shell has put this word in the place of `<(...)` or `>(...)`. Shells use descriptors from 10 on for that.
fn is_own_pipe(word: &str) -> bool {
    let number = ["/dev/fd/", "/proc/self/fd/"].iter().find_map(|dir| word.strip_prefix(dir)?.parse::<u32>().ok());
    number.is_some_and(|number| number >= 10) && std::fs::metadata(word).is_ok_and(|file| file.file_type().is_fifo())
}

/// Combines the values of all sources. The last source changes fastest. An empty source among others has one empty value.
fn combined(mut sources: Vec<(Vec<String>, bool)>, links_all: bool) -> Vec<Vec<String>> {
    let longest = sources.iter().map(|(values, _)| values.len()).max().unwrap_or_default();
    for (values, _) in &mut sources {
        values.extend(values.is_empty().then(String::new));
    }
    if links_all || longest == 0 {
        let row = |at: usize| sources.iter().map(|(values, _)| values[at % values.len()].clone()).collect();
        return (0..longest).map(row).collect();
    }
    let mut rows: Vec<Vec<String>> = vec![Vec::new()];
    for group in sources.chunk_by(|_, (_, is_linked)| *is_linked) {
        // The shortest of the linked sources ends all of them.
        let length = group.iter().map(|(values, _)| values.len()).min().unwrap_or_default();
        let longer = |row: &[String], at: usize| {
            row.iter().chain(group.iter().map(|(values, _)| &values[at])).cloned().collect()
        };
        rows = rows.iter().flat_map(|row| (0..length).map(|at| longer(row, at))).collect();
    }
    rows
}

/// The rule that splits values into columns.
#[derive(Debug)]
enum Separator {
    Nothing,
    Pattern(Regex),
    Csv(char),
}

impl Separator {
    fn new(args: &InputArgs) -> Result<Self, Failure> {
        let pattern = args.colsep.as_deref().or(args.header.as_ref().map(|_| "\t"));
        Ok(match pattern {
            _ if args.csv => Self::Csv(args.colsep.as_ref().and_then(|text| text.chars().next()).unwrap_or(',')),
            Some(pattern) => Self::Pattern(Regex::new(pattern).map_err(|error| {
                let error = error.to_string();
                let why = error.rsplit("error: ").next().unwrap_or_default();
                Failure::usage(format!("--colsep `{pattern}`: {why}"))
            })?),
            None => Self::Nothing,
        })
    }

    fn record(&self, row: &[String]) -> Result<Record, Failure> {
        Ok(row.iter().map(|value| self.split(value)).collect::<Result<Vec<_>, _>>()?.concat())
    }

    fn split(&self, value: &str) -> Result<Vec<String>, Failure> {
        match self {
            Self::Nothing => Ok(vec![value.to_owned()]),
            Self::Pattern(pattern) => Ok(split_like_perl(pattern, value)),
            Self::Csv(separator) => csv_fields(value, *separator)
                .ok_or_else(|| Failure::usage(format!("--csv: the row `{value}` has a misplaced quote"))),
        }
    }
}

/// The groups of the pattern become columns, too. An empty match at the beginning of a column separates nothing.
fn split_like_perl(pattern: &Regex, value: &str) -> Vec<String> {
    let (mut columns, mut from) = (Vec::new(), 0);
    for groups in pattern.captures_iter(value) {
        let Some(whole) = groups.get(0).filter(|whole| whole.end() > from) else { continue };
        columns.push(value[from..whole.start()].to_owned());
        columns.extend(groups.iter().skip(1).map(|group| group.map_or("", |group| group.as_str()).to_owned()));
        from = whole.end();
    }
    columns.push(value[from..].to_owned());
    columns
}

/// Returns `None` if a quote is not closed, or stands within a field without quotes.
fn csv_fields(mut row: &str, separator: char) -> Option<Vec<String>> {
    let mut fields = Vec::new();
    loop {
        let mut parts = Vec::new();
        // Two quotes in a row end one part and begin the next.
        while let Some(inner) = row.strip_prefix('"') {
            let (part, rest) = inner.split_once('"')?;
            parts.push(part);
            row = rest;
        }
        let (plain, rest) = row.split_once(separator).map_or((row, None), |(plain, rest)| (plain, Some(rest)));
        if plain.contains('"') || (!parts.is_empty() && !plain.is_empty()) {
            return None;
        }
        fields.push(parts.join("\"") + plain);
        match rest {
            Some(rest) => row = rest,
            None => return Some(fields),
        }
    }
}

/// Returns the length of the command for some records.
pub(super) type CommandLength = Box<dyn Fn(&[Record]) -> usize + Send>;

/// Groups the records into those of each task.
pub(super) struct Groups {
    records: Peekable<Items<Record>>,
    /// The most records of a task. With 0, each task takes one record and drops it.
    most: usize,
    /// The number of tasks among which the records of the last command are divided.
    spread: Option<usize>,
    /// These last tasks.
    last: VecDeque<Vec<Record>>,
    length: CommandLength,
}

impl Groups {
    pub(super) fn new(
        records: Items<Record>,
        args: &ParallelArgs,
        spread: Option<usize>,
        length: CommandLength,
    ) -> Self {
        let command = &args.command;
        let most = if command.spreads() || command.xargs { usize::MAX } else { 1 };
        let most = command.records().or(command.lines).unwrap_or(most);
        Self { records: records.peekable(), most, spread, last: VecDeque::new(), length }
    }

    fn group_from(&mut self, first: Record) -> Vec<Record> {
        if self.most == 0 {
            return Vec::new();
        }
        let (mut group, length) = (vec![first], &self.length);
        let mut bytes = if self.most > 1 { length(&group) } else { 0 };
        let mut fits = |next: &Result<Record, Failure>| {
            let Ok(record) = next else { return false };
            let twice = [record.clone(), record.clone()];
            bytes += length(&twice).saturating_sub(length(&twice[..1]));
            bytes <= FILLED_COMMAND_BYTES
        };
        while group.len() < self.most
            && let Some(Ok(record)) = self.records.next_if(&mut fits)
        {
            group.push(record);
        }
        if let Some(tasks) = self.spread.filter(|_| self.records.peek().is_none()) {
            self.last = group.chunks(group.len().div_ceil(tasks)).map(<[Record]>::to_vec).collect();
            return self.last.pop_front().unwrap_or_default();
        }
        group
    }
}

impl Iterator for Groups {
    type Item = Result<TaskInput, Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        let records = match self.last.pop_front() {
            Some(records) => Ok(records),
            None => self.records.next()?.map(|first| self.group_from(first)),
        };
        Some(records.map(|records| TaskInput { records, ..TaskInput::default() }))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::args;
    use super::*;

    /// Returns the records for a command line without files.
    fn rows(line: &str) -> String {
        let args = args(&line.split(' ').collect::<Vec<_>>());
        let items = records(&Words::split(&args), &args).unwrap().items;
        items.map(|record| record.unwrap().join("+")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn sources_are_combined_or_linked() {
        assert_eq!(rows("echo ::: a b ::: 1 2"), "a+1 a+2 b+1 b+2");
        assert_eq!(rows("::: a b :::+ 1 2 3 ::: x"), "a+1+x b+2+x");
        assert_eq!(rows("--link ::: a b c ::: 1 2"), "a+1 b+2 c+1");
        assert_eq!(rows(":::"), "");
    }

    #[test]
    fn rows_of_csv_are_split_or_refused() {
        assert_eq!(csv_fields(r#"a,"b,""c""",,"""#, ',').unwrap(), ["a", "b,\"c\"", "", ""]);
        assert_eq!([r#"a"b""#, r#""a"b"#, r#""a"#].map(|row| csv_fields(row, ',')), [None, None, None]);
    }
}
