//! Fits the columns of a table into the width of a terminal.

use std::borrow::Cow;

use console::{measure_text_width, truncate_str};

/// The number of spaces between two columns of a table.
pub(super) const GAP: usize = 2;

/// The minimum width of a column with free text. Other columns are left out before it gets narrower.
pub(super) const MIN_TEXT_WIDTH: usize = 16;

/// Minor columns are left out before commands get narrower than this.
const WANTED_COMMAND_WIDTH: usize = 32;

/// A column of a table.
#[derive(Debug, Clone, Copy)]
pub(super) struct Column {
    /// Index of the column in a row.
    at: usize,
    pub(super) width: usize,
    is_text: bool,
    /// Has commands, of which similar ones often differ only at the end.
    is_command: bool,
    /// Makes room for commands.
    is_minor: bool,
}

impl Column {
    pub(super) fn new(at: usize, title: &str, is_text: bool) -> Self {
        let (is_command, is_minor) = (is_text && title == "JOB", matches!(title, "ATTEMPT" | "AGE"));
        Self { at, width: text_width(title), is_text, is_command, is_minor }
    }
}

/// Spreads the columns over tables that fit into `total_width`. Each begins with the first column.
pub(super) fn split_columns(columns: &[Column], total_width: usize) -> Vec<Vec<Column>> {
    let mut tables = vec![Vec::<Column>::new()];
    for column in columns {
        let has_room = |table: &&mut Vec<Column>| {
            table.len() < 2 || table.iter().map(|it| it.width + GAP).sum::<usize>() + column.width <= total_width
        };
        match tables.last_mut().filter(has_room) {
            Some(table) => table.push(*column),
            None => tables.push(vec![columns[0], *column]),
        }
    }
    tables
}

/// Returns the columns that fit into `total_width`, with their new widths.
pub(super) fn fit_columns(mut columns: Vec<Column>, total_width: usize) -> Vec<Column> {
    let needed = |columns: &[Column], width: &dyn Fn(&Column) -> usize| {
        columns.iter().map(width).sum::<usize>() + GAP * columns.len().saturating_sub(1)
    };
    let shortest = |column: &Column| if column.is_text { column.width.min(MIN_TEXT_WIDTH) } else { column.width };
    let wanted =
        |column: &Column| if column.is_command { column.width.min(WANTED_COMMAND_WIDTH) } else { shortest(column) };
    while columns.iter().any(|column| column.is_command)
        && needed(&columns, &wanted) > total_width
        && let Some(minor) = columns.iter().position(|column| column.is_minor)
    {
        columns.remove(minor);
    }
    while columns.len() > 1 && needed(&columns, &shortest) > total_width {
        let least = columns.iter().skip(1).rposition(|column| !column.is_text).map_or(columns.len() - 1, |at| at + 1);
        columns.remove(least);
    }
    let mut excess = needed(&columns, &|column| column.width).saturating_sub(total_width);
    while excess > 0 {
        // The widest text column is cut first, so that all get about the same width.
        let texts = columns.iter_mut().filter(|column| column.is_text && column.width > MIN_TEXT_WIDTH);
        match texts.max_by_key(|column| column.width) {
            Some(text) => text.width -= 1,
            None => break,
        }
        excess -= 1;
    }
    if let [only] = columns.as_mut_slice() {
        only.width = only.width.min(total_width);
    }
    columns
}

/// The number of columns that `text` takes on a terminal.
pub(super) fn text_width(text: &str) -> usize {
    // Most texts are simple, and long lists have many of them.
    if text.bytes().all(|byte| matches!(byte, b' '..=b'~')) { text.len() } else { measure_text_width(text) }
}

pub(super) fn push_row(table: &mut String, columns: &[Column], row: impl Iterator<Item = impl AsRef<str>>) {
    let mut cells = row.enumerate();
    for column in columns {
        let Some((_, cell)) = cells.find(|(at, _)| *at == column.at) else { break };
        let cell = cell.as_ref();
        let mut width = text_width(cell);
        if width <= column.width {
            table.push_str(cell);
        } else {
            let cut = if column.is_command {
                without_middle(cell, column.width)
            } else {
                truncate_str(cell, column.width, "…")
            };
            width = text_width(&cut);
            table.push_str(&cut);
        }
        table.extend(std::iter::repeat_n(' ', column.width.saturating_sub(width) + GAP));
    }
    table.truncate(table.trim_end_matches(' ').len());
}

/// Cuts a text without colours to `width`, and keeps both of its ends.
fn without_middle(text: &str, width: usize) -> Cow<'_, str> {
    let ends = text.char_indices().rev().map(|(at, _)| &text[at..]);
    let end = ends.take_while(|end| text_width(end) <= width / 2).last().unwrap_or_default();
    truncate_str(text, width - text_width(end), "…") + end
}
