//! Reads the CSV or TSV file of `submit --table`, as spreadsheets and people save it.
//!
//! - The separator is a comma, a semicolon or a tab: the one that gives the best header.
//! - The header is the row with the columns that the command names. The rows above it are a title.
//! - If no name decides, the first row is the header, unless it looks like the title of a wider table.
//! - Empty rows, and empty columns without a name, are left out. Values stay as they are written.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::odd_rows;
use super::records::{Record, records_of};
use flockwork_client::settings::text::MAX_LIST_BYTES;
use flockwork_model::array::Row;

/// If two separators fit equally well, the later one counts: a comma is more often a part of a value.
const SEPARATORS: [char; 3] = [',', ';', '\t'];

/// So many rows decide the separator, and show the columns of a large file.
pub(super) const SAMPLE_ROWS: usize = 500;

/// The header is among the first rows that are not empty.
const MAX_TITLE_ROWS: usize = 20;

/// All rows are in memory during a submit. So many take about 1 GiB.
const MAX_ROWS: usize = 2_000_000;
const MAX_CELLS: usize = 10_000_000;

/// The content of a table file.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) columns: Vec<String>,
    /// The rows below the header, each with a cell for each column.
    pub(super) rows: Vec<Record>,
    /// The line of the header, if there is text above it.
    pub(super) header_below_title: Option<usize>,
    /// Warnings about rows that may be meant in another way. Each begins with its line.
    pub(super) doubts: Vec<String>,
}

/// The first rows of the file, as one separator divides them.
struct Reading {
    separator: char,
    records: Vec<Record>,
    /// The position of the header in `records`.
    header: usize,
    /// How many of the wanted columns the header has.
    matches: usize,
    /// The line of another row that may be the header.
    rival: Option<usize>,
}

fn matches_in(record: &Record, wanted: &BTreeSet<String>) -> usize {
    record
        .cells
        .iter()
        .map(|cell| cell.trim().to_lowercase())
        .filter(|cell| wanted.contains(cell))
        .collect::<BTreeSet<_>>()
        .len()
}

impl Reading {
    /// Returns `None` if all rows are empty.
    fn of(text: &str, separator: char, wanted: &BTreeSet<String>) -> Option<Self> {
        let records: Vec<Record> = records_of(text, separator).take(SAMPLE_ROWS).collect();
        // pandas numbers the columns that have no names. Below a single name, `0,1` is rather a decimal number.
        let has_names = |at: usize, record: &Record| match (at, records.get(at + 1)) {
            _ if !record.has_number_at(0) => true,
            (0, Some(next)) if next.filled() <= record.filled() => true,
            (_, Some(next)) => {
                !next.has_number_at(0) && (0..).zip(&record.cells).all(|(at, cell)| cell.parse() == Ok(at))
            }
            (_, None) => false,
        };
        let rank = |(at, record): (usize, &Record)| {
            let matches = matches_in(record, wanted);
            (matches, matches == 0 || !record.is_prose(), record.filled() > 1 && has_names(at, record), Reverse(at))
        };
        // A later row with several cells is no header for a single named column: its values have commas.
        let (matches, .., Reverse(header)) = records.iter().take(MAX_TITLE_ROWS).enumerate().map(rank).max()?;
        let first = &records[0];
        let may_be_one_column = header > 0 && first.cells.len() == 1 && matches_in(first, wanted) == matches;
        let mut reading = Self { separator, records, header, matches, rival: None };
        if may_be_one_column {
            reading.choose_title_or_column();
        }
        Some(reading)
    }

    /// Decides whether a first row with one cell is a title, or the name of a column whose values contain the separator.
    fn choose_title_or_column(&mut self) {
        let (first, header, rows) = (&self.records[0], &self.records[self.header], &self.records[self.header + 1..]);
        let wide = rows.iter().filter(|row| row.cells.len() > 1).count();
        let is_table = 2 * wide >= rows.len();
        let names_numbers = |at| !header.has_number_at(at) && rows.first().is_some_and(|row| row.has_number_at(at));
        let is_set_apart = first.cells[0].starts_with('#') || self.records[self.header - 1].line + 1 < header.line;
        if is_table && (is_set_apart || (0..header.cells.len()).any(names_numbers)) {
            return;
        }
        // A title has several words, and a comma in a sentence has a space after it.
        let looks_like_title =
            first.cells[0].split_whitespace().count() > 2 || !header.has_spaces && wide == rows.len();
        if self.matches == 0 && is_table && wide > 0 && looks_like_title {
            self.rival = Some(first.line);
        } else {
            (self.rival, self.header) = ((is_table && self.matches == 0).then_some(header.line), 0);
        }
    }

