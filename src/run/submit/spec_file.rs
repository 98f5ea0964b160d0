//! Recognizes the format of the file of `submit -f`, and reads its specs with errors that name line and field.

use flockwork_client::json::cause;
use flockwork_client::output::error::Failure;
use flockwork_client::settings::text;
use flockwork_client::settings::text::SizeLimit;
use flockwork_model::array::shell_line::quote_lines;
use flockwork_model::spec::Spec;
use flockwork_views::spec_and_unknown_fields;
use serde_json::Value;
use serde_json::value::RawValue;

use super::doubts;
use super::job_options::tidy_paths;

/// An array of many specs can be one line.
const LIMIT: SizeLimit = SizeLimit::Line(256 << 20);

/// The text of a file, by its format.
#[derive(Debug)]
pub(crate) enum SpecFile {
    Json(String),
    Flow(String),
}

/// Reads the file. A flow is recognized by the ending of its name, or by its content.
pub(crate) fn read(file: &str) -> Result<SpecFile, Failure> {
    let text = text::read(file, LIMIT)?.text()?;
    let begin = text.trim_start();
    let is_table = begin.strip_prefix('[').is_some_and(|rest| rest.trim_start().starts_with("steps"));
    if file.to_lowercase().ends_with(".toml") {
        Ok(SpecFile::Flow(text))
    } else if begin.is_empty() || begin.starts_with(['{', '[']) && !is_table {
        Ok(SpecFile::Json(text))
    } else if text.lines().any(|line| line.trim_start().starts_with("[steps")) || text.parse::<toml::Table>().is_ok() {
        Ok(SpecFile::Flow(text))
    } else {
        let message =
            format!("{}: its format is not known: -f reads specs in JSON, and flows in TOML", text::name_of(file));
        Err(Failure::usage(message).with_hint("`flockwork submit --dry-run -- CMD` prints a spec"))
    }
}

/// Returns the documents of a JSON text, each with the line on which it begins. The elements of an array count as documents.
pub(super) fn documents(text: &str) -> Result<Vec<(usize, Value)>, String> {
    let (mut documents, mut line, mut counted) = (Vec::new(), 1, 0);
    for document in serde_json::Deserializer::from_str(text).into_iter::<&RawValue>() {
        let document = document.map_err(|error| syntax_error(text, &error))?;
        for element in serde_json::from_str::<Vec<&RawValue>>(document.get()).unwrap_or_else(|_| vec![document]) {
            // Each element is a part of `text`.
            let offset = element.get().as_ptr().addr() - text.as_ptr().addr();
            line += text[counted..offset].matches('\n').count();
            counted = offset;
            let value =
                serde_json::from_str(element.get()).map_err(|error| format!("line {line}: {}", cause(&error)))?;
            documents.push((line, value));
        }
    }
    Ok(documents)
}

/// With one document on each line, the parser notices a missing bracket only on the next line. So the lines are tried too.
fn syntax_error(text: &str, error: &serde_json::Error) -> String {
    let lines = text.lines().zip(1..).filter(|(line, _)| !line.trim().is_empty());
    let mut errors = lines.map(|(line, number)| Some((number, serde_json::from_str::<&RawValue>(line).err()?)));
    let of_line = errors.next().filter(Option::is_none).and_then(|_| errors.flatten().next());
    let (line, error) = of_line.as_ref().map_or((error.line(), error), |(line, error)| (*line, error));
    format!("line {line}, column {}: {}", error.column(), cause(error))
}

/// Reads a spec of a file. The error begins with the field.
pub(super) fn parse(written: &Value) -> Result<Spec, String> {
    let (spec, unknown) = spec_and_unknown_fields(written).map_err(|error| error.to_string())?;
    if let Some(field) = unknown.first() {
        return Err(format!("{field}: a spec has no field `{}`", unknown.join("`, `")));
    }
    check_units(written)?;
    Ok(spec)
}

/// Only the written form shows that a size lacks its unit.
fn check_units(written: &Value) -> Result<(), String> {
    for field in ["memory", "gpu_memory"] {
        if let Some(size) = written.get(field).filter(|size| !size.is_null()) {
            doubts::job_memory(size.to_string().trim_matches('"')).map_err(|why| format!("{field}: {why}"))?;
        }
    }
    written["steps"].as_array().into_iter().flatten().try_for_each(|step| check_units(&step["spec"]))
}

/// Treats a spec from a file as the same values in options: checks it, tidies its paths, and quotes its placeholders.
/// The error begins with the field.
pub(super) fn settle(spec: &mut Spec) -> Result<(), String> {
    tidy_paths(spec);
    spec.validate().map_err(|invalid| invalid.to_string())?;
    doubts::check_spec(spec)?;
    quote_lines(spec)?;
    spec.steps.iter_mut().try_for_each(|step| settle(&mut step.spec))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_know_their_lines() {
        let lines = |text| documents(text).unwrap().into_iter().map(|(line, _)| line).collect::<Vec<_>>();
        assert_eq!(lines("{}\n\n{\n}{}"), [1, 3, 4]);
        assert_eq!(lines("[\n{},\n\n{}]"), [2, 4]);
    }

    #[test]
    fn syntax_error_has_its_true_line() {
        assert_eq!(documents("{\n\"a\": 1\n\"b\": 2\n}").unwrap_err(), "line 3, column 1: expected `,` or `}`");
        assert!(documents("{}\n{\"a\": 1\n\n{}\n").unwrap_err().starts_with("line 2, "));
    }
}
