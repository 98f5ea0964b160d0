//! Replaces the placeholders in the spec of an array, for each of its tasks.
//!
//! | placeholder | value |
//! |---|---|
//! | `{}` | the input of the task: its line, or its number |
//! | `{#}` | the number of the task |
//! | `{#dir}`, `{#base}`, `{#stem}` | for the input `in/a.wav`: `in`, `a.wav` and `a` |
//! | `{braces}` | the text `{}` |
//! | `{#column:NAME}` | the field NAME of the input, which is a [`Row`] |
//!
//! `{{}}` and `\{}` are no escapes, because commands use them for an input between braces or after a backslash.
//! No common language has the form for columns, so it changes no script. The command line writes it for `{NAME}`.

use std::ffi::OsStr;
use std::path::Path;

use serde_json::Value;

use super::Row;
use crate::file::{plain_path, plain_pattern, quoted_pattern};
use crate::service::Check;
use crate::spec::{Pull, Spec};

/// The placeholder for the text `{}`.
const BRACES: &str = "{braces}";

/// The beginning of the placeholder for a column.
pub const COLUMN_PREFIX: &str = "{#column:";

/// The placeholders for the parts of an input that is a path.
const PATH_PARTS: [&str; 3] = ["{#dir}", "{#base}", "{#stem}"];

/// Returns the placeholder for a part of a path that begins at `at`. The shell's `${#dir}` and Mustache's `{{#dir}}` are none.
fn path_part_at(text: &str, at: usize) -> Option<&'static str> {
    PATH_PARTS.into_iter().find(|part| text[at..].starts_with(part) && !text[..at].ends_with(['$', '{']))
}

/// Returns the placeholders for parts of a path in the text, each with its position.
pub fn path_parts_in(text: &str) -> impl Iterator<Item = (usize, &'static str)> {
    text.match_indices("{#").filter_map(|(at, _)| Some((at, path_part_at(text, at)?)))
}

/// Returns the placeholder that begins at `at`, if it stands for the input or a part of it.
pub(crate) fn input_placeholder_at(text: &str, at: usize) -> Option<&str> {
    let rest = &text[at..];
    if rest.starts_with("{}") || rest.starts_with(COLUMN_PREFIX) {
        return Some(&rest[..=rest.find('}')?]);
    }
    path_part_at(text, at)
}

/// Returns the placeholders in the text that stand for the input or a part of it.
pub(super) fn input_placeholders_in(text: &str) -> impl Iterator<Item = &str> {
    text.match_indices('{').filter_map(|(at, _)| input_placeholder_at(text, at))
}

/// No part of a line is empty, because that would turn `rm -r {#dir}/tmp` into `rm -r /tmp`.
fn path_part<'a>(placeholder: &str, input: &'a str) -> &'a str {
    let path = Path::new(input);
    let part = match placeholder {
        "{#dir}" => path.parent().map(Path::as_os_str),
        "{#base}" => path.file_name(),
        _ => path.file_stem(),
    };
    part.and_then(OsStr::to_str).map_or(input, |part| if part.is_empty() { "." } else { part })
}

/// Whether the text has `{}`, or the placeholder for a part of that input.
pub fn has_line(text: &str) -> bool {
    text.contains("{}") || path_parts_in(text).next().is_some()
}

/// Whether the spec or one of its steps is an array with a part of a path.
pub fn has_path_parts(spec: &Spec) -> bool {
    any_text_of_array(spec, |text| path_parts_in(text).next().is_some())
        || spec.steps.iter().any(|step| has_path_parts(&step.spec))
}

/// Whether the spec is an array, and the condition holds for one of the texts in which placeholders work.
pub fn any_text_of_array(spec: &Spec, holds: impl Fn(&str) -> bool) -> bool {
    if spec.array.is_none() {
        return false;
    }
    let payload = spec.payload.as_ref().map(Value::to_string);
    let texts = spec.command.iter().chain(&spec.name).chain(spec.env.values()).chain(spec.require.values());
    let texts = texts.chain(spec.files_in.keys()).chain(&spec.files_out).chain(&payload);
    texts.chain(texts_of_whole_job(spec).map(|(_, text)| text)).any(|text| holds(text))
}

/// Returns the placeholder for the column with this name.
pub fn column_placeholder(name: &str) -> String {
    format!("{COLUMN_PREFIX}{name}}}")
}

/// Returns the names of the columns whose placeholders are in the text.
pub fn columns_in(text: &str) -> impl Iterator<Item = &str> {
    text.split(COLUMN_PREFIX).skip(1).filter_map(|rest| Some(rest.split_once('}')?.0))
}

