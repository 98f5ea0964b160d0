//! Divides the text of a table into rows and cells.
//!
//! Valid CSV is read as RFC 4180 says. The crate `csv` repairs other text in silence, and then joins rows. Here, quotes count
//! only if they enclose a whole cell, apart from spaces. Any other quote is text.

use std::cmp::Ordering;

/// A row of the file.
#[derive(Debug, Default)]
pub(super) struct Record {
    /// The line in which the row begins, from 1.
    pub(super) line: usize,
    pub(super) cells: Vec<String>,
    /// For each cell, whether it had quotes around it.
    pub(super) quoted: Vec<bool>,
    /// Whether a space precedes some cell, as in `lr, seed`.
    pub(super) has_spaces: bool,
    /// The position of a cell that begins with a quote which does not enclose it.
    pub(super) stray_quote: Option<usize>,
}

impl Record {
    /// Whether the row reads like a title, such as `Sweep over lr, seed`.
    pub(super) fn is_prose(&self) -> bool {
        self.has_spaces && self.cells[0].trim().contains(' ')
    }

    pub(super) fn has_number_at(&self, at: usize) -> bool {
        self.cells.get(at).is_some_and(|cell| cell.trim().parse::<f64>().is_ok())
    }

    /// Whether the separator divides a value in brackets, such as `[64,64]`.
    pub(super) fn divides_brackets(&self) -> bool {
        let plain = self.cells.iter().zip(&self.quoted).filter(|(_, is_quoted)| !**is_quoted);
        let mut balances =
            plain.map(|(cell, _)| cell.matches(['[', '(', '{']).count().cmp(&cell.matches([']', ')', '}']).count()));
        balances.any(Ordering::is_gt) && balances.any(Ordering::is_lt)
    }

    pub(super) fn filled(&self) -> usize {
        self.cells.iter().filter(|cell| !cell.trim().is_empty()).count()
    }
}

/// Returns the rows that are not empty. The first line of a file from Excel may be `sep=;`.
pub(super) fn records_of(mut text: &str, separator: char) -> impl Iterator<Item = Record> {
    let (mut line, ends) = (1, [separator, '\n', '\r']);
    let records = std::iter::from_fn(move || {
        let mut record = (!text.is_empty()).then(|| Record { line, ..Record::default() })?;
        loop {
            let opened = text.trim_start_matches(' ').strip_prefix('"');
            let quoted =
                opened.and_then(until_closing_quote).filter(|(_, rest)| rest.is_empty() || rest.starts_with(ends));
            let (cell, rest) = quoted.unwrap_or_else(|| text.split_at(text.find(ends).unwrap_or(text.len())));
            record.has_spaces |= text.starts_with(' ');
            record.stray_quote =
                record.stray_quote.or((opened.is_some() && quoted.is_none()).then_some(record.cells.len()));
            record.cells.push(if quoted.is_some() { cell.replace("\"\"", "\"") } else { cell.to_owned() });
            record.quoted.push(quoted.is_some());
            line += cell.matches('\n').count() + usize::from(rest.starts_with('\n'));
            text = rest.get(1..).unwrap_or_default();
            if !rest.starts_with(separator) {
                return Some(record);
            }
        }
    });
    records.filter(|record| record.filled() > 0 && !(record.line == 1 && record.cells[0].starts_with("sep=")))
}

/// Returns the text before the first quote that is not doubled, and the text after that quote and its spaces.
fn until_closing_quote(text: &str) -> Option<(&str, &str)> {
    let mut end = text.find('"')?;
    while text[end + 1..].starts_with('"') {
        end += 2 + text[end + 2..].find('"')?;
    }
    Some((&text[..end], text[end + 1..].trim_start_matches(' ')))
}
