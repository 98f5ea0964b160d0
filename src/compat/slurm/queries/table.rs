//! Writes the tables of `squeue` and `sinfo`, by a format with letters (`%.18i %t`) or with names (`JobID:.18,State`).
//!
//! Slurm cuts a value to the width of its column. A job number is never cut, because the rest would name another job.
//! Its column grows instead.

use std::cmp::Ordering;

use clap::Args;
use flockwork_client::output::error::{Failure, Outcome, exit};
use flockwork_client::output::render::printable;
use flockwork_client::session::Session;

/// The width of a field that `--Format` names without a width.
const NAMED_FIELD_WIDTH: usize = 20;

/// The options that `squeue` and `sinfo` share.
#[derive(Debug, Clone, Args)]
pub(crate) struct TableFlags {
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
    /// Print no header
    #[arg(short = 'h', long)]
    noheader: bool,
    /// Columns by their letters, such as "%.20i %T"
    #[arg(short = 'o', long, allow_hyphen_values = true)]
    format: Option<String>,
    /// Columns by their names, such as JobID,State:12
    #[arg(short = 'O', long = "Format", value_name = "NAMES", conflicts_with = "format")]
    named_format: Option<String>,
    /// Print more columns
    #[arg(short, long)]
    pub(crate) long: bool,
    /// Letters of the fields to sort by, such as P,-V
    #[arg(short = 'S', long, value_name = "FIELDS", allow_hyphen_values = true)]
    sort: Option<String>,
    /// Only these partitions
    #[arg(short, long)]
    pub(crate) partition: Option<String>,
    // There is one cluster, no partition is hidden, and sizes are always in MiB.
    #[arg(short = 'M', long, alias = "cluster", hide = true)]
    clusters: Option<String>,
    #[arg(short, long, hide = true)]
    all: bool,
    #[arg(long, aliases = ["local", "noconvert"], hide = true)]
    hide: bool,
}

impl TableFlags {
    /// Reads the format and the order. `variable` is the environment variable that replaces `default_format`.
    pub(crate) fn table<Row>(
        &self,
        fields: &'static [Field<Row>],
        variable: &str,
        default_format: &str,
    ) -> Result<Table<Row>, Failure> {
        let from_environment = std::env::var(variable).ok().filter(|format| !format.is_empty() && !self.long);
        let format = self.format.as_deref().or(from_environment.as_deref()).unwrap_or(default_format);
        let (prefix, columns) = match &self.named_format {
            Some(names) => (String::new(), columns_by_name(fields, names)?),
            None => columns_by_letter(fields, format)?,
        };
        let order = self.sort.as_deref().map_or(Ok(Vec::new()), |letters| sort_keys(fields, letters))?;
        Ok(Table { prefix, columns, order, has_header: !self.noheader, has_date: self.long })
    }
}

/// How a table treats the values of a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FieldKind {
    Text,
    /// The value is never cut.
    JobNumber,
    /// The value needs further requests, which are only sent for tables with such a field.
    Detail,
    /// The value is about all nodes of a row together, so it does not divide them into rows.
    Total,
}

/// A value that a table can show for each of its rows.
pub(crate) struct Field<Row: 'static> {
    /// The letter for `--format`, or a space if there is none.
    letter: char,
    /// The name for `--Format`.
    name: &'static str,
    title: &'static str,
    kind: FieldKind,
    value: fn(&Row) -> String,
}

impl<Row> Field<Row> {
    pub(crate) const fn new(letter: char, name: &'static str, title: &'static str, value: fn(&Row) -> String) -> Self {
        Self { letter, name, title, kind: FieldKind::Text, value }
    }

    pub(crate) const fn with(self, kind: FieldKind) -> Self {
        Self { kind, ..self }
    }
}

/// A field, and how it is written.
struct Column<Row: 'static> {
    field: &'static Field<Row>,
    /// Width in characters. With 0, each value is as wide as it is.
    width: usize,
    /// Whether the column is at least as wide as its longest value.
    grows: bool,
    is_right: bool,
    /// The text between this column and the next one.
    suffix: String,
}

/// A format and an order for rows.
pub(crate) struct Table<Row: 'static> {
    prefix: String,
    columns: Vec<Column<Row>>,
    order: Vec<SortKey<Row>>,
    has_header: bool,
    /// Whether a line with the present time comes before the header.
    has_date: bool,
}

struct SortKey<Row: 'static> {
    field: &'static Field<Row>,
    is_descending: bool,
}

impl<Row> Table<Row> {
    pub(super) fn has_details(&self) -> bool {
        self.columns.iter().any(|column| column.field.kind == FieldKind::Detail)
    }

    /// Returns the values by which rows differ, without the totals.
    pub(super) fn distinct_values(&self, row: &Row) -> Vec<String> {
        let columns = self.columns.iter().filter(|column| column.field.kind != FieldKind::Total);
        columns.map(|column| (column.field.value)(row)).collect()
    }

