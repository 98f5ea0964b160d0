//! `Row` reads and writes the input of a task that comes from a table: a JSON object with a field for each column.

use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter};

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use serde_json::value::RawValue;

/// The fields of a JSON object, in the order in which they are written. Numbers keep their digits.
#[derive(Debug, Clone, Default)]
pub struct Row(pub Vec<(String, Box<RawValue>)>);

impl Row {
    /// Returns `None` if the line is no JSON object.
    pub fn parse(line: &str) -> Option<Self> {
        serde_json::from_str(line).ok()
    }

    /// Returns the line for the names and the texts of a table's cells.
    pub fn line_of<'a>(cells: impl Iterator<Item = (&'a str, &'a str)>) -> String {
        let fields = cells.map(|(name, text)| format!("{}:{}", Value::from(name), Value::from(text)));
        format!("{{{}}}", fields.collect::<Vec<_>>().join(","))
    }

    /// Returns the line without the other columns. Of two fields with one name, only the first one counts.
    pub fn line_with_only(&self, mut columns: BTreeSet<&str>) -> String {
        let kept = self.0.iter().filter(|(name, _)| columns.remove(name.as_str()));
        let fields: Vec<String> = kept.map(|(name, value)| format!("{}:{value}", Value::from(name.as_str()))).collect();
        format!("{{{}}}", fields.join(","))
    }

    /// The text in a column.
    pub fn get(&self, column: &str) -> Option<String> {
        self.0.iter().find(|(name, _)| name == column).map(|(_, value)| Self::text_of(value))
    }

    /// A string without its quotes, or any other value as it is written.
    pub fn text_of(value: &RawValue) -> String {
        serde_json::from_str(value.get()).unwrap_or_else(|_| value.get().to_owned())
    }

    /// Returns the input of a task for people: a row as `lr=0.1 seed=7`, and any other line unchanged.
    pub fn shown(input: &str) -> String {
        Self::parse(input).map_or_else(|| input.to_owned(), |row| row.to_string())
    }
}

impl Display for Row {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let cells: Vec<String> =
            self.0.iter().map(|(name, value)| format!("{name}={}", Self::text_of(value))).collect();
        f.write_str(&cells.join(" "))
    }
}

impl<'de> Deserialize<'de> for Row {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Fields;

        impl<'de> Visitor<'de> for Fields {
            type Value = Row;

            fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
                f.write_str("a JSON object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Row, A::Error> {
                std::iter::from_fn(|| map.next_entry().transpose()).collect::<Result<_, _>>().map(Row)
            }
        }

        deserializer.deserialize_map(Fields)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_keeps_its_order_and_its_texts() {
        let line = Row::line_of([("seed", "007"), ("a \"b\"", "x\ny")].into_iter());
        assert_eq!(Row::shown(&line), "seed=007 a \"b\"=x\ny");
        assert_eq!(Row::parse(r#"{"lr": 1.50e-3}"#).unwrap().get("lr").unwrap(), "1.50e-3");
        assert_eq!(Row::shown("{plain"), "{plain");
        let row = Row::parse(r#"{"key": "secret", "lr": 1.50, "lr": "unused"}"#).unwrap();
        assert_eq!(row.line_with_only(["lr"].into()), r#"{"lr":1.50}"#);
    }
}
