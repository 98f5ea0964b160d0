//! `flockwork submit` sends jobs to the cluster, one or many at a time. `run` and the commands of `compat` share its parts.

pub mod args;
mod awaited_files;
mod calling_shell;
pub mod context;
pub mod current_dir;
pub mod doubts;
mod file_defaults;
mod flow_file;
mod flows;
pub mod idle_slots;
pub mod job_options;
mod line_jobs;
mod lines;
pub mod long_lists;
pub mod piped_input;
pub mod replace;
pub mod run;
pub mod send;
mod spec_file;
mod spec_sources;
pub mod submitted_from;
mod task_dirs;
mod terminal_job;
pub(crate) mod warnings;

use flockwork_client::jobs::report::{report_arrays, report_end, report_many, report_schedule};
use flockwork_client::jobs::watcher::{Watcher, wait_once};
use flockwork_client::json::spec_of;
use flockwork_client::output::error::{Failure, Outcome, exit, print_failure};
use flockwork_client::output::render::{note, now, quoted};
use flockwork_client::session::Session;
use flockwork_client::settings::text;
use flockwork_client::signals::sigterm::OnSigterm;
use flockwork_model::array::fill_text;
use flockwork_workspace::fetch::sync::bring_back;
use flockwork_workspace::input_files;
use flockwork_workspace::input_files::hook_scripts;
use serde_json::Value;

use self::args::{SubmitArgs, schedule};
pub use self::lines::ListOrigin;
use self::lines::{
    ListSpecs, read_lines, read_table, specs_of_lines, specs_of_numbers, tasks_of, with_names_of_columns,
};
use self::replace::Replaced;
use self::send::{dry_run, print_submitted, submit_all};
use self::spec_file::SpecFile;
use self::spec_sources::{prepare_replacement, spec_of_command, specs_of_file};

/// The number of planned times that `submit --dry-run` prints for a schedule.
const PREVIEWED_RUNS: usize = 5;

