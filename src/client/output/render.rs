//! Formats output for the user: tables for people, JSON for programs, ids for pipes.
//!
//! - A terminal gets colours unless NO_COLOR is set. A pipe gets plain text.
//! - Control characters in job names, labels and reasons are escaped. So the name of a job cannot change another user's
//!   terminal.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use console::{Term, measure_text_width};
pub use flockwork_io::clock::wall as now;
use flockwork_io::journal::{Level, Stderr};
use flockwork_model::attempt::Phase;
use flockwork_model::job::JobState;
use flockwork_model::time::Timestamp;
use flockwork_model::verdict::ClusterState;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use super::bars::{add_bar, beside_bars};
use super::columns::{Column, GAP, MIN_TEXT_WIDTH, fit_columns, push_row, split_columns, text_width};

/// The format of the output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OutputForm {
    /// Tables for people
    #[default]
    Table,
    /// Tables with all columns; `nodes` also shows suspicions
    Wide,
    /// The JSON answer of the node, indented
    Json,
    /// One JSON value per line
    Jsonl,
    /// Only ids, one per line
    Id,
}

/// Writes results to standard output in the requested format.
#[derive(Debug, Clone, Copy)]
pub struct Printer {
    /// Whether the command goes on when nobody reads its output any more, as after `| head`.
    pub outlasts_reader: bool,
    /// The requested format.
    pub form: OutputForm,
    colour: bool,
    /// The width of the terminal. `None`: unlimited, for pipes.
    columns: Option<usize>,
}

/// A colour, named by its meaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tone {
    Plain,
    Good,
    Busy,
    Bad,
    Faint,
    Strong,
}

impl Tone {
    fn code(self) -> &'static str {
        match self {
            Self::Plain => "",
            Self::Good => "\x1b[32m",
            Self::Busy => "\x1b[33m",
            Self::Bad => "\x1b[31m",
            Self::Faint => "\x1b[2m",
            Self::Strong => "\x1b[1m",
        }
    }

    pub fn of_job(state: JobState) -> Self {
        match state {
            JobState::Pending => Self::Plain,
            JobState::Running => Self::Busy,
            JobState::Succeeded => Self::Good,
            JobState::Failed => Self::Bad,
            JobState::Cancelled => Self::Faint,
        }
    }

    pub fn of_cluster(state: ClusterState) -> Self {
        match state {
            ClusterState::Converged => Self::Good,
            ClusterState::Converging => Self::Busy,
            ClusterState::Split | ClusterState::Stuck => Self::Bad,
        }
    }

    pub fn of_phase(phase: Phase) -> Self {
        match phase {
            Phase::Claimed | Phase::Running => Self::Busy,
            Phase::Lost | Phase::Failed => Self::Bad,
            Phase::Returned | Phase::Stopped => Self::Faint,
            Phase::Succeeded => Self::Good,
        }
    }

    /// Returns the tone for the state of a node, as the API names it.
    pub fn of_node(state: &str) -> Self {
        match state {
            "alive" => Self::Good,
            "suspect" | "draining" | "joining" | "returning" | "read_only" => Self::Busy,
            "down" => Self::Bad,
            _ => Self::Faint,
        }
    }
}

impl Printer {
    /// Creates a printer that uses colours only if standard output is a terminal and the user wants them.
    pub fn new(form: OutputForm) -> Self {
        let columns = Term::stdout().size_checked().map(|(_, columns)| usize::from(columns).max(1));
        Self { colour: wants_colour(io::stdout().is_terminal()), columns, ..Self::plain(form) }
    }

    /// Creates a printer without colours.
    pub fn plain(form: OutputForm) -> Self {
        Self { form, colour: false, columns: None, outlasts_reader: false }
    }

    /// Returns the same printer for lines that the caller indents by `columns`.
    pub(crate) fn indented(self, columns: usize) -> Self {
        Self { columns: self.columns.map(|all| all.saturating_sub(columns).max(1)), ..self }
    }

    /// Returns `text` in a tone, or unchanged without colours.
    pub fn paint(self, text: &str, tone: Tone) -> String {
        if self.colour && tone != Tone::Plain { format!("{}{text}\x1b[0m", tone.code()) } else { text.to_owned() }
    }

    /// True if the format is for people.
    pub fn is_for_people(self) -> bool {
        match self.form {
            OutputForm::Table | OutputForm::Wide => true,
            OutputForm::Json | OutputForm::Jsonl | OutputForm::Id => false,
        }
    }

