//! Turns the lines of `submit -a`, the rows of `--table` and the numbers of `--array` into the tasks of arrays.

mod columns;
mod odd_rows;
mod origin;
mod records;
mod table;

use std::path::Path;

use flockwork_client::json;
use flockwork_client::output::error::Failure;
use flockwork_client::session::Session;
use flockwork_client::settings::text;
use flockwork_client::spec_check::check;
use flockwork_model::array::shell_line::quote_placeholders;
use flockwork_model::array::{
    Array, MAX_TASKS, differs_between_tasks, fill_text, has_line, range_text, repeated_cached_line, task_spec,
};
use flockwork_model::file::listed;
use flockwork_model::spec::{MAX_SPEC_BYTES, Spec};
use flockwork_workspace::input_files::{Task, hook_scripts};

pub(super) use self::columns::{read_rows, read_table, with_names_of_columns};
pub use self::origin::ListOrigin;
use super::args::SubmitArgs;
use super::job_options::read_stdin;
use super::{doubts, line_jobs, long_lists, task_dirs};

/// The space for the names of an array's fields in a spec, in bytes.
const ARRAY_BYTES: usize = 128;

/// The space for the dependency of an array on the one before it, in bytes.
const DEPENDENCY_BYTES: usize = 64;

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

/// The lines that become tasks.
pub(super) fn not_blank(lines: &[String]) -> impl Iterator<Item = &str> {
    lines.iter().map(String::as_str).filter(|line| !line.trim().is_empty())
}

/// The lines that are not blank, with their numbers in the file. A blank line would turn `rm -r work/{}` into `rm -r work/`.
pub(super) fn numbered(lines: Vec<String>) -> impl Iterator<Item = Task> {
    (1..).zip(lines).filter(|(_, line)| !line.trim().is_empty())
}

/// Whether `{}` says where, in what or as whom a task runs. The line is then no argument of the command.
pub(super) fn has_line_in_option(template: &Spec) -> bool {
    let dir = template.cwd.iter().filter(|_| !template.cwd_optional);
    dir.chain(&template.image).chain(&template.user).any(|text| has_line(text))
}

/// Creates an array with a task for each number of `range`, or one spec for each if their standard inputs differ.
pub(super) fn specs_of_numbers(args: &SubmitArgs, range: &str) -> Result<Vec<Spec>, Failure> {
    let mut options = args.options.clone();
    // A file with `{}` in its name is the input of all tasks.
    let input_of_each = options.stdin.take_if(|file| differs_between_tasks(file) && !Path::new(file).exists());
    let mut spec = args.spec_with(&options)?;
    task_dirs::settle(&mut spec, options.cwd.as_deref(), &[])?;
    // `1-100%5` is the notation of Slurm for `--array 1-100 --parallel 5`.
    let (range, parallel) = range.split_once('%').unwrap_or((range, ""));
    if !parallel.is_empty() {
        let number = parallel.parse().map_err(|_| Failure::usage(format!("--array: `{parallel}` is no number")))?;
        spec.parallel = Some(number);
    }
    let mut array = Array { tasks_per_job: args.tasks_per_job, ..Array::of_range(range) };
    array.choose_tasks_per_job();
    let whole = Spec { array: Some(Box::new(array)), ..spec.clone() };
    check(&whole)?;
    doubts::check_spec(&whole).map_err(Failure::usage)?;
    task_dirs::check_outputs(&spec)?;
    if let Some(file) = input_of_each {
        return specs_with_own_inputs(args, &spec, &file, tasks_of(args, &[])?);
    }
    Ok(vec![whole])
}

/// Creates an array with a task for each line of a file. If the lines do not fit into one array, creates several.
///
/// Creates one spec for each line instead with `--job-per-line`, or if the jobs have different standard inputs.
pub(super) fn specs_of_lines(session: &Session, args: &SubmitArgs, lines: Vec<String>) -> Result<Vec<Spec>, Failure> {
    let mut options = args.options.clone();
    let input_of_each = options.stdin.take_if(|file| fill_text(file, "", "") != *file);
    let mut template = args.spec_with(&options)?;
    task_dirs::settle(&mut template, options.cwd.as_deref(), &lines)?;
    check_repeats(&template, &lines)?;
    doubts::check_spec(&template).and_then(|()| doubts::check_tasks(&template, &lines)).map_err(Failure::usage)?;
    task_dirs::check_outputs(&template)?;
    if args.job_per_line {
        if input_of_each.is_some() {
            return Err(Failure::usage("--job-per-line cannot be used with {} in the file name of --stdin")
                .with_hint("leave out --job-per-line: each line is a job of its own anyway"));
        }
        return numbered(lines).map(|(number, line)| line_jobs::spec_of_line(&template, number, line)).collect();
    }
    if let Some(file) = input_of_each {
        return specs_with_own_inputs(args, &template, &file, numbered(lines));
    }
    let uses_line = template.command.iter().chain(template.env.values()).any(|text| has_line(text));
    if args.table.is_none() && !uses_line && !has_line_in_option(&template) {
        template.command.push("{}".to_owned());
    }
    let inputs: Vec<&str> = not_blank(&lines).collect();
    quote_placeholders(&mut template.command, &inputs, template.cache).map_err(Failure::usage)?;
    // A repeated key must find the same arrays, so a list with a key is divided without space for scripts.
    let sends_scripts = template.key.is_none() && !options.hooks.or(&session.hooks).scripts().is_empty();
    let spare = if sends_scripts { hook_scripts::RESERVED_BYTES } else { 0 };
    let specs = arrays_of(&template, numbered(lines.clone()), args.tasks_per_job, spare)?;
    if specs.len() < 2 || args.parallel.is_none() && args.halt.is_none() {
        return Ok(specs);
    }
    let specs = arrays_of(&template, numbered(lines), args.tasks_per_job, spare + DEPENDENCY_BYTES)?;
    long_lists::check_halt(&template, specs.len())?;
    Ok(specs)
}