/// Returns the spec of one task. The placeholders are replaced in all texts and paths, except for the standard input and
/// the directory of the submitter. The input and the number are in the environment, too.
pub fn task_spec(template: &Spec, number: u32, input: &str) -> Spec {
    let number = number.to_string();
    let fill = |text: &String| fill_text(text, input, &number);
    let mut spec = template.clone();
    spec.command = template.command.iter().map(fill).collect();
    spec.name = template.name.as_ref().map(fill);
    spec.require = template.require.iter().map(|(label, value)| (fill(label), fill(value))).collect();
    spec.env = template.env.iter().map(|(name, value)| (fill(name), fill(value))).collect();
    spec.files_in = template.files_in.iter().map(|(path, file)| (fill_path(path, input, &number), *file)).collect();
    spec.data = template.data.iter().map(|path| fill_path(path, input, &number)).collect();
    spec.files_from = template.files_from.iter().map(|(path, job)| (plain_path(&fill(path)), *job)).collect();
    spec.files_out = template.files_out.iter().map(|pattern| fill_pattern(pattern, input, &number)).collect();
    if let Some(path) = &template.checkpoint {
        spec.checkpoint = Some(plain_path(&fill(path)));
    }
    if let Some(dir) = named_dir(template).filter(|dir| has_placeholder(dir)) {
        spec.cwd = Some(plain_path(&fill(dir)));
    }
    spec.image = template.image.as_ref().map(fill);
    // The rights of the role `submit` were checked for the template, so a line must not widen them.
    if template.token_id.is_none() {
        spec.user = template.user.as_ref().map(fill);
    } else if spec.image != template.image {
        spec.pull = Pull::Never;
    }
    for service in &mut spec.serve {
        if let Check::Http(path) = &mut service.check {
            *path = replace(path, input, &number, path_in_url);
        }
    }
    spec.env.insert("FLOCKWORK_INPUT".to_owned(), input.to_owned());
    spec.env.insert("FLOCKWORK_TASK".to_owned(), number.clone());
    if let Some(payload) = &mut spec.payload {
        fill_json(payload, &fill);
    }
    spec
}

/// The working directory, unless it is only the one in which the job was submitted.
fn named_dir(spec: &Spec) -> Option<&String> {
    spec.cwd.as_ref().filter(|_| !spec.cwd_optional)
}

/// The texts, with their fields, that concern a whole job. The tasks that share a job cannot differ in them.
pub(super) fn texts_of_whole_job(spec: &Spec) -> impl Iterator<Item = (&'static str, &String)> {
    let single = [("cwd", named_dir(spec)), ("image", spec.image.as_ref()), ("user", spec.user.as_ref())];
    let single = single.into_iter().chain([("checkpoint", spec.checkpoint.as_ref())]);
    let checks = spec.serve.iter().filter_map(|service| match &service.check {
        Check::Http(path) => Some(("serve", path)),
        Check::Tcp => None,
    });
    let single = single.filter_map(|(field, text)| Some((field, text?)));
    single
        .chain(checks)
        .chain(spec.env.keys().map(|name| ("env", name)))
        .chain(spec.require.keys().map(|label| ("require", label)))
        .chain(spec.files_from.keys().map(|path| ("files_from", path)))
}

/// Whether a task gets another text than this one.
pub fn has_placeholder(text: &str) -> bool {
    differs_between_tasks(text) || text.contains(BRACES)
}

/// Whether the text has `{}`, `{#}`, or the placeholder for a column or a part of a path.
pub fn differs_between_tasks(text: &str) -> bool {
    has_line(text) || text.contains("{#}") || text.contains(COLUMN_PREFIX)
}

/// Returns the text in which each `{}` reaches the tasks unchanged.
pub fn with_literal_braces(text: &str) -> String {
    text.replace("{}", BRACES)
}

/// Fills a path of `files_in`. The input may have any spelling, such as `./a/`.
fn fill_path(path: &str, input: &str, number: &str) -> String {
    plain_path(&fill_text(path, input, number)) + if path.ends_with('/') { "/" } else { "" }
}

/// Fills a pattern of `files_out`. The input is text, and matches only itself.
fn fill_pattern(pattern: &str, input: &str, number: &str) -> String {
    plain_pattern(&replace(pattern, input, number, quoted_pattern))
}

/// Percent-encodes the bytes that the path of a check must not have.
fn path_in_url(input: &str) -> String {
    let encode = |byte: u8| if byte.is_ascii_graphic() { char::from(byte).to_string() } else { format!("%{byte:02X}") };
    input.bytes().map(encode).collect()
}