    /// True if tables are fitted into a terminal.
    pub fn has_width(self) -> bool {
        self.columns.is_some()
    }

    /// Prints one or several lines. Progress bars are hidden meanwhile.
    pub fn line(self, text: &str) -> io::Result<()> {
        beside_bars(|| {
            let mut out = io::stdout().lock();
            out.write_all(printable_json(text).as_bytes())?;
            out.write_all(b"\n")?;
            out.flush()
        })
        .or_else(|error| {
            if self.outlasts_reader && error.kind() == io::ErrorKind::BrokenPipe { Ok(()) } else { Err(error) }
        })
    }

    /// Returns sentences for people, broken between words at the width of the terminal.
    pub fn wrapped(self, text: &str) -> Cow<'_, str> {
        wrap_lines(text, self.columns)
    }

    /// Prints sentences for people.
    pub fn message(self, text: &str) -> io::Result<()> {
        self.line(&self.wrapped(text))
    }

    /// Prints one JSON value in the requested format.
    pub fn json(self, value: &Value) -> io::Result<()> {
        match self.form {
            OutputForm::Jsonl => self.line(&value.to_string()),
            OutputForm::Table | OutputForm::Wide | OutputForm::Json | OutputForm::Id => {
                self.line(&format!("{value:#}"))
            }
        }
    }

    /// Prints a table: a header, and rows of cells that may be painted. `texts` names the columns of free text.
    pub fn table(self, header: &[&str], texts: &[&str], rows: Vec<Vec<String>>) -> io::Result<()> {
        self.line(&self.format_table(header, texts, rows))
    }

    /// Returns a table as text. No cell takes two lines. On a narrow terminal, columns of free text are cut first, with
    /// `…`. Then other columns are left out, from the right, and the header ends with `…`.
    pub fn format_table(self, header: &[&str], texts: &[&str], rows: Vec<Vec<String>>) -> String {
        self.format_rows(header, texts, rows.iter().map(|row| row.iter().map(String::as_str)))
    }

    /// Like [`format_table`](Self::format_table), for rows in any form.
    pub(crate) fn format_rows<'a>(
        self,
        header: &[&str],
        texts: &[&str],
        rows: impl ExactSizeIterator<Item = impl Iterator<Item = &'a str>> + Clone,
    ) -> String {
        let column = |(at, title): (usize, &&str)| Column::new(at, title, texts.contains(title));
        let mut columns: Vec<Column> = header.iter().enumerate().map(column).collect();
        for row in rows.clone() {
            for (column, cell) in columns.iter_mut().zip(row) {
                column.width = column.width.max(text_width(cell));
            }
        }
        let blocks = match self.columns {
            Some(total_width) if self.form == OutputForm::Wide => split_columns(&columns, total_width),
            Some(total_width) => vec![fit_columns(columns, total_width)],
            None => vec![columns],
        };
        let tables = blocks.iter().map(|shown| self.format_columns(header, shown, rows.clone()));
        tables.reduce(|above, below| above + "\n\n" + &below).unwrap_or_default()
    }

    fn format_columns<'a>(
        self,
        header: &[&str],
        shown: &[Column],
        mut rows: impl ExactSizeIterator<Item = impl Iterator<Item = &'a str>>,
    ) -> String {
        let mut table =
            String::with_capacity(rows.len() * shown.iter().map(|column| column.width + GAP).sum::<usize>());
        if header.iter().any(|title| !title.is_empty()) {
            push_row(&mut table, shown, header.iter().map(|title| self.paint(title, Tone::Faint)));
        } else if let Some(first) = rows.next() {
            push_row(&mut table, shown, first);
        }
        let is_cut = shown.len() < header.len() && self.form != OutputForm::Wide;
        if is_cut && self.columns.is_some_and(|width| measure_text_width(&table) + GAP < width) {
            table.push_str("  …");
        }
        for row in rows {
            table.push('\n');
            push_row(&mut table, shown, row);
        }
        table
    }

    /// Returns a name and its value. A value that is too long continues on the next line. `name_width` is the width of
    /// the longest name in the list.
    pub fn format_field(self, name: &str, name_width: usize, value: &str) -> String {
        let indent = name_width + GAP;
        let value = match self.columns {
            Some(columns) if columns > indent + MIN_TEXT_WIDTH => wrap_text(value, columns - indent),
            Some(_) | None => vec![value.to_owned()],
        };
        let name = self.paint(&format!("{name:<name_width$}"), Tone::Faint);
        format!("{name}  {}", value.join(&format!("\n{:indent$}", "")))
    }
}

