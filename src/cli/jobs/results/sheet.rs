//! `Sheet` arranges the inputs, states and results of tasks in columns, and writes them as a table, CSV or JSON.
//!
//! - Columns keep the order in which they first occur, and numbers keep their digits.
//! - The fields of an inner object get names such as `test.loss`.
//! - If two columns would have one name, that of the input or the result begins with `input.` or `result.`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use flockwork_client::jobs::tasks::Task;
use flockwork_client::output::render::{OutputForm, Printer, printable};
use flockwork_model::array::Row;
use flockwork_model::id::ObjectId;
use flockwork_views::short_id;
use serde_json::Value;
use serde_json::value::RawValue;

/// The columns that every table has. The inputs follow the first one.
const OWN_COLUMNS: [&str; 4] = ["task", "state", "reused", "seconds"];

/// Follows the own columns if the rows have run several versions of the code.
const CODE_COLUMN: &str = "code";

/// Deeper objects stay JSON in their cells.
const MAX_DEPTH: usize = 8;

/// The name of a field, after those of the objects around it.
type FieldPath = Vec<String>;

/// The values of one row by their columns, as JSON.
type Cells = BTreeMap<FieldPath, String>;

/// A group of columns.
#[derive(Debug, Default)]
struct Columns {
    names: Vec<FieldPath>,
    known: BTreeSet<FieldPath>,
    rows: Vec<Cells>,
}

impl Columns {
    /// Adds a row with the fields of a JSON object. Another value gets the column `name`.
    fn add(&mut self, name: &str, value: Option<&RawValue>) {
        let mut cells = Cells::new();
        match value.map(|value| (Row::parse(value.get()), value)) {
            Some((Some(row), _)) => {
                row.0.into_iter().for_each(|(name, value)| self.put(&mut cells, vec![name], &value));
            }
            Some((None, value)) => self.put(&mut cells, vec![name.to_owned()], value),
            None => {}
        }
        self.rows.push(cells);
    }

    fn put(&mut self, cells: &mut Cells, name: FieldPath, value: &RawValue) {
        if let Some(Row(fields)) = Row::parse(value.get()).filter(|row| name.len() < MAX_DEPTH && !row.0.is_empty()) {
            return fields
                .into_iter()
                .for_each(|(inner, value)| self.put(cells, [name.clone(), vec![inner]].concat(), &value));
        }
        if self.known.insert(name.clone()) {
            self.names.push(name.clone());
        }
        // JSON has line ends only between its tokens.
        cells.insert(name, value.get().lines().map(str::trim).collect());
    }

    /// Returns the names of the columns. None of them was in `taken`, and all are added to it.
    fn unique_names(&self, prefix: &str, taken: &mut BTreeSet<String>) -> Vec<String> {
        let unique = |name: &FieldPath| {
            let mut name = name.join(".");
            while !taken.insert(name.clone()) {
                name = format!("{prefix}.{name}");
            }
            name
        };
        self.names.iter().map(unique).collect()
    }

    fn cells(&self, row: usize) -> impl Iterator<Item = &str> {
        self.names.iter().map(move |name| self.rows[row].get(name).map_or("null", String::as_str))
    }
}

/// The table of an array.
#[derive(Debug, Default)]
pub(super) struct Sheet {
    own: Vec<[String; 4]>,
    /// A cell for each row, or none at all.
    code: Vec<String>,
    inputs: Columns,
    results: Columns,
}

impl Sheet {
    pub(super) fn add(&mut self, task: &Task, result: Option<&str>) {
        let attempt = task.job.as_ref().and_then(|job| job.representative_attempt());
        let took = attempt.and_then(|attempt| Some(attempt.ended_at?.since(attempt.started_at?)));
        self.own.push([
            task.number.to_string(),
            Value::from(task.state.as_str()).to_string(),
            task.job.as_ref().is_some_and(|job| job.reused_from.is_some()).to_string(),
            took.map_or_else(|| "null".to_owned(), |took| format!("{:.3}", took.as_secs_f64())),
        ]);
        let as_text = |text: &str| serde_json::value::to_raw_value(text).ok();
        let as_row = |line: &str| Row::parse(line).and_then(|_| read_json(line));
        let input = task.input.as_deref().and_then(|line| as_row(line).or_else(|| as_text(line)));
        self.inputs.add("input", input.as_deref());
        let result = result.and_then(|text| read_json(text).or_else(|| as_text(text.trim_end())));
        self.results.add("result", result.as_deref());
    }

    /// Adds the column with the version of each row's code.
    pub(super) fn add_code(&mut self, versions: &[ObjectId]) {
        self.code = versions.iter().map(|version| Value::from(short_id(version)).to_string()).collect();
    }

    fn header(&self) -> Vec<String> {
        let [task, others @ ..] = OWN_COLUMNS.map(str::to_owned);
        let code = self.code.first().map(|_| CODE_COLUMN.to_owned());
        let mut taken = OWN_COLUMNS.map(str::to_owned).into_iter().chain(code.clone()).collect();
        let inputs = self.inputs.unique_names("input", &mut taken);
        [task]
            .into_iter()
            .chain(inputs)
            .chain(others)
            .chain(code)
            .chain(self.results.unique_names("result", &mut taken))
            .collect()
    }