/// Refuses equal lines with `--cache`. A node checks only one array, and a list may become several arrays or jobs.
fn check_repeats(template: &Spec, lines: &[String]) -> Result<(), Failure> {
    let Some(line) = repeated_cached_line(template, lines.iter().filter(|line| !line.trim().is_empty())) else {
        return Ok(());
    };
    let numbers: Vec<usize> = (1..).zip(lines).filter(|(_, other)| *other == line).map(|(at, _)| at).collect();
    let numbers = listed(numbers.iter().map(usize::to_string), numbers.len()).unwrap_or_default();
    Err(Failure::usage(format!("--cache: the tasks {numbers} have equal inputs, and would share one result: {line}"))
        .with_hint("make the rows differ, as with a column `replicate`, or let their numbers count: -e 'ROW={#}'"))
}

/// Returns the spec of a task that is a job of its own. Its command depends on no other line.
pub(super) fn job_of_line(template: &Spec, number: u32, line: &str) -> Result<Spec, Failure> {
    let mut template = template.clone();
    quote_placeholders(&mut template.command, &[line], false).map_err(Failure::usage)?;
    let key = template.key.as_ref().map(|key| format!("{key}/{number}"));
    Ok(Spec { key, ..task_spec(&template, number, line) })
}

/// Returns a spec for each task, with the content of its own file as standard input.
fn specs_with_own_inputs(
    args: &SubmitArgs,
    template: &Spec,
    file: &str,
    tasks: impl IntoIterator<Item = Task>,
) -> Result<Vec<Spec>, Failure> {
    let of_arrays = [
        ("--tasks-per-job", args.tasks_per_job.is_some()),
        ("--parallel", template.parallel.is_some()),
        ("--halt", template.halt.is_some()),
        ("--replace", args.replace.is_some()),
    ];
    if let Some((option, _)) = of_arrays.iter().find(|(_, is_given)| *is_given) {
        let message = format!("{option} cannot be used with {{}} in --stdin: each task is a job of its own");
        return Err(Failure::usage(message));
    }
    let with_input = |(number, line): Task| {
        let mut spec = job_of_line(template, number, &line)?;
        spec.stdin = Some(read_stdin(&fill_text(file, &line, &number.to_string()))?);
        check(&spec)?;
        Ok(spec)
    };
    tasks.into_iter().map(with_input).collect()
}

/// Returns the specs of the fewest arrays that hold these lines. Each spec keeps `spare_bytes` free.
fn arrays_of(
    template: &Spec,
    lines: impl Iterator<Item = Task>,
    tasks_per_job: Option<u32>,
    spare_bytes: usize,
) -> Result<Vec<Spec>, Failure> {
    let space = MAX_SPEC_BYTES.saturating_sub(json::size_of(template) + ARRAY_BYTES + spare_bytes);
    let (mut arrays, mut bytes, mut previous): (Vec<Vec<Task>>, usize, u32) = (Vec::new(), 0, 0);
    for (number, line) in lines {
        // A line is written with its quotes and a comma.
        let size = json::size_of(&line) + 1 + if number > previous + 1 { GAP_BYTES } else { 0 };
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
    let mut specs = Vec::with_capacity(count);
    for tasks in arrays {
        let first = tasks[0].0;
        let array = Array { tasks_per_job, ..array_of(tasks, count == 1) };
        let key = template.key.as_ref().map(|key| if count > 1 { format!("{key}/{first}") } else { key.clone() });
        let spec = Spec { array: Some(Box::new(array)), key, ..template.clone() };
        check(&spec)?;
        specs.push(spec);
    }
    Ok(specs)
}

/// Returns the array of at least one task. `is_whole` says that the list has no further array.
pub(super) fn array_of(tasks: Vec<Task>, is_whole: bool) -> Array {
    let (numbers, lines): (Vec<u32>, Vec<String>) = tasks.into_iter().unzip();
    let (first, last) = (numbers[0], numbers[numbers.len() - 1]);
    let range = match last as usize == lines.len() {
        true if is_whole => None,
        _ if first == last => Some(format!("{first}-{last}")),
        _ => Some(range_text(&numbers)),
    };
    Array { range, lines, tasks_per_job: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_lines_become_several_arrays() {
        let spec = Spec { command: vec!["gzip".into(), "{}".into()], key: Some("k".into()), ..Spec::default() };
        let lines = |count: usize| numbered((0..count).map(|at| format!("{at:06}")).collect());
        let [one] = arrays_of(&spec, lines(3), None, 0).unwrap().try_into().unwrap();
        assert_eq!((&*one.array.unwrap().lines[2], one.key), ("000002", spec.key.clone()));
        let many = arrays_of(&spec, lines(2 * MAX_TASKS + 5), None, 0).unwrap();
        let ranges: Vec<String> = many.into_iter().flat_map(|spec| spec.array?.range).collect();
        assert_eq!(ranges, ["1-65536", "65537-131072", "131073-131077"]);
        let long = vec!["x".repeat(MAX_SPEC_BYTES / 3); 5];
        assert_eq!(arrays_of(&spec, numbered(long), None, 0).unwrap().len(), 3);
    }
}