pub async fn submit(session: &Session, args: &SubmitArgs) -> Outcome {
    let lists = [("--file", &args.file), ("--arg-file", &args.arg_file), ("--table", &args.table)];
    if args.options.input() == Some("-")
        && let Some((list, _)) = lists.iter().find(|(_, from)| from.as_deref() == Some("-"))
    {
        return Err(Failure::usage(format!("standard input cannot be both {list} - and the input of the jobs"))
            .with_hint(format!("write one of them to a file, and use {list} FILE or --stdin FILE")));
    }
    if schedule(args).is_none() && (args.overlap != "skip" || args.missed != "last") {
        return Err(Failure::usage("--overlap and --missed are options of a schedule")
            .with_hint("add --cron or --every, or leave them out to run the job once"));
    }
    let is_input = |file: &str| ["-", "/dev/stdin", "/dev/fd/0", "/proc/self/fd/0"].contains(&file);
    let names_input =
        args.options.input().is_some() || lists.iter().any(|(_, from)| from.as_deref().is_some_and(is_input));
    let piped = if names_input { None } else { piped_input::read()? };
    if piped.is_some() && (args.array.is_some() || lists.iter().any(|(_, from)| from.is_some())) {
        return Err(Failure::usage("standard input has data, but this command submits several jobs or tasks")
            .with_hint(
                "-i gives it to each of them, `-a -` makes a task of each line, and `</dev/null` leaves it out",
            ));
    }
    let is_list = args.arg_file.is_some() || args.table.is_some();
    let mut args = args.clone();
    args.options.resolve_dependencies(session).await?;
    if !args.dry_run {
        args.options.check_awaited_files(session).await?;
    }
    let mut replaced = match &args.replace {
        Some(old) if !args.dry_run => Some(Replaced::find(session, old).await?),
        Some(_) | None => None,
    };
    if let Some(old) = &replaced {
        args.options.key = Some(old.key());
    }
    let typed = args.clone();
    let lines = match args.table.clone() {
        Some(table) => read_table(&mut args, &table)?,
        None => read_lines(&args)?,
    };
    if is_list && lines.iter().all(|line| line.trim().is_empty()) {
        note("nothing to submit: the input is empty");
        return Ok(exit::SUCCESS);
    }
    let origin = ListOrigin::of(&typed, &lines);
    let tasks = if args.options.has_inputs_for_tasks() { tasks_of(&args, &lines)? } else { Vec::new() };
    let of_cached_lines = args.arg_file.iter().filter(|_| args.options.cache);
    for list in args.file.iter().chain(&args.table).chain(of_cached_lines).cloned().collect::<Vec<_>>() {
        args.options.leave_out_of_project(&list);
    }
    let spec_file =
        args.file.as_deref().map(|file| spec_file::read(file).map(|read| (file.to_owned(), read))).transpose()?;
    if args.options.sync && (schedule(&args).is_some() || matches!(spec_file, Some((_, SpecFile::Flow(_))))) {
        return Err(Failure::usage("--sync works for jobs and arrays, but not for flows and schedules")
            .with_hint("send the directory with --project, and name the results with --out or files_out"));
    }
    match spec_file {
        Some((_, SpecFile::Flow(_))) => args.options.store_inputs_of_flow(session, args.dry_run).await?,
        Some((_, SpecFile::Json(_))) | None => {
            let stored = args.options.store_inputs(session, args.dry_run, &args.command, &tasks).await;
            stored.map_err(|failure| if args.table.is_some() { with_names_of_columns(failure) } else { failure })?;
        }
    }
    let args = &args;
    let ListSpecs { mut specs, condition } = match (&spec_file, is_list, &args.array) {
        (Some((file, read)), ..) => match read {
            SpecFile::Flow(flow) if schedule(args).is_none() => return flows::submit(session, args, file, flow).await,
            SpecFile::Flow(flow) => {
                vec![flows::schedule_of(session, args, (file, flow), replaced.as_mut()).await?].into()
            }
            SpecFile::Json(specs) => specs_of_file(args, text::name_of(file), specs, replaced.as_mut())?.into(),
        },
        (None, true, _) => specs_of_lines(session, args, lines)?,
        (None, false, Some(range)) => {
            let mut specs = specs_of_numbers(args, range)?;
            if let (Some(old), [only]) = (&mut replaced, specs.as_mut_slice()) {
                prepare_replacement(old, only)?;
            }
            specs.into()
        }
        (None, false, None) => vec![spec_of_command(args, piped, replaced.as_mut())?].into(),
    };
    if specs.is_empty() {
        note("nothing to submit: the input is empty");
        return Ok(exit::SUCCESS);
    }
    if matches!(spec_file, Some((_, SpecFile::Json(_)))) {
        Box::pin(args.options.add_software(session, args.dry_run, specs.iter_mut().collect())).await?;
    }
    if !matches!(spec_file, Some((_, SpecFile::Flow(_)))) {
        args.options.hooks.or(&session.hooks).add_as_defaults(&mut specs);
    }
    args.options.stored.continue_earlier_submit(session, args.dry_run, &args.command, &mut specs).await?;
    if args.dry_run {
        if let Some(times) = schedule(args).and_then(|schedule| schedule.times(now()).ok()) {
            let next: Vec<String> = times.following(now()).take(PREVIEWED_RUNS).map(|at| at.to_string()).collect();
            note(&format!("next runs: {}", next.join(", ")));
        }
        if condition.is_some() {
            note("a submit adds to the field `after` of each array the id of the one before it");
        }
        return dry_run(session, &specs);
    }
    let syncs = specs.iter().any(|spec| spec["sync"] == true);
    if syncs {
        args.options.stored.warn_of_copies(count_jobs(&specs), "--in {}, like --trc of `parallel`,");
    }
    let has_project = specs[0]["files_in"].get(input_files::PROJECT).is_some();
    let is_single = specs.len() == 1;
    let is_array = specs.iter().any(|spec| spec.get("array").is_some());
    let is_schedule = is_single && specs[0]["schedule"].is_object();
    let mut client = session.client()?;
    hook_scripts::add_to(&mut specs, args.file.as_deref())?;
    if args.wait {
        client = client.persistent();
        OnSigterm::Continue.watch(&[]);
    }
    let queue = specs[0]["queue"]["name"].as_str().map(str::to_owned);
    let mut watcher = Watcher::for_jobs(&client, if args.wait && !is_array { specs.len() } else { 0 }).await;
    let submitted = async {
        if is_list && is_array && !is_single {
            return long_lists::submit(session, &client, specs, condition).await;
        }
        submit_all(session, &client, specs, &|outcomes| print_submitted(session, is_single, outcomes)).await
    };
    let submitted = watcher.during(submitted).await;
    let outcomes = match (submitted, &replaced) {
        (Err(refused), Some(old)) => return Err(old.explain(&client, queue.as_deref(), refused).await),
        (submitted, _) => submitted?,
    };
    let mut ids = Vec::new();
    let mut code = exit::SUCCESS;
    for outcome in &outcomes {
        match outcome.id() {
            Ok(id) => ids.push(id),
            Err(failure) if is_single => return Err(failure),
            Err(failure) => {
                print_failure(&failure);
                code = failure.exit_code();
            }
        }
        if outcome.is_below_durability {
            code = if code == exit::SUCCESS { exit::LESS_DURABLE } else { code };
        }
    }
    if let Some(origin) = origin.filter(|_| has_project) {
        origin.remember(&ids);
    }
    if let (Some(old), [new]) = (replaced, ids.as_slice()) {
        old.end(&client, *new).await?;
    }
    if let Some(id) = ids.first().filter(|_| is_schedule && session.printer.is_for_people()) {
        report_schedule(&client, *id).await;
    }
    let check_input = |code| if names_input { Ok(code) } else { piped_input::fail_for_late_data(code) };
    if !args.wait {
        return check_input(code);
    }
    OnSigterm::Continue.watch(&ids);
    let waited = match ids.as_slice() {
        [] => Ok(code),
        arrays if is_array => report_arrays(&client, arrays, code).await,
        [id] if is_single => wait_once(&client, *id, None).await.map(|ended| report_end(&ended.0)),
        _ => report_many(watcher, selection_by_name(args), &ids, outcomes.len(), code).await,
    };
    if syncs {
        return bring_back(&client, &ids, None, waited).await.and_then(check_input);
    }
    waited.map_err(|failure| failure.while_waiting_for(&ids)).and_then(check_input)
}

/// Counts an array by its tasks.
fn count_jobs(specs: &[Value]) -> usize {
    let tasks_of = |spec: &Value| Some(spec_of(spec).ok()?.array?.numbers().ok()?.len());
    specs.iter().map(|spec| tasks_of(spec).unwrap_or(1)).sum()
}

/// Returns the option of `ps` that selects the submitted jobs, if they have a name.
fn selection_by_name(args: &SubmitArgs) -> Option<String> {
    args.options.name.as_ref().map(|name| format!("--name {}", quoted(&fill_text(name, "*", "*"))))
}
