//! Turns the lines of `submit -a` into the tasks of arrays.

use flockwork::model::array::{Array, MAX_TASKS, fill_text, range_text, task_spec};
use flockwork::model::spec::{MAX_SPEC_BYTES, Spec};
use serde_json::Value;

use super::{SubmitArgs, line_jobs, with_limits};
use crate::cli::earlier_specs::exists_with;
use crate::cli::failure::Failure;
use crate::cli::input_files::Task;
use crate::cli::job_options::{check, read_stdin};
use crate::cli::render::note;
use crate::cli::{Session, text, warnings};

/// The space for the names of an array's fields in a spec, in bytes.
const ARRAY_BYTES: usize = 128;

/// The space that a gap in the numbers of lines takes in the range of an array, in bytes.
const GAP_BYTES: usize = 22;

/// The numbers and inputs of the tasks, from `--array` or from the lines of `--arg-file`.
pub(super) fn tasks_of(args: &SubmitArgs, lines: &[String]) -> Result<Vec<Task>, Failure> {
    let Some(text) = &args.array else { return Ok(numbered(lines.to_vec()).collect()) };
    let numbers = Array::of_range(text.split('%').next().unwrap_or_default()).numbers();
    let numbers = numbers.map_err(|invalid| Failure::usage(format!("--array: {}", invalid.message)))?;
    Ok(numbers.into_iter().map(|number| (number, number.to_string())).collect())
}

pub(super) fn read_lines(file: &str) -> Result<Vec<String>, Failure> {
    Ok(text::read(file, text::LIST)?.text()?.lines().map(str::to_owned).collect())
}

/// The lines that are not blank, with their numbers in the file. A blank line would turn `rm -r work/{}` into `rm -r work/`.
fn numbered(lines: Vec<String>) -> impl Iterator<Item = Task> {
    (1..).zip(lines).filter(|(_, line)| !line.trim().is_empty())
}

/// Creates an array with a task for each line of a file. If the lines do not fit into one array, creates several.
///
/// Creates one spec for each line instead with `--job-per-line`, if the key already has such jobs, or if the jobs have
/// different standard inputs.
pub(super) async fn specs_of_lines(
    session: &Session,
    args: &SubmitArgs,
    lines: Vec<String>,
) -> Result<Vec<Value>, Failure> {
    let mut options = args.options.clone();
    let input_of_each = options.stdin.take_if(|file| fill_text(file, "", "") != *file);
    let mut template = with_limits(args, options.spec(args.command.clone())?);
    warnings::of_spec(&template);
    warnings::of_shell_command(&template.command, &lines);
    if args.job_per_line {
        if input_of_each.is_some() {
            return Err(Failure::usage("--job-per-line cannot be used with {} in the file name of --stdin")
                .with_hint("leave out --job-per-line: each line is a job of its own anyway"));
        }
        return line_jobs::specs(&template, &lines);
    }
    let needs_array = args.parallel.is_some() || args.halt.is_some() || args.tasks_per_job.is_some();
    let may_exist = template.key.is_some() && !needs_array && input_of_each.is_none() && !lines.is_empty();
    if may_exist && !args.dry_run && line_jobs::were_submitted(&session.client()?, &template, &lines).await {
        note("this --key already has a job for each line, so the submit continues with --job-per-line");
        return line_jobs::specs(&template, &lines);
    }
    let has_placeholder = |text: &String| text.contains("{}");
    if !template.command.iter().chain(template.env.values()).any(has_placeholder) && input_of_each.is_none() {
        template.command.push("{}".to_owned());
    }
    let Some(file) = input_of_each else {
        if template.key.is_some() && !args.dry_run && lines.iter().any(|line| line.trim().is_empty()) {
            let with_blanks = arrays_of(&template, (1..).zip(lines.clone()), args.tasks_per_job).unwrap_or_default();
            if let [only] = with_blanks.as_slice()
                && exists_with(&session.client()?, only, "array", &only["array"]).await
            {
                return Ok(with_blanks);
            }
        }
        return arrays_of(&template, numbered(lines), args.tasks_per_job);
    };
    if args.tasks_per_job.is_some() {
        return Err(Failure::usage("--tasks-per-job cannot be used with {} in --stdin: each line is a job of its own"));
    }
    let with_input = |(number, line): Task| {
        let mut spec = task_spec(&template, number, &line);
        spec.key = template.key.as_ref().map(|key| format!("{key}/{number}"));
        spec.stdin = Some(read_stdin(&fill_text(&file, &line, &number.to_string()))?);
        check(&spec)?;
        Ok(serde_json::to_value(&spec)?)
    };
    numbered(lines).map(with_input).collect()
}