/// Splits `text` into lines of at most `width` columns. A longer word gets its own line.
fn wrap_text(text: &str, width: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in text.split(' ') {
        let line = lines.last_mut().expect("there is always a line");
        if line.is_empty() {
            line.push_str(word);
        } else if measure_text_width(line) + 1 + measure_text_width(word) <= width {
            line.push(' ');
            line.push_str(word);
        } else {
            lines.push(word.to_owned());
        }
    }
    lines
}

/// Breaks the lines of `text` between words, so that they fit into `columns`. The parts of a line keep its indentation.
fn wrap_lines(text: &str, columns: Option<usize>) -> Cow<'_, str> {
    let Some(columns) = columns else { return Cow::Borrowed(text) };
    let wrap = |line: &str| {
        let words = line.trim_start_matches(' ');
        let indent = &line[..line.len() - words.len()];
        let parts = wrap_text(words, columns.saturating_sub(indent.len()).max(MIN_TEXT_WIDTH));
        format!("{indent}{}", parts.join(&format!("\n{indent}")))
    };
    Cow::Owned(text.split('\n').map(wrap).collect::<Vec<_>>().join("\n"))
}

/// Decides about colours by `is_terminal` and the variables NO_COLOR and TERM.
pub(crate) fn wants_colour(is_terminal: bool) -> bool {
    let unwanted = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
    is_terminal && !unwanted && !dumb
}

/// Prints a note for the user to standard error.
pub fn note(text: &str) {
    write_stderr(&format!("flockwork: {}\n", printable(text)));
}

/// Writes complete lines to standard error. Progress bars are hidden meanwhile. Errors are ignored, because there is no
/// other place to report them.
pub fn write_stderr(lines: &str) {
    // The size of a terminal is unknown for a file or a pipe, so programs get whole lines.
    let lines = wrap_lines(lines, Term::stderr().size_checked().map(|(_, columns)| usize::from(columns)));
    let level = match lines.trim_start_matches("flockwork: ").split_once(':') {
        Some(("error", _)) => Level::ERROR,
        Some(("warning", _)) => Level::WARN,
        Some(_) | None => Level::INFO,
    };
    let _ = beside_bars(|| Stderr(level).write_all(lines.as_bytes()));
}

/// Whether a character controls a terminal, or changes the direction of writing so that a text looks like another one.
fn is_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes the control characters that JSON allows in its strings. The value stays the same. Other texts contain none
/// of them after [`printable`].
fn printable_json(json: &str) -> Cow<'_, str> {
    if json.is_ascii() {
        return Cow::Borrowed(json);
    }
    let mut escaped = String::with_capacity(json.len());
    for c in json.chars() {
        if !c.is_ascii() && is_control(c) {
            escaped.push_str(&format!("\\u{:04x}", u32::from(c)));
        } else {
            escaped.push(c);
        }
    }
    Cow::Owned(escaped)
}

/// Returns `text` with control characters escaped.
pub fn printable(text: &str) -> Cow<'_, str> {
    if !text.chars().any(is_control) {
        return Cow::Borrowed(text);
    }
    Cow::Owned(text.chars().flat_map(|c| if is_control(c) { c.escape_default().collect() } else { vec![c] }).collect())
}

/// Returns `text` with control characters escaped, cut to `width` characters. A cut text ends with `…`.
pub fn shortened(text: &str, width: usize) -> String {
    let text = printable(text);
    if text.chars().count() <= width {
        return text.into_owned();
    }
    text.chars().take(width.saturating_sub(1)).chain(['…']).collect()
}