    fn rank(&self) -> impl Ord + use<> {
        let header = &self.records[self.header];
        let is_regular = self.records[self.header..].iter().all(|record| record.cells.len() == header.cells.len());
        // With a comma as the separator, a row that begins with `0,1` has several cells too.
        let begins_with_name = !header.has_number_at(0);
        (
            self.matches,
            self.matches == 0 || !header.is_prose(),
            header.filled() > 1,
            begins_with_name,
            is_regular,
            header.cells.len() > 1,
            Reverse(header.line),
        )
    }
}

impl Table {
    /// Reads a table. `wanted` are the names that the command uses as columns, in lower case.
    ///
    /// # Errors
    /// The text says what is wrong, and in which line.
    pub(super) fn parse(text: &str, wanted: &BTreeSet<String>, max_rows: usize) -> Result<Self, String> {
        let readings = SEPARATORS.into_iter().filter_map(|separator| Reading::of(text, separator, wanted));
        let readings: Vec<Reading> = readings.collect();
        let reading = readings.iter().max_by_key(|reading| reading.rank()).ok_or("it is empty")?;
        let (at, header) = (reading.header, &reading.records[reading.header]);
        let below_header = || records_of(text, reading.separator).skip(at + 1).take(max_rows);
        check_size(header, below_header())?;
        let mut rows: Vec<Record> = below_header().collect();
        // Programs that write tabs often know no quoting.
        let has_open_quote = |row: &&Record| {
            reading.separator != '\t' && row.stray_quote.is_some_and(|at| row.cells[at].matches('"').count() % 2 == 1)
        };
        if let Some(row) = [header].into_iter().chain(&rows).find(has_open_quote) {
            return Err(format!("line {}: a quote is not closed", row.line));
        }
        let mut doubts = doubts_about(reading, &rows, wanted);
        let of_others = readings.iter().find_map(|other| other.rival).filter(|_| header.cells.len() == 1);
        let below = if reading.matches == 0 { odd_rows::header_below(header, &rows) } else { None };
        if let Some(rival) =
            reading.rival.or(of_others).or(below.map(|row| row.line)).filter(|rival| *rival != header.line)
        {
            let line = header.line;
            doubts.push(format!(
                "line {line}: it counts as the header; if line {rival} is, name one of its columns in the command"
            ));
        }
        // pandas writes a missing value in this way.
        let missing = text.lines().position(|line| line == "\"\"").filter(|_| header.cells.len() == 1);
        doubts.extend(missing.map(|at| format!("line {}: its only cell is empty, so it is no task", at + 1)));
        // A header such as `lr, seed` shows that spaces only align the columns.
        let Record { line, cells: names, has_spaces: is_aligned, .. } = header;
        // Some programs end each row with a separator.
        let are_all_longer = rows.iter().all(|row| row.cells.len() > names.len() && !row.divides_brackets());
        for row in &mut rows {
            let extra = row.cells.get(names.len()..).unwrap_or_default();
            if extra.iter().any(|cell| !are_all_longer || !cell.trim().is_empty()) {
                let (cells, columns) = (row.cells.len(), names.len());
                return Err(format!(
                    "line {}: it has {cells} cells, but the header has {columns}: put quotes around a value that \
                     contains the separator, or delete the further cells",
                    row.line
                ));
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
            let cell = |at: &usize| {
                if *is_aligned && row.quoted.get(*at) != Some(&true) { row.cells[*at].trim() } else { &row.cells[*at] }
                    .to_owned()
            };
            row.cells = used.iter().map(cell).collect();
        }
        Ok(Self { columns, rows, doubts, header_below_title: (at > 0).then_some(*line) })
    }

    /// The inputs of the tasks.
    pub(super) fn lines(&self) -> Vec<String> {
        let names = || self.columns.iter().map(String::as_str);
        self.rows.iter().map(|row| Row::line_of(names().zip(row.cells.iter().map(String::as_str)))).collect()
    }
}

/// Refuses a table before its rows fill the memory. The input of each task repeats the names of the columns.
fn check_size(header: &Record, rows: impl Iterator<Item = Record>) -> Result<(), String> {
    let bytes_of = |row: &Record| row.cells.iter().map(String::len).sum::<usize>();
    let (mut cells, mut bytes, names) = (0, 0, bytes_of(header));
    for (at, row) in rows.enumerate() {
        cells += row.cells.len().max(header.cells.len());
        bytes += names + bytes_of(&row);
        if at >= MAX_ROWS || cells > MAX_CELLS || bytes > MAX_LIST_BYTES {
            let limits = format!("{MAX_ROWS} rows, {MAX_CELLS} cells and {} GiB", MAX_LIST_BYTES >> 30);
            return Err(format!("line {}: a table may have {limits}; split it before this line", row.line));
        }
    }
    Ok(())
}

/// Names the first row of each kind that has a second reading.
fn doubts_about(reading: &Reading, rows: &[Record], wanted: &BTreeSet<String>) -> Vec<String> {
    let header = &reading.records[reading.header];
    let is_comment = |row: &Record| !row.quoted[0] && row.cells[0].trim_start().starts_with('#');
    let joins_rows =
        |cell: &String| cell.contains('\n') && cell.matches(reading.separator).count() + 1 >= header.cells.len();
    let joins_cells = |row: &&Record| {
        row.cells.len() < header.cells.len() && row.cells.iter().any(|cell| cell.contains(reading.separator))
    };
    let repeats_names = |row: &Record| {
        row.cells.len() == header.cells.len()
            && row.cells.iter().zip(&header.cells).all(|(cell, name)| cell.trim().eq_ignore_ascii_case(name.trim()))
    };
    let is_like_header =
        |row: &&Record| repeats_names(row) || reading.matches > 0 && matches_in(row, wanted) >= reading.matches;
    let mut found = vec![
        (
            Some(header).filter(|header| reading.matches == 0 && header.has_number_at(0)),
            "it begins with a number, but counts as the header",
        ),
        (
            rows.iter().find(|row| row.divides_brackets()),
            "its cells may have shifted; put quotes around a value that contains the separator",
        ),
        (
            Some(header).filter(|it| is_comment(it) && it.cells[0].len() > 1),
            "it begins with #, but counts as the header",
        ),
        (rows.iter().find(|row| is_comment(row)), "it begins with #, but runs as a task; delete it if it is a comment"),
        (rows.iter().find(joins_cells), "it has too few cells, and one in quotes contains the separator"),
        (rows.iter().find(is_like_header), "it looks like a header, but runs as a task; an earlier line is the header"),
        (
            rows.iter().find(|row| row.stray_quote.is_some()),
            "a quote does not enclose its whole cell, so it stays text",
        ),
        (
            rows.iter().find(|row| row.cells.iter().any(joins_rows)),
            "a cell in quotes continues in the next line, which is no task of its own",
        ),
    ];
    for (odd, doubt) in [
        (odd_rows::totals(rows), "it looks like a row of totals, but runs as a task"),
        (
            odd_rows::words_among_numbers(rows, header.cells.len()),
            "it has words where other rows have numbers, but runs as a task; delete it if it has units or names",
        ),
    ] {
        let line = odd.map(|row| row.line);
        if found.iter().all(|(named, _)| named.map(|row| row.line) != line) {
            found.push((odd, doubt));
        }
    }
    found.into_iter().filter_map(|(row, doubt)| Some(format!("line {}: {doubt}", row?.line))).collect()
}

#[cfg(test)]
mod tests {
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn rows(text: &str, wanted: &[&str]) -> Result<Vec<String>, String> {
        let table = Table::parse(text, &wanted.iter().map(|name| (*name).to_owned()).collect(), usize::MAX)?;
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
    fn row_of_numbers_is_no_header() {
        assert_eq!(rows(",a\n0,x\n", &[]).unwrap(), ["column1=0 a=x"]);
        assert_eq!(rows("a\n0,1\n", &[]).unwrap(), ["a=0,1"]);
    }

    #[test]
    fn named_columns_find_the_header() {
        assert_eq!(rows("lr\n0,1\n0,2\n", &["lr"]).unwrap(), ["lr=0,1", "lr=0,2"]);
        assert_eq!(rows("Author,Ana\nlr,seed\n1,2\n", &["seed"]).unwrap(), ["lr=1 seed=2"]);
        assert_eq!(rows(",a\n0,\" x\"\"\ny\"\n", &["a"]).unwrap(), ["column1=0 a= x\"\ny"]);
    }

    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Writer {
        Pandas,
        Spreadsheet,
        QuoteAll,
        Cut,
        Person,
    }

    impl Writer {
        fn write(self, rows: &[Vec<&str>], separator: char) -> String {
            let by_hand = |cell: &&str| match cell.contains([separator, '"', '\n', ' ']) {
                true => format!("\"{}\"", cell.replace('"', "\"\"")),
                false => (*cell).to_owned(),
            };
            let style = match self {
                Self::Cut => return rows.iter().map(|row| row.join("\t") + "\n").collect(),
                Self::Person => {
                    return rows
                        .iter()
                        .map(|row| Vec::from_iter(row.iter().map(by_hand)).join(&format!("{separator} ")) + "\n\n")
                        .collect();
                }
                Self::QuoteAll => csv::QuoteStyle::Always,
                Self::Pandas | Self::Spreadsheet => csv::QuoteStyle::Necessary,
            };
            let mut writer =
                csv::WriterBuilder::new().delimiter(separator as u8).quote_style(style).from_writer(Vec::new());
            let margin = (self == Self::Spreadsheet).then_some(&"");
            rows.iter().for_each(|row| writer.write_record(margin.into_iter().chain(row).chain(margin)).unwrap());
            String::from_utf8(writer.into_inner().unwrap()).unwrap()
        }
    }

    #[test]
    fn random_tables_give_their_rows_or_a_message_with_the_line() {
        let cells = [
            "1",
            "0,5",
            "",
            "a b",
            " x ",
            "größe",
            "a;b",
            "\"Great",
            "5\"",
            "the \"best\" one",
            "\"A\" side",
            "#3",
            "two\nlines",
            "a\tb",
        ];
        let (mut excused, seeds) = (0, 3_000);
        for seed in 0..seeds {
            let rng = &mut rand::rngs::StdRng::seed_from_u64(seed);
            let writer = *[Writer::Pandas, Writer::Spreadsheet, Writer::QuoteAll, Writer::Cut, Writer::Person]
                .choose(rng)
                .unwrap();
            let (names, cells) = (
                &["seed", "optim.lr", "file name", "b"][..rng.random_range(1..=4)],
                &cells[..if writer == Writer::Cut { 12 } else { 14 }],
            );
            let mut rows = vec![names.to_vec()];
            for _ in 0..rng.random_range(1..6) {
                rows.push(names.iter().map(|_| *cells.choose(rng).unwrap()).collect());
            }
            let title = ["", "", "Sweep\n", "# sweep over lr, seed\n", "Third try; seed\n\n"].choose(rng).unwrap();
            let text = format!("{title}{}", writer.write(&rows, *SEPARATORS.choose(rng).unwrap()));
            rows.retain(|row| !row.concat().is_empty());
            let read = Table::parse(&text, &["seed".to_owned()].into(), usize::MAX);
            if read.as_ref().is_ok_and(|it| it.columns == names && it.rows.iter().map(|row| &row.cells).eq(&rows[1..]))
            {
                continue;
            }
            let is_ambiguous = writer == Writer::Cut && text.contains("\"Great") && text.contains("5\"");
            let message = read.as_ref().map_or_else(Clone::clone, |table| table.doubts.concat());
            assert!(is_ambiguous && message.starts_with("line "), "seed {seed}, {writer:?}: {text:?} gives {read:?}");
            excused += 1;
        }
        assert!((1..seeds / 20).contains(&excused), "{excused}");
    }

    #[test]
    fn doubtful_rows_run_with_a_warning() {
        for row in ["#2,3", "[64,64]", "b,a", "\"x\" y,1", "1,\"x\n2,y\""] {
            let table = Table::parse(&format!("a,b\n0,1\n{row}\n"), &["a".to_owned()].into(), usize::MAX).unwrap();
            assert!(table.rows.len() == 2 && table.doubts.concat().starts_with("line 3: "), "{table:?}");
        }
    }

    #[test]
    fn rows_for_readers_get_one_warning() {
        for (text, start) in [
            ("name,n\na,1\nb,2\nTotal:,3\n", "line 4: it looks like a row of totals"),
            ("name,n\n,0\na,1\nTotal,1\n", "line 4: it looks like a row of totals"),
            ("name;n\na;0,1\nb;0,2\n;0,3\n", "line 4: it looks like a row of totals"),
            ("name,mass\n,kg\na,1\nb,2\n", "line 2: it has words"),
            ("lr,seed\n1,2\n3,4\nrate,run\n5,6\n", "line 4: it has words"),
            ("opt,size\nadam,small\nOpt,Size\n", "line 3: it looks like a header"),
            ("Sweep, May\nopt,size\nadam,small\n", "line 1: it counts as the header; if line 2"),
            ("Samples\n\nname\nliver\n", "line 1: it counts as the header; if line 3"),
            ("My samples\nname\nliver\n", "line 1: it counts as the header; if line 2"),
            ("pool,seed\nmax,1\nsum,1\nmean,1\n", ""),
            ("depth\n3\n5\nNone\n", ""),
            ("file name\na.txt\nb.txt\n", ""),
        ] {
            let doubts = Table::parse(text, &BTreeSet::new(), usize::MAX).unwrap().doubts;
            assert_eq!(doubts.len(), usize::from(!start.is_empty()), "{text:?}: {doubts:?}");
            assert!(doubts.concat().starts_with(start), "{text:?}: {doubts:?}");
        }
    }

    #[test]
    fn errors_name_their_line() {
        let error = |text| rows(text, &["a"]).unwrap_err();
        for text in ["a,b\n\n1,2,3\n", "a,b\n0,1\n1,5,\n", "a,b\n\n[64,64],\n"] {
            assert!(error(text).starts_with("line 3: it has 3 cells, but the header has 2: put quotes"), "{text:?}");
        }
        assert_eq!(error("a,b\n1,\"2\n3,4\n"), "line 2: a quote is not closed");
        assert_eq!(error("a,b,a\n1,2,3\n"), "line 1: two columns have the name `a`");
        assert_eq!(error("\n\n"), "it is empty");
    }

    #[test]
    fn first_line_is_the_header_unless_it_looks_like_a_title() {
        for (text, wanted, columns, count, has_doubt) in [
            ("0,1\nadam,small\nsgd,large\n", "", "0 1", 2, true),
            ("0,1\nadam,0\nsgd,1\n", "0", "0 1", 2, true),
            ("Sweep\n\n0,1\nadam,small\n", "", "0 1", 1, true),
            ("prompt\na cat, sitting\na dog\n", "", "prompt", 2, false),
            ("prompt\na dog\nred,green\n", "", "prompt", 2, true),
            ("name\nSmith, Jo\nDoe, Al\n", "", "name", 2, true),
            ("tag\nday,tag\na,b\n", "tag", "tag", 2, false),
            ("Sweep\nlr, seed\n1, 2\n", "", "lr seed", 1, false),
            ("Sweep\nopt,size\nadam,small\n", "", "opt size", 1, true),
            ("2026,May\na,b,c\nx,y,z\n", "", "a b c", 1, false),
            ("a,b\n1,2,\n3,4,\n", "", "a b", 2, false),
        ] {
            let table =
                Table::parse(text, &wanted.split_whitespace().map(str::to_owned).collect(), usize::MAX).unwrap();
            let read = (&*table.columns.join(" "), table.rows.len(), !table.doubts.is_empty());
            assert_eq!(read, (columns, count, has_doubt), "{text:?}");
        }
    }

    #[test]
    fn endless_table_is_refused_at_each_limit() {
        for (columns, name_bytes, line) in [(1, 1, 2_000_001), (100, 1, 100_001), (1, 1 << 20, 1_025)] {
            let header = Record { cells: vec!["x".repeat(name_bytes); columns], ..Record::default() };
            let error = check_size(&header, (1..).map(|line| Record { line, ..Record::default() })).unwrap_err();
            assert!(error.starts_with(&format!("line {line}: a table may have")), "{error}");
        }
    }
}
