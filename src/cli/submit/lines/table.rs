//! Reads the CSV or TSV file of `submit --table`, as spreadsheets and people save it.
//!
//! - The separator is a comma, a semicolon or a tab: the one that gives the best header.
//! - The header is the row with the columns that the command names. The rows above it are a title.
//! - Empty rows, and empty columns without a name, are left out. Values stay as they are written.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use flockwork_model::array::Row;

/// If two separators fit equally well, the later one counts: a comma is more often a part of a value.
const SEPARATORS: [u8; 3] = *b",;\t";

/// The header is among the first rows that are not empty.
const MAX_TITLE_ROWS: usize = 20;

/// The content of a table file.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) columns: Vec<String>,
    /// The rows below the header, each with a cell for each column.
    pub(super) rows: Vec<Record>,
    /// The line of the header, if there is text above it.
    pub(super) header_below_title: Option<usize>,
}

/// A row of the file.
#[derive(Debug)]
pub(super) struct Record {
    /// The line in which the row begins, from 1.
    pub(super) line: usize,
    pub(super) cells: Vec<String>,
}

impl Record {
    fn filled(&self) -> usize {
        self.cells.iter().filter(|cell| !cell.trim().is_empty()).count()
    }
}

/// The file as one separator divides it.
struct Reading {
    records: Vec<Record>,
    /// The position of the header in `records`.
    header: usize,
    /// How many of the wanted columns the header has.
    matches: usize,
}

impl Reading {
    /// Returns `None` if all rows are empty.
    fn of(text: &str, separator: u8, wanted: &BTreeSet<String>) -> Option<Self> {
        let records = records_of(text, separator);
        let top = &records[..records.len().min(MAX_TITLE_ROWS)];
        let matches_in =
            |record: &Record| record.cells.iter().filter(|cell| wanted.contains(&cell.trim().to_lowercase())).count();
        let rank = |(at, record): (usize, &Record)| (matches_in(record), record.filled() > 1, Reverse(at));
        // A later row with several cells is no header for a single named column: its values have commas.
        let (matches, _, Reverse(header)) = top.iter().enumerate().map(rank).max()?;
        Some(Self { records, header, matches })
    }

    fn rank(&self) -> impl Ord + use<> {
        let header = &self.records[self.header];
        let is_regular = self.records[self.header..].iter().all(|record| record.cells.len() == header.cells.len());
        // With a comma as the separator, a row that begins with `0,1` has several cells too.
        let begins_with_name = header.cells[0].trim().parse::<f64>().is_err();
        (self.matches, header.filled() > 1, begins_with_name, is_regular, Reverse(header.line))
    }
}

/// Returns the rows that are not empty. The first line of a file from Excel may be `sep=;`.
fn records_of(text: &str, separator: u8) -> Vec<Record> {
    let mut builder = csv::ReaderBuilder::new();
    let reader = builder.delimiter(separator).has_headers(false).flexible(true).from_reader(text.as_bytes());
    // The source is valid UTF-8 in memory, and rows may have any length, so no read fails.
    let records = reader.into_records().flatten().map(|record| {
        let (line, byte) = record.position().map_or((1, 0), |at| (at.line() as usize, at.byte() as usize));
        let blank_lines = text.bytes().skip(byte).take_while(|byte| *byte == b'\n').count();
        Record { line: line + blank_lines, cells: record.iter().map(str::to_owned).collect() }
    });
    let is_directive = |record: &Record| record.line == 1 && record.cells[0].starts_with("sep=");
    records.filter(|record| record.filled() > 0 && !is_directive(record)).collect()
}