/// Returns the specs of the fewest arrays that hold these lines.
fn arrays_of(
    template: &Spec,
    lines: impl Iterator<Item = Task>,
    tasks_per_job: Option<u32>,
) -> Result<Vec<Value>, Failure> {
    let space = MAX_SPEC_BYTES.saturating_sub(serde_json::to_string(template)?.len() + ARRAY_BYTES);
    let (mut arrays, mut bytes, mut previous): (Vec<Vec<Task>>, usize, u32) = (Vec::new(), 0, 0);
    for (number, line) in lines {
        // A line is written with its quotes and a comma.
        let size = serde_json::to_string(&line)?.len() + 1 + if number > previous + 1 { GAP_BYTES } else { 0 };
        match arrays.last_mut().filter(|array| array.len() < MAX_TASKS && bytes + size <= space) {
            Some(array) => array.push((number, line)),
            None => {
                arrays.push(vec![(number, line)]);
                bytes = 0;
            }
        }
        (bytes, previous) = (bytes + size, number);
    }
    let count = arrays.len();
    let limit = template.parallel.map(|_| "--parallel").or(template.halt.as_ref().map(|_| "--halt"));
    if let Some(option) = limit.filter(|_| count > 1) {
        let message = format!("{option} covers one array, but these lines need {count} arrays");
        let hint = "split the list, or limit all its tasks with `flockwork queue set NAME --limit N` and --queue NAME";
        return Err(Failure::usage(message).with_hint(hint));
    }
    let mut specs = Vec::with_capacity(count);
    for tasks in arrays {
        let (numbers, lines): (Vec<u32>, Vec<String>) = tasks.into_iter().unzip();
        let (first, last) = (numbers[0], numbers[numbers.len() - 1]);
        let range = match last as usize == lines.len() {
            true if count == 1 => None,
            _ if first == last => Some(format!("{first}-{last}")),
            _ => Some(range_text(&numbers)),
        };
        let key = template.key.as_ref().map(|key| if count > 1 { format!("{key}/{first}") } else { key.clone() });
        let spec = Spec { array: Some(Box::new(Array { range, lines, tasks_per_job })), key, ..template.clone() };
        check(&spec)?;
        specs.push(serde_json::to_value(&spec)?);
    }
    Ok(specs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_lines_become_several_arrays() {
        let spec = Spec { command: vec!["gzip".into(), "{}".into()], key: Some("k".into()), ..Spec::default() };
        let lines = |count: usize| numbered((0..count).map(|at| format!("{at:06}")).collect());
        let [one] = arrays_of(&spec, lines(3), None).unwrap().try_into().unwrap();
        assert_eq!((&one["array"]["lines"][2], &one["key"]), (&"000002".into(), &"k".into()));
        let many = arrays_of(&spec, lines(2 * MAX_TASKS + 5), None).unwrap();
        let ranges: Vec<&Value> = many.iter().map(|spec| &spec["array"]["range"]).collect();
        assert_eq!(ranges, ["1-65536", "65537-131072", "131073-131077"]);
        let long = vec!["x".repeat(MAX_SPEC_BYTES / 3); 5];
        assert_eq!(arrays_of(&spec, numbered(long), None).unwrap().len(), 3);
    }
}
