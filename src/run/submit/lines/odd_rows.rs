//! Finds the rows of a table that are probably meant for its readers: totals, units, further headers and titles.
//!
//! These are guesses, so they only cause warnings.

use super::records::Record;

const TOTALS: [&str; 4] = ["total", "totals", "subtotal", "grand total"];

/// These labels are also usual values, so they count only if a number confirms them.
const AGGREGATES: [&str; 5] = ["", "sum", "mean", "average", "all"];

/// Usual values in a column of numbers.
const PLACEHOLDERS: [&str; 8] = ["", "-", "none", "null", "na", "n/a", "auto", "default"];

fn is_among(cell: &str, words: &[&str]) -> bool {
    let cell = cell.trim().trim_end_matches(':');
    words.iter().any(|word| cell.eq_ignore_ascii_case(word))
}

/// Also reads a decimal comma.
fn number_at(row: &Record, at: usize) -> Option<f64> {
    row.cells.get(at)?.trim().replace(',', ".").parse().ok()
}

/// Returns a row that is labelled as a total, or a last row with the sum or the mean of a column.
pub(super) fn totals(rows: &[Record]) -> Option<&Record> {
    let (last, above) = rows.split_last()?;
    let label = rows.iter().filter_map(|row| row.cells.iter().position(|cell| !cell.trim().is_empty())).min()?;
    let has_label = |row: &Record, words: &[&str]| row.cells.get(label).is_some_and(|cell| is_among(cell, words));
    let sums_up = |at: usize| {
        let Some(value) = number_at(last, at) else { return false };
        let sum: f64 = above.iter().filter_map(|row| number_at(row, at)).sum();
        let is_close = |other: f64| (other - value).abs() <= value.abs() / 1_000.0;
        !number_at(&rows[0], at).is_some_and(is_close) && (is_close(sum) || is_close(sum / above.len() as f64))
    };
    if above.len() > 1 && has_label(last, &AGGREGATES) && (0..last.cells.len()).any(sums_up) {
        return Some(last);
    }
    rows[1..].iter().find(|row| row.filled() > 1 && has_label(row, &TOTALS))
}

/// Returns a row that has words, and no number, in the columns where most rows have numbers.
pub(super) fn words_among_numbers(rows: &[Record], columns: usize) -> Option<&Record> {
    let sample = &rows[..rows.len().min(super::table::SAMPLE_ROWS)];
    let has_numbers = |at: &usize| 2 * sample.iter().filter_map(|row| number_at(row, *at)).count() > sample.len();
    let numeric: Vec<usize> = (0..columns).filter(has_numbers).collect();
    let is_word = |cell: &String| {
        !cell.trim().starts_with(|first: char| first.is_ascii_digit()) && !is_among(cell, &PLACEHOLDERS)
    };
    rows.iter().find(|row| {
        numeric.iter().all(|at| number_at(row, *at).is_none())
            && numeric.iter().any(|at| row.cells.get(*at).is_some_and(is_word))
    })
}

/// Returns the first row if it could be the header, and the chosen header is written unlike the rows.
pub(super) fn header_below<'a>(header: &Record, rows: &'a [Record]) -> Option<&'a Record> {
    let [first, second, ..] = rows else { return None };
    let is_name = |cell: &String| cell.trim().chars().all(|letter| letter.is_alphabetic() || letter == '_');
    let is_set_apart = first.line - header.line > second.line - first.line;
    let is_prose =
        header.has_spaces && !first.has_spaces || header.filled() == 1 && header.cells[0].trim().contains(' ');
    let is_short = !header.cells[0].is_empty() && header.filled() < first.filled();
    (first.cells.iter().all(is_name) && (is_set_apart || is_prose || is_short)).then_some(first)
}