impl Table {
    /// Reads a table. `wanted` are the names that the command uses as columns, in lower case.
    ///
    /// # Errors
    /// The text says what is wrong, and in which line.
    pub(super) fn parse(text: &str, wanted: &BTreeSet<String>) -> Result<Self, String> {
        let readings = SEPARATORS.into_iter().filter_map(|separator| Reading::of(text, separator, wanted));
        let Reading { mut records, header: at, .. } = readings.max_by_key(Reading::rank).ok_or("it is empty")?;
        if let Some(last) = records.last().filter(|last| has_open_quote(text, last)) {
            return Err(format!("line {}: a quote is not closed", last.line));
        }
        let mut rows = records.split_off(at + 1);
        let Record { line, cells: names } = &records[at];
        // A header such as `lr, seed` shows that spaces only align the columns.
        let is_aligned = names.iter().any(|name| name.starts_with(' '));
        for row in &mut rows {
            if row.cells.iter().skip(names.len()).any(|cell| !cell.trim().is_empty()) {
                let (cells, columns) = (row.cells.len(), names.len());
                return Err(format!("line {}: it has {cells} cells, but the header has {columns}", row.line));
            }
            row.cells.resize(names.len(), String::new());
        }
        let is_used = |at: &usize| !names[*at].trim().is_empty() || rows.iter().any(|row| !row.cells[*at].is_empty());
        let used: Vec<usize> = (0..names.len()).filter(is_used).collect();
        let name_at = |at: &usize| match names[*at].trim() {
            "" => format!("column{}", at + 1),
            name => name.to_owned(),
        };
        let (columns, mut known): (Vec<String>, _) = (used.iter().map(name_at).collect(), BTreeSet::new());
        if let Some(twice) = columns.iter().find(|name| !known.insert(*name)) {
            return Err(format!("line {line}: two columns have the name `{twice}`"));
        }
        for row in &mut rows {
            let cell = |at: &usize| if is_aligned { row.cells[*at].trim() } else { &row.cells[*at] }.to_owned();
            row.cells = used.iter().map(cell).collect();
        }
        Ok(Self { columns, rows, header_below_title: (at > 0).then_some(*line) })
    }

    /// The inputs of the tasks.
    pub(super) fn lines(&self) -> Vec<String> {
        let names = || self.columns.iter().map(String::as_str);
        self.rows.iter().map(|row| Row::line_of(names().zip(row.cells.iter().map(String::as_str)))).collect()
    }
}

/// Whether the last cell of the file has swallowed the lines after it.
fn has_open_quote(text: &str, last: &Record) -> bool {
    let quotes: usize = text.lines().skip(last.line - 1).map(|line| line.matches('"').count()).sum();
    quotes % 2 == 1 && last.cells.last().is_some_and(|cell| cell.contains('\n'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(text: &str, wanted: &[&str]) -> Result<Vec<String>, String> {
        let table = Table::parse(text, &wanted.iter().map(|name| (*name).to_owned()).collect())?;
        Ok(table.lines().iter().map(|line| Row::shown(line)).collect())
    }

    #[test]
    fn all_forms_of_a_table_give_the_same_rows() {
        for text in [
            "lr,name\n\"0,1\",a b\n\"0,2\",\n",
            "lr;name\n0,1;a b\n0,2;",
            "lr;name\n0,1;a b\n0,2\n",
            "sep=;\nlr;name\n0,1;a b\n0,2\n",
            "lr\tname\n0,1\t\"a b\"\n\n0,2\t\n\t\n",
            "Sweep, 3rd try;;;\n;;;\n;lr;name;\n;0,1;a b;\n;;;\n;0,2;;\n",
            "Sweep\n\nlr ; name\n0,1; a b\n0,2;\n",
        ] {
            for wanted in [&["lr"][..], &[]] {
                assert_eq!(rows(text, wanted).unwrap(), ["lr=0,1 name=a b", "lr=0,2 name="], "{text:?} {wanted:?}");
            }
        }
    }

    #[test]
    fn named_columns_find_the_header() {
        assert_eq!(rows("lr\n0,1\n0,2\n", &["lr"]).unwrap(), ["lr=0,1", "lr=0,2"]);
        assert_eq!(rows("Author,Ana\nlr,seed\n1,2\n", &["seed"]).unwrap(), ["lr=1 seed=2"]);
        assert_eq!(rows(",a\n0,\" x\"\"\ny\"\n", &["a"]).unwrap(), ["column1=0 a= x\"\ny"]);
    }

    #[test]
    fn errors_name_their_line() {
        let error = |text| rows(text, &["a"]).unwrap_err();
        assert_eq!(error("a,b\n\n1,2,3\n"), "line 3: it has 3 cells, but the header has 2");
        assert_eq!(error("a,b\n1,\"2\n3,4\n"), "line 2: a quote is not closed");
        assert_eq!(error("a,b,a\n1,2,3\n"), "line 1: two columns have the name `a`");
        assert_eq!(error("\n\n"), "it is empty");
    }
}
