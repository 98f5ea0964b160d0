//! Formats any JSON answer as text for people: names with values, and a table for each list.
//!
//! `where` and `explain` use it. Fields that only newer nodes send are therefore shown too.

use serde_json::Value;

use super::render::{Printer, Tone, printable};

/// How many items of a list are shown. The others are only counted.
const MAX_ITEMS: usize = 24;
/// A table shows this unit in the cells of a column, and not in its title.
const PERCENT_SUFFIX: &str = "_percent";

/// Returns `value` as text: plain values first, then lists and objects under their own headings.
pub fn format_answer(printer: Printer, value: &Value) -> String {
    let Some(fields) = value.as_object() else { return plain(value) };
    let is_flat = |value: &Value| is_node(value) || (!value.is_object() && !is_table(value));
    let shown = |value: &&(&String, &Value)| !value.1.is_null();
    let flat: Vec<_> = fields.iter().filter(|(_, value)| is_flat(value)).collect();
    let width = flat.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let mut parts = Vec::new();
    let lines: Vec<String> = flat
        .iter()
        .filter(|field| shown(field))
        .map(|(name, value)| printer.format_field(&printable(name).replace('_', " "), width, &toned(printer, value)))
        .collect();
    if !lines.is_empty() {
        parts.push(lines.join("\n"));
    }
    for (name, value) in fields.iter().filter(|(_, value)| !is_flat(value)) {
        let heading = printer.paint(&printable(name).replace('_', " "), Tone::Strong);
        let inner = printer.indented(2);
        let body = if is_table(value) { table(inner, value) } else { format_answer(inner, value) };
        if !body.is_empty() {
            let indented: Vec<String> = body.lines().map(|line| format!("  {line}")).collect();
            parts.push(format!("{heading}\n{}", indented.join("\n")));
        }
    }
    parts.join("\n\n")
}

fn is_table(value: &Value) -> bool {
    let table = |items: &Vec<Value>| !items.is_empty() && items.iter().all(Value::is_object);
    value.as_array().is_some_and(|items| table(items) && !items.iter().all(is_node))
}

/// True for an object with exactly the fields `node` and `name`, which refers to a node.
fn is_node(value: &Value) -> bool {
    value.as_object().is_some_and(|f| f.len() == 2 && f.contains_key("node") && f.contains_key("name"))
}

fn table(printer: Printer, value: &Value) -> String {
    let items: Vec<_> = value.as_array().into_iter().flatten().filter_map(Value::as_object).collect();
    let mut columns: Vec<&String> = Vec::new();
    for name in items.iter().flat_map(|item| item.keys()) {
        if !columns.contains(&name) {
            columns.push(name);
        }
    }
    // Columns with names and numbers come first, and the long text of an obstacle last.
    columns.sort_by_key(|name| {
        (!matches!(name.as_str(), "name" | "node_name" | "number"), *name == "obstacle", name.ends_with(PERCENT_SUFFIX))
    });
    let title = |name: &&String| printable(name.trim_end_matches(PERCENT_SUFFIX)).replace('_', " ").to_uppercase();
    let header: Vec<String> = columns.iter().map(title).collect();
    let header: Vec<&str> = header.iter().map(String::as_str).collect();
    let row = |item: &&serde_json::Map<String, Value>| {
        let cell = |name: &&String| match item.get(*name) {
            Some(Value::Number(number)) if name.ends_with(PERCENT_SUFFIX) => format!("{number}%"),
            value => value.map(|value| toned(printer, value)).unwrap_or_default(),
        };
        columns.iter().map(cell).collect()
    };
    let rows: Vec<Vec<String>> = items.iter().take(MAX_ITEMS).map(row).collect();
    let is_text = |at: &usize| rows.iter().any(|row| row[*at].contains(' '));
    let texts: Vec<&str> = (0..header.len()).filter(is_text).map(|at| header[at]).collect();
    let mut text = printer.format_table(&header, &texts, rows);
    if items.len() > MAX_ITEMS {
        text.push_str(&format!("\nand {} more (-o json shows all)", items.len() - MAX_ITEMS));
    }
    text
}

fn toned(printer: Printer, value: &Value) -> String {
    let text = plain(value);
    let tone = match text.as_str() {
        "alive" | "succeeded" => Tone::Good,
        "down" | "failed" | "lost" => Tone::Bad,
        "suspect" | "running" | "claimed" | "draining" => Tone::Busy,
        _ => Tone::Plain,
    };
    printer.paint(&text, tone)
}

/// Returns a value on one line.
fn plain(value: &Value) -> String {
    if value.is_null() {
        return String::new();
    }
    if let Some(text) = value.as_str() {
        return printable(text).into_owned();
    }
    if let Some(yes) = value.as_bool() {
        return if yes { "yes" } else { "no" }.to_owned();
    }
    if let Some(items) = value.as_array() {
        let mut texts: Vec<String> = items.iter().take(MAX_ITEMS).map(plain).collect();
        if items.len() > MAX_ITEMS {
            texts.push(format!("and {} more", items.len() - MAX_ITEMS));
        }
        return if texts.is_empty() { "none".to_owned() } else { texts.join(", ") };
    }
    if is_node(value) {
        return format!("{} ({})", plain(&value["name"]), plain(&value["node"]));
    }
    if let Some(fields) = value.as_object() {
        let texts: Vec<String> =
            fields.iter().map(|(name, value)| format!("{}={}", printable(name), plain(value))).collect();
        return texts.join(" ");
    }
    value.to_string()
}

#[cfg(test)]
mod tests {
    use super::super::render::OutputForm;
    use super::*;

    #[test]
    fn plain_values_come_before_tables() {
        let value = serde_json::json!({
            "owner": {"node": "0a", "name": "n1"}, "ahead": null, "caught_up": true, "behind": [],
            "nodes": [{"reason": "no room", "name": "n1", "load_percent": 25}, {"name": "n2", "reason": null}],
        });
        let text = format_answer(Printer::plain(OutputForm::Table), &value);
        assert_eq!(
            text,
            "behind     none\ncaught up  yes\nowner      n1 (0a)\n\nnodes\n  NAME  REASON   LOAD\n  n1    no room  25%\n  n2"
        );
    }
}