    /// Returns the lines of the table. Rows that `--sort` does not tell apart keep their order.
    pub(crate) fn lines(&self, mut rows: Vec<Row>) -> Vec<String> {
        for SortKey { field, is_descending } in self.order.iter().rev() {
            rows.sort_by(|one, other| {
                let order = compare(&(field.value)(one), &(field.value)(other));
                if *is_descending { order.reverse() } else { order }
            });
        }
        let value = |column: &Column<Row>, row| printable(&(column.field.value)(row)).into_owned();
        let mut cells: Vec<Vec<String>> =
            rows.iter().map(|row| self.columns.iter().map(|column| value(column, row)).collect()).collect();
        let width_of = |(at, column): (usize, &Column<Row>)| {
            // Programs split lines at spaces, so a value must not touch the next column.
            let gap = usize::from(column.suffix.is_empty() && at + 1 < self.columns.len());
            let needed = cells.iter().filter(|_| column.grows).map(|row| row[at].chars().count() + gap);
            needed.fold(column.width, usize::max)
        };
        let widths: Vec<usize> = self.columns.iter().enumerate().map(width_of).collect();
        let mut lines = Vec::new();
        if self.has_header {
            lines.extend(self.has_date.then(|| jiff::ZonedDateTime::now().strftime("%a %b %d %T %Y").to_string()));
            cells.insert(0, self.columns.iter().map(|column| column.field.title.to_owned()).collect());
        }
        for row in cells {
            let mut line = self.prefix.clone();
            for ((column, width), value) in self.columns.iter().zip(&widths).zip(row) {
                line.push_str(&fitted(&value, *width, column.is_right));
                line.push_str(&column.suffix);
            }
            lines.push(line);
        }
        lines
    }
}

/// Compares texts, and the numbers in them by their values. So `node9` comes before `node10`.
pub(super) fn compare(one: &str, other: &str) -> Ordering {
    fn parts(text: &str) -> impl Iterator<Item = (usize, &[u8])> {
        let parts = text.as_bytes().chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit());
        parts.map(|part| (if part[0].is_ascii_digit() { part.len() } else { usize::MAX }, part))
    }
    // A time with more parts is longer: 1:00:00 comes after 59:00.
    let time_parts = |text: &str| {
        let is_time = text.bytes().all(|byte| byte.is_ascii_digit() || b":-".contains(&byte));
        if is_time { text.matches([':', '-']).count() } else { usize::MAX }
    };
    time_parts(one).cmp(&time_parts(other)).then_with(|| parts(one).cmp(parts(other)))
}