    fn rows(&self) -> impl Iterator<Item = impl Iterator<Item = &str>> {
        self.own.iter().enumerate().map(|(at, [task, others @ ..])| {
            let others = others.iter().chain(self.code.get(at)).map(String::as_str);
            [task.as_str()].into_iter().chain(self.inputs.cells(at)).chain(others).chain(self.results.cells(at))
        })
    }

    /// Returns a JSON object for each row.
    pub(super) fn json_rows(&self) -> Vec<String> {
        let names: Vec<Value> = self.header().into_iter().map(Value::from).collect();
        let fields = self.rows().map(|row| names.iter().zip(row).map(|(name, cell)| format!("{name}: {cell}")));
        fields.map(|fields| format!("{{{}}}", fields.collect::<Vec<_>>().join(", "))).collect()
    }

    /// Returns the table for a terminal. Columns that do not fit continue below, because the results come last.
    pub(super) fn aligned(&self) -> String {
        let shown = |text: String| printable(&text).into_owned();
        let header: Vec<String> = self.header().into_iter().map(shown).collect();
        let rows = self.rows().map(|row| row.map(text_of).map(shown).collect()).collect();
        Printer::new(OutputForm::Wide).format_table(&Vec::from_iter(header.iter().map(String::as_str)), &[], rows)
    }

    pub(super) fn csv(&self) -> io::Result<Vec<u8>> {
        let mut writer = csv::Writer::from_writer(Vec::new());
        writer.write_record(self.header().into_iter().map(without_formula))?;
        self.rows().try_for_each(|row| writer.write_record(row.map(text_of).map(without_formula)))?;
        writer.into_inner().map_err(csv::IntoInnerError::into_error)
    }
}

/// Returns a string without its quotes, nothing for `null`, and other JSON as it is.
fn text_of(json: &str) -> String {
    serde_json::from_str::<Option<String>>(json).map_or(json.into(), Option::unwrap_or_default)
}

/// Puts `'` before a text that a spreadsheet would run as a formula. A number with a sign stays a number.
fn without_formula(text: String) -> String {
    let is_number = text == "-Infinity" || text.replace(',', ".").parse::<f64>().is_ok_and(f64::is_finite);
    let is_formula = text.trim_start().starts_with(['=', '+', '-', '@']) || text.starts_with(['\t', '\r']);
    if is_formula && !is_number { format!("'{text}") } else { text }
}

/// Reads JSON as programs write it. Python writes `NaN` and `Infinity` without quotes, and they become text.
pub(super) fn read_json(text: &str) -> Option<Box<RawValue>> {
    let (mut quoted, mut rest) = (String::with_capacity(text.len()), text.trim_start_matches('\u{feff}'));
    let mut is_in_string = false;
    while let Some(next) = rest.chars().next() {
        if let Some(word) =
            ["NaN", "Infinity", "-Infinity"].into_iter().find(|word| !is_in_string && rest.starts_with(word))
        {
            quoted.extend(["\"", word, "\""]);
            rest = &rest[word.len()..];
            continue;
        }
        is_in_string ^= next == '"';
        let length = rest.chars().take(if next == '\\' { 2 } else { 1 }).map(char::len_utf8).sum();
        quoted.push_str(&rest[..length]);
        rest = &rest[length..];
    }
    serde_json::from_str(&quoted).ok()
}

#[cfg(test)]
mod tests {
    use flockwork_model::job::JobState;

    use super::*;

    fn sheet(rows: &[(&str, Option<&str>)]) -> Sheet {
        let mut sheet = Sheet::default();
        for (number, (input, result)) in (1..).zip(rows) {
            let (id, input) = (String::new(), Some((*input).to_owned()));
            let task =
                Task { number, id, input, state: JobState::Failed, job: None, is_retry: false, source: ObjectId(0) };
            sheet.add(&task, *result);
        }
        sheet
    }

    fn csv(rows: &[(&str, Option<&str>)]) -> String {
        String::from_utf8(sheet(rows).csv().unwrap()).unwrap()
    }

    #[test]
    fn each_field_gets_a_column_of_its_own() {
        let row = r#"{"state":"TX","lr":"1"}"#;
        let result = "{\"lr\": 1.50, \"test\": {\"loss\": NaN, \"all\": [1,\n 2]}, \"why\": \"NaN \\\"\"}";
        let header = "task,input.state,lr,state,reused,seconds,result.lr,test.loss,test.all,why";
        let rows = "1,TX,1,failed,false,,,,,\n2,TX,1,failed,false,,1.50,NaN,\"[1,2]\",\"NaN \"\"\"";
        assert_eq!(csv(&[(row, None), (row, Some(result))]), format!("{header}\n{rows}\n"));
        let json: Value = serde_json::from_str(&sheet(&[(row, Some(result))]).json_rows()[0]).unwrap();
        assert_eq!((&json["result.lr"], &json["test.all"][1]), (&1.5.into(), &2.into()));
    }

    #[test]
    fn formulas_stay_text_and_numbers_stay_numbers() {
        let text = csv(&[("=1+1", Some(r#"{"@a": -0.5, "b": "-2+3", "c": " +cmd"}"#)), ("-1", Some("done\n"))]);
        let rows = "1,'=1+1,failed,false,,-0.5,'-2+3,' +cmd,\n2,-1,failed,false,,,,,done\n";
        assert_eq!(text, format!("task,input,state,reused,seconds,'@a,b,c,result\n{rows}"));
    }
}
