//! Reads the input sources of `flockwork parallel`: `:::`, `::::`, files and standard input.

use flockwork::model::spec::MAX_SPEC_BYTES;

use regex::Regex;

use super::template::TaskInput;
use crate::cli::output::error::Failure;
use crate::cli::settings::text::{self, SizeLimit};

/// A list of values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Source {
    pub(super) values: Vec<String>,
    /// Whether the values belong to those of the source before (`:::+`). Otherwise each value is combined with all
    /// values of the other sources.
    pub(super) is_linked: bool,
}

/// The words of a command line.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Words {
    pub(super) command: Vec<String>,
    /// The separator and the words after it, for each source.
    sources: Vec<(String, Vec<String>)>,
}

const SEPARATORS: [&str; 4] = [":::", "::::", ":::+", "::::+"];

/// Splits the words at `:::` and the other separators.
pub(super) fn split(words: &[String]) -> Words {
    let mut split = Words::default();
    for word in words {
        match split.sources.last_mut() {
            _ if SEPARATORS.contains(&word.as_str()) => split.sources.push((word.clone(), Vec::new())),
            Some((_, values)) => values.push(word.clone()),
            None => split.command.push(word.clone()),
        }
    }
    split
}

/// How lines become values.
#[derive(Debug, Clone, Default)]
pub(super) struct LineOptions {
    /// Whether NUL characters separate the values, instead of line ends.
    pub(super) is_null: bool,
    /// The pattern that separates the columns of a line. `None`: a line is one value.
    pub(super) column_separator: Option<Regex>,
    /// Whether the first value of each source is its name.
    pub(super) has_header: bool,
    /// The ends of a value at which spaces are removed: `l` (left), `r` (right), `lr` (both) or `n` (none).
    pub(super) trim: String,
}

/// The inputs of all tasks, and the names of the sources.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Inputs {
    pub(super) tasks: Vec<TaskInput>,
    pub(super) names: Vec<String>,
}

/// Reads all sources. `files` are those of `-a`. Without any source, standard input is read.
pub(super) fn read(words: &Words, files: &[String], options: &LineOptions) -> Result<Inputs, Failure> {
    let mut sources = Vec::new();
    for file in files {
        sources.push(Source { values: read_file(file, options)?, is_linked: false });
    }
    for (separator, values) in &words.sources {
        let is_linked = separator.ends_with('+');
        if !separator.starts_with("::::") {
            sources.push(Source { values: values.clone(), is_linked });
            continue;
        }
        for file in values {
            sources.push(Source { values: read_file(file, options)?, is_linked });
        }
    }
    if files.is_empty() && words.sources.is_empty() {
        sources.push(Source { values: read_file("-", options)?, is_linked: false });
    }
    Ok(inputs(sources, options))
}

fn read_file(file: &str, options: &LineOptions) -> Result<Vec<String>, Failure> {
    let (text, separator) = match options.is_null {
        true => (text::read(file, SizeLimit::Value(MAX_SPEC_BYTES))?.exact_text()?, '\0'),
        false => (text::read(file, text::LIST)?.text()?, '\n'),
    };
    Ok(text.split_terminator(separator).map(str::to_owned).collect())
}

/// Combines the values of all sources. The last source changes fastest.
fn inputs(mut sources: Vec<Source>, options: &LineOptions) -> Inputs {
    let columns = |line: &str| -> Vec<String> {
        let parts = match &options.column_separator {
            Some(separator) => separator.split(line).map(|part| trimmed(part, &options.trim)).collect(),
            None => vec![trimmed(line, &options.trim)],
        };
        parts.into_iter().map(str::to_owned).collect()
    };
    let mut names = Vec::new();
    if options.has_header {
        for source in &mut sources {
            if !source.values.is_empty() {
                names.extend(columns(&source.values.remove(0)));
            }
        }
    }
    let mut rows: Vec<Vec<String>> = vec![Vec::new()];
    let mut sources = sources.into_iter().peekable();
    while let Some(source) = sources.next() {
        let mut group: Vec<Vec<String>> = source.values.iter().map(|value| columns(value)).collect();
        while let Some(linked) = sources.next_if(|next| next.is_linked) {
            // The shorter source ends both.
            group.truncate(linked.values.len());
            for (row, value) in group.iter_mut().zip(&linked.values) {
                row.extend(columns(value));
            }
        }
        rows = rows.iter().flat_map(|row| group.iter().map(|values| [row.as_slice(), values].concat())).collect();
    }
    let tasks = rows.into_iter().zip(1..).map(|(values, number)| TaskInput { number, values }).collect();
    Inputs { tasks, names }
}

fn trimmed<'a>(value: &'a str, trim: &str) -> &'a str {
    let value = if trim.contains('l') { value.trim_start() } else { value };
    if trim.contains('r') { value.trim_end() } else { value }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the values of all tasks for a command line without files.
    fn rows(line: &str, options: &LineOptions) -> String {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let read = read(&split(&words), &[], options).unwrap();
        let rows: Vec<String> = read.tasks.iter().map(|task| task.values.join("+")).collect();
        rows.join(" ")
    }

    #[test]
    fn sources_are_combined_or_linked() {
        let plain = LineOptions::default();
        assert_eq!(rows("echo ::: a b ::: 1 2", &plain), "a+1 a+2 b+1 b+2");
        assert_eq!(rows("::: a b :::+ 1 2 3 ::: x", &plain), "a+1+x b+2+x");
        assert_eq!(rows("::: a b c :::+ 1 2", &plain), "a+1 b+2");
        assert_eq!(rows(":::", &plain), "");
        let words: Vec<String> = ["echo", "-x", ":::", "a"].map(str::to_owned).to_vec();
        assert_eq!(split(&words).command, ["echo", "-x"]);
    }

    #[test]
    fn columns_and_headers_are_read() {
        let separator = Regex::new(",").ok();
        let options =
            LineOptions { column_separator: separator, has_header: true, trim: "lr".into(), ..LineOptions::default() };
        let words = split(&["x", ":::", "n,m", "a, 1", "b,2"].map(str::to_owned));
        let read = read(&words, &[], &options).unwrap();
        assert_eq!(read.names, ["n", "m"]);
        assert_eq!(read.tasks[0], TaskInput { number: 1, values: vec!["a".into(), "1".into()] });
        assert_eq!(read.tasks.len(), 2);
    }
}
