//! Turns `{name}` in the arguments of `submit --table` into the placeholder that nodes replace by a cell.
//!
//! Commands have braces of their own. So `${name}` stays for the shell, and only a plain word counts as an unknown column.

use std::collections::BTreeSet;
use std::ops::Range;

use flockwork_client::output::error::Failure;
use flockwork_client::output::render::{note, printable, shortened, warn};
use flockwork_client::settings::text;
use flockwork_model::array::{COLUMN_PREFIX, column_placeholder, differs_between_tasks, path_parts_in};
use flockwork_model::spec::{MAX_ROW_VARIABLE_BYTES, MAX_SPEC_BYTES};

use super::table::{SAMPLE_ROWS, Table};
use crate::submit::args::SubmitArgs;

/// The endings of the files of spreadsheets that are no text.
const WORKBOOKS: [&str; 4] = [".xlsx", ".xls", ".ods", ".numbers"];

/// Reads the table, and rewrites the names of its columns in the command and the options. Returns a line for each row.
pub(in crate::submit) fn read_table(args: &mut SubmitArgs, file: &str) -> Result<Vec<String>, Failure> {
    read_rows(file, args.command.iter_mut().chain(args.options.texts_mut()).collect())
}

/// Like [`read_table`], for any texts that name columns.
pub(in crate::submit) fn read_rows(file: &str, mut texts: Vec<&mut String>) -> Result<Vec<String>, Failure> {
    let name = text::name_of(file);
    if WORKBOOKS.iter().any(|ending| file.to_lowercase().ends_with(ending)) {
        return Err(Failure::usage(format!("--table {name}: a workbook is no text")).with_hint("save the sheet as CSV"));
    }
    let wanted = texts.iter().flat_map(|text| names_in(text).map(|(_, name)| name.to_lowercase())).collect();
    let content = text::read(file, text::LIST)?.text()?;
    let parse =
        |rows| Table::parse(&content, &wanted, rows).map_err(|why| Failure::usage(format!("--table {name}: {why}")));
    let rewritten = |text: &str, table: &Table| {
        with_placeholders(text, &table.columns).map_err(|unknown| {
            let columns = shortened(&table.columns.join(", "), 400).to_string();
            Failure::usage(format!("--table {name} has no column `{unknown}`; its columns are: {columns}"))
                .with_hint(format!("for braces that belong to the command, add a space: {{ {unknown} }}"))
        })
    };
    // A data set that was named by mistake would fill the memory.
    if content.len() > MAX_SPEC_BYTES {
        let sample = parse(SAMPLE_ROWS)?;
        texts.iter().try_for_each(|text| rewritten(text, &sample).map(drop))?;
    }
    let table = parse(usize::MAX)?;
    for text in &texts {
        check_near_names(text, &table.columns)?;
    }
    for text in &mut texts {
        **text = rewritten(text, &table)?;
        if let Some((_, part)) = path_parts_in(text).next() {
            return Err(Failure::usage(format!("--table {name}: {part} is a part of a path, but the input is a row"))
                .with_hint("add a column with this value, or list the paths with --arg-file"));
        }
    }
    table.doubts.iter().for_each(|doubt| note(&format!("warning: {name}, {doubt}")));
    if let Some(line) = table.header_below_title {
        note(&format!("{name}: the header is in line {line}, and the text above it is left out"));
    }
    warn_of_cells(name, &table, &wanted);
    let uses_row = |text: &&mut String| differs_between_tasks(text) || text.contains("FLOCKWORK_INPUT");
    if let Some(column) = table.columns.first().filter(|_| !texts.iter().any(uses_row)) {
        let column = printable(column);
        note(&format!("warning: the command names no column, such as {{{column}}}; the row is in $FLOCKWORK_INPUT"));
    }
    let lines = table.lines();
    if let Some((row, _)) = table.rows.iter().zip(&lines).find(|(_, line)| line.len() > MAX_ROW_VARIABLE_BYTES) {
        note(&format!(
            "warning: {name}, line {}: a row above 128 KiB does not fit into $FLOCKWORK_INPUT, or into an argument",
            row.line
        ));
    }
    Ok(lines)
}

fn is_word(name: &str) -> bool {
    name.starts_with(|first: char| first.is_alphabetic() || first == '_')
        && name.chars().all(|char| char.is_alphanumeric() || "_-".contains(char))
}

/// Writes the columns in an error as the user has written them.
pub(in crate::submit) fn with_names_of_columns(failure: Failure) -> Failure {
    let shown = |text: &str| text.replace(COLUMN_PREFIX, "{");
    Failure { message: shown(&failure.message), hint: failure.hint.as_deref().map(shown), ..failure }
}

/// Refuses a text in braces that is probably meant as a column, but would stay text.
fn check_near_names(text: &str, columns: &[String]) -> Result<(), Failure> {
    for (place, written) in names_in(text) {
        let name = written.to_lowercase();
        let is_column = columns.iter().any(|column| column.to_lowercase() == name);
        if is_column || is_word(&name) || is_in_python_format(text, place.start) {
            continue;
        }
        if let Some(column) = columns.iter().find(|column| is_meant(&name, &column.to_lowercase())) {
            let hint = format!(
                "write {{{column}}} for the cell as it is in the table. For braces that belong to the command, add a \
                 space: {{ {written}}}"
            );
            return Err(Failure::usage(format!("{{{written}}} names no column, and would stay text")).with_hint(hint));
        }
        if name.contains(['.', '/']) && name.split(['.', '/']).all(is_word) {
            warn(format!("{{{written}}} names no column, and stays text"));
        }
    }
    Ok(())
}