/// Returns the items with commas between them.
pub fn joined(items: &[impl ToString]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Returns a duration as short text: `0.4s`, `12s`, `3m05s`, `2h10m` or `4d`.
pub fn span(duration: Duration) -> String {
    let seconds = duration.as_secs();
    match seconds {
        0..10 => format!("{:.1}s", duration.as_secs_f64()),
        10..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        3_600..172_800 => format!("{}h{:02}m", seconds / 3_600, seconds % 3_600 / 60),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// Returns the time between two moments as text. Empty if one is missing.
pub fn span_between(from: Option<Timestamp>, to: Option<Timestamp>) -> String {
    match (from, to) {
        (Some(from), Some(to)) => span(to.since(from)),
        _ => String::new(),
    }
}

/// Returns the local time of day, such as `16:52:28`.
pub fn local_time(at: Timestamp) -> String {
    format_local(at, "%H:%M:%S")
}

pub fn local_date_and_time(at: Timestamp) -> String {
    format_local(at, "%Y-%m-%d %H:%M")
}

fn format_local(at: Timestamp, format: &str) -> String {
    let ms = i64::try_from(at.unix_ms()).unwrap_or(i64::MAX);
    let time = jiff::Timestamp::from_millisecond(ms).unwrap_or(jiff::Timestamp::MAX);
    time.to_zoned_datetime(jiff::tz::TimeZone::system()).strftime(format).to_string()
}

/// Prints each warning once, because many specs can have the same value.
pub fn warn(text: String) {
    static SHOWN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let warning = format!("warning: {text}");
    if SHOWN.lock().insert(text) {
        note(&warning);
    }
}

/// Returns `word`, quoted for a shell if necessary.
pub fn quoted(word: &str) -> String {
    // The library also quotes `=` and `,`, which are harmless in an argument, and would clutter each `--name=value`.
    let is_plain = !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:=@,".contains(c));
    // Only a NUL character cannot be quoted, and no argument of a program has one.
    if is_plain { word.to_owned() } else { shlex::try_quote(word).unwrap_or_default().into_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(printable("\x1b[2Jhello"), "\\u{1b}[2Jhello");
        assert_eq!(printable("héllo"), "héllo");
        assert_eq!(shortened("a\nb-and-more", 6), "a\\nb-…");
    }

    #[test]
    fn durations_are_short() {
        assert_eq!(span(Duration::from_millis(420)), "0.4s");
        assert_eq!(span(Duration::from_secs(59)), "59s");
        assert_eq!(span(Duration::from_secs(185)), "3m05s");
        assert_eq!(span(Duration::from_secs(7_800)), "2h10m");
        assert_eq!(span(Duration::from_secs(864_000)), "10d");
    }

    #[test]
    fn table_is_aligned_without_trailing_spaces() {
        let printer = Printer::plain(OutputForm::Table);
        let rows = vec![vec!["xyz".into(), "1".into()], vec!["x".into(), "22".into()]];
        assert_eq!(printer.format_table(&["A", "LONG"], &[], rows), "A    LONG\nxyz  1\nx    22");
    }

    /// Returns a table for a terminal with this number of columns.
    fn on_terminal(columns: usize) -> String {
        let printer = Printer { columns: Some(columns), ..Printer::plain(OutputForm::Table) };
        let row = ["3f2a9c0417be", "succeeded", "1.5GiB", "sh -c 'exit 0' and more"].map(str::to_owned).to_vec();
        printer.format_table(&["ID", "STATE", "MEMORY", "JOB"], &["JOB"], vec![row])
    }

    #[test]
    fn narrow_terminal_cuts_text_then_leaves_out_columns() {
        assert!(on_terminal(80).ends_with("3f2a9c0417be  succeeded  1.5GiB  sh -c 'exit 0' and more"));
        assert!(on_terminal(50).ends_with("3f2a9c0417be  succeeded  1.5GiB  sh -c 'e…and more"), "{}", on_terminal(50));
        assert!(on_terminal(45).ends_with("3f2a9c0417be  succeeded  sh -c 'ex…' and more"), "{}", on_terminal(45));
        assert_eq!(on_terminal(20), "ID  …\n3f2a9c0417be");
        assert_eq!(on_terminal(5), "ID  …\n3f2a…");
        for columns in 1..80 {
            let text = on_terminal(columns);
            assert!(
                text.lines().count() == 2 && text.lines().all(|line| measure_text_width(line) <= columns),
                "{text}"
            );
        }
    }

    #[test]
    fn wide_table_continues_below_instead_of_wrapping() {
        let printer = Printer { columns: Some(16), ..Printer::plain(OutputForm::Wide) };
        let table = printer.format_table(
            &["NAME", "STATE", "LABELS"],
            &[],
            vec![["a", "alive", "gpu=yes"].map(str::to_owned).to_vec()],
        );
        assert_eq!(table, "NAME  STATE\na     alive\n\nNAME  LABELS\na     gpu=yes");
    }

    #[test]
    fn long_values_are_wrapped_between_words() {
        let printer = Printer { columns: Some(30), ..Printer::plain(OutputForm::Table) };
        let text = printer.format_field("reason", 8, "no live node can run it: a has no gpu");
        assert_eq!(text, "reason    no live node can run\n          it: a has no gpu");
    }

    #[test]
    fn json_has_no_control_characters_beyond_ascii() {
        assert_eq!(printable_json("[\n\"ä\u{9b}2J\u{202e}\"]"), "[\n\"ä\\u009b2J\\u202e\"]");
    }
}
