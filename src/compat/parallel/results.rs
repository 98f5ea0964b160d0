//! Writes the outputs of tasks for `--results`: into files for each task, or into one table.

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;

use flockwork_client::output::error::Failure;

use super::input::Record;
use super::joblog::{COLUMNS, Entry};
use super::options::ParallelArgs;
use super::template::{Quoting, Syntax, Template, Values};

/// The longest name of a file on Linux, in bytes.
const MAX_NAME_BYTES: usize = 255;

/// The rule for the paths of the files.
#[derive(Debug)]
pub(super) enum ResultPaths {
    /// A directory below this one, with the name and the value of each column.
    Below { dir: PathBuf, names: Vec<String> },
    /// A file, or a directory if the path ends with a slash.
    Named(Template),
}

impl ResultPaths {
    /// Returns `None` without `--results`, and for a table.
    pub(super) fn new(args: &ParallelArgs, syntax: &Syntax, names: &[String]) -> Result<Option<Self>, Failure> {
        let Some(text) = args.output.results.as_deref().filter(|text| separator_of(text).is_none()) else {
            return Ok(None);
        };
        if text.to_ascii_lowercase().ends_with(".json") {
            return Err(Failure::usage(format!("--results {text}: JSON is not supported; use .csv or .tsv")));
        }
        let template = syntax.template(&[text])?;
        if !template.is_plain() {
            return Ok(Some(Self::Named(template)));
        }
        if args.input.pipe || args.command.records() == Some(0) {
            let message =
                format!("--results {text}: the tasks have no inputs that name their files; write {text}/{{#}}");
            return Err(Failure::usage(message));
        }
        Ok(Some(Self::Below { dir: text.into(), names: names.to_vec() }))
    }

    pub(super) fn template(&self) -> Option<&Template> {
        if let Self::Named(template) = self { Some(template) } else { None }
    }

    pub(super) fn of_task(&self, records: &[Record], values: Values<'_>) -> ResultFiles {
        let dir = match self {
            Self::Named(template) => {
                let path = template.fill(values, Quoting::Nothing);
                if !path.ends_with('/') {
                    let [stdout, stderr, number] = ["", ".err", ".seq"].map(|ending| format!("{path}{ending}").into());
                    return ResultFiles { stdout, stderr, number };
                }
                PathBuf::from(path)
            }
            Self::Below { dir, names } => {
                let mut dir = dir.clone();
                for record in records {
                    let name = |at: usize| names.get(at).cloned().unwrap_or_else(|| (at + 1).to_string());
                    let mut columns: Vec<(String, &String)> = (0..).map(name).zip(record).collect();
                    columns.sort_by_key(|(name, _)| (name.parse::<u64>().unwrap_or_default(), name.clone()));
                    dir.extend(columns.iter().flat_map(|(name, value)| [escaped(name), escaped(value)]));
                }
                dir
            }
        };
        ResultFiles { stdout: dir.join("stdout"), stderr: dir.join("stderr"), number: dir.join("seq") }
    }
}

/// Returns a value as the name of a file. `..` is escaped too, so that no input leaves the directory.
fn escaped(value: &str) -> String {
    if matches!(value, "." | "..") {
        return value.replace('.', "\\.");
    }
    let name = value.replace('\\', "\\\\").replace('\t', "\\t").replace('/', "\\_");
    name[..name.floor_char_boundary(MAX_NAME_BYTES)].to_owned()
}

/// The files for the output and the number of a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ResultFiles {
    pub(super) stdout: PathBuf,
    pub(super) stderr: PathBuf,
    number: PathBuf,
}

impl ResultFiles {
    pub(super) fn paths(&self) -> [PathBuf; 3] {
        [self.stdout.clone(), self.stderr.clone(), self.number.clone()]
    }

    pub(super) fn write(&self, number: u32, stdout: &[u8], stderr: &[u8]) -> io::Result<()> {
        if let Some(dir) = self.stdout.parent() {
            std::fs::create_dir_all(dir)?;
        }
        std::fs::write(&self.stdout, stdout)?;
        std::fs::write(&self.stderr, stderr)?;
        std::fs::write(&self.number, number.to_string())
    }
}

/// Returns the separator of the columns if the value of `--results` names a table.
pub(super) fn separator_of(path: &str) -> Option<u8> {
    let path = path.to_ascii_lowercase();
    [(".csv", b','), (".tsv", b'\t')].into_iter().find(|(ending, _)| path.ends_with(ending)).map(|(_, byte)| byte)
}

/// A table with one row for each task.
pub(super) struct ResultTable {
    file: Box<dyn Write>,
    separator: u8,
    /// The names of the input columns, until the header is written. The first task decides their number.
    names: Option<Vec<String>>,
}

impl ResultTable {
    /// Returns `None` if the value of `--results` names no table. `-.csv` is standard output.
    pub(super) fn create(path: &str, names: &[String]) -> io::Result<Option<Self>> {
        let Some(separator) = separator_of(path) else { return Ok(None) };
        let file: Box<dyn Write> = match path {
            "-.csv" | "-.tsv" => Box::new(io::stdout()),
            _ => Box::new(File::create(path)?),
        };
        Ok(Some(Self { file, separator, names: Some(names.to_vec()) }))
    }

    pub(super) fn write(&mut self, entry: &Entry, inputs: &[String], outputs: [&[u8]; 2]) -> io::Result<()> {
        if let Some(mut names) = self.names.take() {
            names.extend((names.len()..inputs.len()).map(|at| format!("V{}", at + 1)));
            let names = names.iter().take(inputs.len()).map(String::as_str);
            self.write_row(COLUMNS.into_iter().chain(names).chain(["Stdout", "Stderr"]).map(str::as_bytes))?;
        }
        self.write_row(entry.fields().iter().chain(inputs).map(String::as_bytes).chain(outputs))
    }

    fn write_row<'a>(&mut self, fields: impl Iterator<Item = &'a [u8]>) -> io::Result<()> {
        let needs_quotes = |byte: &u8| *byte == self.separator || b"\"\0 \t\n\x0b\x0c\r".contains(byte);
        let quoted = |field: &[u8]| {
            if !field.iter().any(needs_quotes) {
                return field.to_vec();
            }
            let parts: Vec<&[u8]> = field.split(|byte| *byte == b'"').collect();
            [b"\"", &parts.join(&b"\"\""[..])[..], b"\""].concat()
        };
        let mut row = fields.map(quoted).collect::<Vec<_>>().join(&self.separator);
        row.push(b'\n');
        self.file.write_all(&row)
    }
}