/// Whether the position follows the beginning of an f-string, or the text calls `format`.
fn is_in_python_format(text: &str, at: usize) -> bool {
    let has_prefix = |(quote, _): (usize, &str)| {
        let before = text[..quote].trim_end_matches('\\');
        let prefix = before.rsplit(|char: char| !char.is_alphanumeric() && !"-_.".contains(char)).next();
        matches!(prefix, Some("f" | "rf" | "fr"))
    };
    text[..at].match_indices(['"', '\'']).any(has_prefix) || text.contains(".format(")
}

/// A heuristic: the name is the column with a format, as in `lr:.3f`, or both have several words and begin with the same.
fn is_meant(name: &str, column: &str) -> bool {
    const BETWEEN_WORDS: [char; 5] = [' ', '_', '-', '.', '/'];
    let is_format = |format: &str| {
        let is_sign = |char: char| char.is_ascii_digit() || "<>^+.,".contains(char);
        // `{lr:.d}` is an object of jq.
        let is_field_of_jq = format.len() == 2 && format.starts_with('.');
        format.strip_suffix(['d', 'e', 'f', 'g', 's', 'x', '%']).is_some_and(|signs| signs.chars().all(is_sign))
            && !is_field_of_jq
    };
    if let Some(rest) = name.strip_prefix(column).filter(|rest| rest.starts_with([':', '!'])) {
        return matches!(rest, "!r" | "!s") || is_format(&rest[1..]);
    }
    let is_words = name.chars().all(|char| char.is_alphanumeric() || BETWEEN_WORDS.contains(&char));
    let firsts = name.split_once(BETWEEN_WORDS).zip(column.split_once(BETWEEN_WORDS));
    is_words && firsts.is_some_and(|((own, _), (other, _))| !own.is_empty() && own == other)
}

/// Warns of cells that the command probably cannot use: empty ones, and numbers with a decimal comma.
fn warn_of_cells(file: &str, table: &Table, wanted: &BTreeSet<String>) {
    for (at, column) in table.columns.iter().enumerate().filter(|(_, column)| wanted.contains(&column.to_lowercase())) {
        let has_comma = |cell: &str| cell.contains(',') && cell.replace(',', ".").parse::<f64>().is_ok();
        if let Some(row) = table.rows.iter().find(|row| has_comma(&row.cells[at])) {
            note(&format!("warning: {file}, line {}: the command gets `{}` with its comma", row.line, row.cells[at]));
        }
        let mut empty = table.rows.iter().filter(|row| row.cells[at].is_empty());
        let Some(first) = empty.next() else { continue };
        let more = Some(empty.count()).filter(|more| *more > 0).map(|more| format!(" and {more} more"));
        let (column, more) = (printable(column), more.unwrap_or_default());
        note(&format!("warning: {file}: {{{column}}} is empty in line {}{more}", first.line));
    }
}

/// Returns the texts between braces that may name a column, each with the place of its braces.
pub(super) fn names_in(text: &str) -> impl Iterator<Item = (Range<usize>, &str)> {
    text.match_indices('{').filter(|(at, _)| !text[..*at].ends_with('$')).filter_map(|(at, _)| {
        let rest = &text[at + 1..];
        let name = &rest[..rest.find(['{', '}'])?];
        let is_name = rest[name.len()..].starts_with('}') && !["", "#", "braces"].contains(&name);
        is_name.then(|| (at..at + name.len() + 2, name))
    })
}

/// # Errors
/// The name of an unknown column.
fn with_placeholders(text: &str, columns: &[String]) -> Result<String, String> {
    let (mut rewritten, mut done) = (String::new(), 0);
    for (place, name) in names_in(text) {
        let in_other_case = || columns.iter().find(|column| column.to_lowercase() == name.to_lowercase());
        if let Some(column) = columns.iter().find(|column| *column == name).or_else(in_other_case) {
            rewritten += &text[done..place.start];
            rewritten += &column_placeholder(column);
            done = place.end;
            continue;
        }
        // As in `%{http_code}` of curl, `@{u}` of Git and `{{end}}` of templates.
        let is_of_program = text[..place.start].ends_with(['%', '@', '{']);
        if is_word(name) && !is_of_program {
            return Err(name.to_owned());
        }
    }
    Ok(rewritten + &text[done..])
}

#[cfg(test)]
mod tests {
    use flockwork_model::array::fill_text;

    use super::*;

    fn filled(text: &str) -> Result<String, String> {
        let rewritten = with_placeholders(text, &["lr".to_owned(), "batch size".to_owned()])?;
        Ok(fill_text(&rewritten, r#"{"lr":"{#}","batch size":"8"}"#, "3"))
    }

    #[test]
    fn only_names_of_columns_change() {
        assert_eq!(filled(r#"{"n":{batch size}} {lr}{#} {braces}"#).unwrap(), r#"{"n":8} {#}3 {}"#);
        let others = "${lr} ${HOME} {print $1} { x } a{3} {a,b} {a..z} %{http_code} {{end}} {lr";
        assert_eq!(filled(others).unwrap(), others);
        assert_eq!([filled("{rate}"), filled("{Batch Size}")], [Err("rate".into()), Ok("8".into())]);
    }
}