fn fill_json(value: &mut Value, fill: &impl Fn(&String) -> String) {
    match value {
        Value::String(text) => *text = fill(text),
        Value::Array(values) => values.iter_mut().for_each(|value| fill_json(value, fill)),
        Value::Object(fields) => fields.values_mut().for_each(|value| fill_json(value, fill)),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Replaces the placeholders in one pass, so that a `{#}` within the input stays unchanged.
pub fn fill_text(text: &str, input: &str, number: &str) -> String {
    replace(text, input, number, str::to_owned)
}

/// `quote` writes a text so that it means itself at this place. If the input is no row, each column stands for all of it.
fn replace(text: &str, input: &str, number: &str, quote: fn(&str) -> String) -> String {
    let row = text.contains(COLUMN_PREFIX).then(|| Row::parse(input)).flatten();
    let mut filled = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('{') {
        filled.push_str(&rest[..at]);
        rest = &rest[at..];
        let (value, after) = if let Some(after) = rest.strip_prefix("{}") {
            (quote(input), after)
        } else if let Some(after) = rest.strip_prefix("{#}") {
            (number.to_owned(), after)
        } else if let Some(after) = rest.strip_prefix(BRACES) {
            (quote("{}"), after)
        } else if let Some(part) = path_part_at(text, text.len() - rest.len()) {
            (quote(path_part(part, input)), &rest[part.len()..])
        } else if let Some(column) = rest.strip_prefix(COLUMN_PREFIX) {
            let (name, after) = column.split_once('}').unwrap_or((column, ""));
            (row.as_ref().map_or_else(|| quote(input), |row| quote(&row.get(name).unwrap_or_default())), after)
        } else {
            filled.push('{');
            rest = &rest[1..];
            continue;
        };
        filled.push_str(&value);
        rest = after;
    }
    filled + rest
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::validate_tasks;
    use super::*;
    use crate::id::KeyId;

    const JOB: &str = "3f2a9c0417be5d6880aa10c2fe49b7d1";

    fn array_with(mut fields: Value) -> Spec {
        fields["command"] = json!(["true"]);
        fields["array"] = json!({"range": "7", "lines": ["a"]});
        serde_json::from_value(fields).unwrap()
    }

    #[test]
    fn each_text_and_path_is_filled_and_needs_newer_nodes() {
        let serve = |check| json!([{"name": "web", "port": 80, "check": check}]);
        for (field, template, filled) in [
            ("cwd", json!("/s{}/./{#}/"), json!("/sa/7")),
            ("image", json!("debian:{}"), json!("debian:a")),
            ("user", json!("user{#}"), json!("user7")),
            ("require", json!({"has.{}": "yes"}), json!({"has.a": "yes"})),
            ("files_from", json!({"in/{}": JOB}), json!({"in/a": JOB})),
            ("serve", serve("http:/{}"), serve("http:/a")),
            ("name", json!("{braces} {{}} \\{}"), json!("{} {a} \\a")),
            ("files_out", json!(["{braces}.*"]), json!(["\\{\\}.*"])),
        ] {
            let spec = array_with(json!({field: template}));
            assert_eq!(serde_json::to_value(task_spec(&spec, 7, "a")).unwrap()[field], filled);
        }
    }

    #[test]
    fn columns_are_filled_and_must_exist_in_each_line() {
        let file = crate::file::FileContent::Pieces(Vec::new()).reference();
        let path = "in/{#column:f}";
        let mut spec = array_with(json!({"files_in": {path: file}, "data": [path], "files_out": ["{#column:f}.*"]}));
        let line = r#"{"f":"./a[1]"}"#;
        let task = task_spec(&spec, 7, line);
        assert_eq!((task.data.first().unwrap().as_str(), task.files_out[0].as_str()), ("in/a[1]", r"a\[1\].*"));
        assert!(task.files_in.contains_key("in/a[1]"));
        for (line, is_valid) in [(line, true), (r#"{"g":"a"}"#, false), ("a", false)] {
            spec.array.as_mut().unwrap().lines = vec![line.to_owned()];
            assert_eq!(validate_tasks(&spec).is_ok(), is_valid, "{line}");
        }
    }

    #[test]
    fn directory_of_the_submitter_and_standard_input_stay() {
        let spec = array_with(json!({"cwd": "/a{}", "cwd_optional": true, "stdin": "{}", "name": "{}"}));
        let task = task_spec(&spec, 7, "a");
        assert_eq!((&task.cwd, &task.stdin), (&spec.cwd, &spec.stdin));
    }

    #[test]
    fn line_gives_the_role_submit_no_other_user_and_pulls_no_image() {
        let spec = Spec { token_id: Some(KeyId(1)), ..array_with(json!({"user": "{}", "image": "{}"})) };
        let task = task_spec(&spec, 7, "root");
        assert_eq!((task.user.as_deref(), task.pull), (Some("{}"), Pull::Never));
    }

    #[test]
    fn line_that_makes_a_field_invalid_is_refused() {
        let field_with = |line: &str, tasks_per_job, fields: Value| {
            let mut spec = array_with(fields);
            let array = spec.array.as_mut().unwrap();
            (array.lines, array.tasks_per_job) = (vec![line.to_owned()], Some(tasks_per_job));
            validate_tasks(&spec).err().map(|invalid| invalid.field)
        };
        let from = || json!({"after": [JOB], "files_from": {"{}": JOB}});
        assert_eq!((field_with("a", 1, from()), field_with("../a", 1, from())), (None, Some("files_from".into())));
        assert_eq!(field_with("a", 2, json!({"cwd": "/{}"})).unwrap(), "cwd");
        assert_eq!(field_with("a", 2, json!({"cwd": "/{braces}"})), None);
    }

    #[test]
    fn parts_of_a_path_are_filled() {
        for (line, parts) in
            [("in/a.b.c", "in a.b.c a.b"), (".rc", ". .rc .rc"), ("/a.d/b/", "/a.d b b"), ("/", "/ / /")]
        {
            assert_eq!(fill_text("{#dir} {#base} {#stem}", line, "1"), parts);
        }
        let others = "${#dir} {{#base}} {.}";
        assert_eq!(fill_text(others, "a", "1"), others);
    }
}