fn field_by_letter<Row>(fields: &'static [Field<Row>], letter: char) -> Result<&'static Field<Row>, Failure> {
    let with_letters = || fields.iter().filter(|field| field.letter != ' ');
    with_letters().find(|field| field.letter == letter).ok_or_else(|| {
        let all: Vec<String> = with_letters().map(|field| format!("%{}", field.letter)).collect();
        Failure::usage(format!("the field `%{letter}` is not supported"))
            .with_hint(format!("fields: {}", all.join(" ")))
    })
}

/// Reads `.18` at the beginning of `text`. Returns whether values are at the right, the width, and the rest of the text.
fn read_width(text: &str) -> Result<(bool, usize, &str), Failure> {
    let (is_right, text) = text.strip_prefix('.').map_or((false, text), |rest| (true, rest));
    let (digits, rest) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let width = if digits.is_empty() { Ok(0) } else { digits.parse::<u16>() };
    let width = width.map_err(|_| Failure::usage(format!("the width {digits} is above {}", u16::MAX)))?;
    Ok((is_right, width.into(), rest))
}

/// Reads a format such as `%.18i %t`. Returns the text before the first column, and the columns.
fn columns_by_letter<Row>(fields: &'static [Field<Row>], format: &str) -> Result<(String, Vec<Column<Row>>), Failure> {
    if format == "%all" {
        let letters = fields.iter().filter(|field| field.letter != ' ').map(|field| format!("%{}", field.letter));
        return columns_by_letter(fields, &letters.collect::<Vec<_>>().join("|"));
    }
    let (mut prefix, mut columns) = (String::new(), Vec::<Column<Row>>::new());
    let mut rest = format;
    loop {
        let text = columns.last_mut().map_or(&mut prefix, |column| &mut column.suffix);
        let Some((before, after)) = rest.split_once('%') else {
            text.push_str(rest);
            return Ok((prefix, columns));
        };
        text.push_str(before);
        if let Some(after) = after.strip_prefix('%') {
            text.push('%');
            rest = after;
            continue;
        }
        let (is_right, width, after) = read_width(after)?;
        // `%#P` is as wide as its longest value.
        let (fits, after) = after.strip_prefix('#').map_or((false, after), |after| (true, after));
        let mut characters = after.chars();
        let unfinished = || Failure::usage(format!("the format `{format}` ends within a field"));
        let field = field_by_letter(fields, characters.next().ok_or_else(unfinished)?)?;
        let width = if fits { field.title.len() } else { width };
        let grows = fits || (width > 0 && field.kind == FieldKind::JobNumber);
        columns.push(Column { field, width, grows, is_right, suffix: String::new() });
        rest = characters.as_str();
    }
}

/// Reads a format such as `JobID,State:.10|`.
fn columns_by_name<Row>(fields: &'static [Field<Row>], format: &str) -> Result<Vec<Column<Row>>, Failure> {
    let read = |part: &str| {
        let (name, layout) = part.split_once(':').map_or((part, None), |(name, layout)| (name, Some(layout)));
        let field = fields.iter().find(|field| field.name.eq_ignore_ascii_case(name)).ok_or_else(|| {
            let all: Vec<&str> = fields.iter().map(|field| field.name).collect();
            Failure::usage(format!("the field `{name}` is not supported"))
                .with_hint(format!("fields: {}", all.join(" ")))
        })?;
        let (is_right, width, suffix) = layout.map_or(Ok((false, NAMED_FIELD_WIDTH, "")), read_width)?;
        let grows = width > 0 && field.kind == FieldKind::JobNumber;
        Ok(Column { field, width, grows, is_right, suffix: suffix.to_owned() })
    };
    format.split(',').filter(|part| !part.is_empty()).map(read).collect()
}

/// Reads an order such as `P,-V`.
fn sort_keys<Row>(fields: &'static [Field<Row>], letters: &str) -> Result<Vec<SortKey<Row>>, Failure> {
    let (mut keys, mut is_descending) = (Vec::new(), false);
    for character in letters.chars() {
        if !matches!(character, ',' | '+' | '-') {
            keys.push(SortKey { field: field_by_letter(fields, character)?, is_descending });
        }
        is_descending = character == '-';
    }
    Ok(keys)
}

/// Cuts or fills `value` to a width. A width of 0 keeps the value.
pub(super) fn fitted(value: &str, width: usize, is_right: bool) -> String {
    if width == 0 {
        return value.to_owned();
    }
    let cut: String = value.chars().take(width).collect();
    let spaces = " ".repeat(width - cut.chars().count());
    if is_right { spaces + &cut } else { cut + &spaces }
}

/// Whether an option with a list such as `a,b` accepts `value`. An absent option accepts every value.
pub(crate) fn accepts(list: Option<&str>, value: &str) -> bool {
    list.is_none_or(|list| list.split(',').any(|entry| entry == value))
}

/// Returns Slurm's word for an empty value.
pub(super) fn or_null(value: &str) -> String {
    if value.is_empty() { "(null)" } else { value }.to_owned()
}

/// Prints lines. An empty list prints nothing.
pub(crate) fn print(session: &Session, lines: &[String]) -> Outcome {
    if !lines.is_empty() {
        session.printer.line(&lines.join("\n"))?;
    }
    Ok(exit::SUCCESS)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    type Row = (u64, &'static str);

    const FIELDS: &[Field<Row>] = &[
        Field::new('i', "JobID", "JOBID", |row: &Row| row.0.to_string()).with(FieldKind::JobNumber),
        Field::new('j', "Name", "NAME", |row| row.1.to_owned()),
    ];

    fn table(options: &[&str]) -> Result<String, String> {
        #[derive(Parser)]
        #[command(no_binary_name = true, disable_help_flag = true)]
        struct Arguments {
            #[command(flatten)]
            flags: TableFlags,
        }
        let table = Arguments::parse_from(options).flags.table(FIELDS, "NO_FORMAT", "%i");
        Ok(table.map_err(|failure| failure.message)?.lines(vec![(1_234_567, "long name"), (17, "b")]).join("/"))
    }

    #[test]
    fn texts_are_cut_and_job_numbers_are_not() {
        assert_eq!(table(&["-ho", "%i|%j"]).unwrap(), "1234567|long name/17|b");
        assert_eq!(table(&["-o", "<%.5i %3j> 5%%"]).unwrap(), "<  JOBID NAM> 5%/<1234567 lon> 5%/<     17 b  > 5%");
        assert_eq!(table(&["-hO", "jobid:7,name:.2|,Name:"]).unwrap(), "1234567 lo|long name/17       b|b");
        assert_eq!(table(&["-ho", "%#j"]).unwrap(), "long name/b        ");
    }

    #[test]
    fn wrong_formats_are_refused() {
        for (option, format) in [("-o", "%q"), ("-o", "%.5"), ("-o", "%"), ("-O", "nonsense"), ("-S", "q")] {
            assert!(table(&[option, format]).unwrap_err().contains(format), "{format}");
        }
        assert!(table(&["-o", "%99999999999i"]).unwrap_err().contains("width"));
    }

    #[test]
    fn numbers_and_times_are_sorted_by_value() {
        assert_eq!(table(&["-hS", "i"]).unwrap(), "17/1234567");
        assert_eq!(table(&["-hS", "-j,i"]).unwrap(), "1234567/17");
        let times = ["9:00", "59:00", "1:00:00", "1-00:00:00", "UNLIMITED"];
        assert!(times.is_sorted_by(|one, next| compare(one, next).is_lt()));
        assert!(compare("node9", "node10").is_lt());
    }
}
