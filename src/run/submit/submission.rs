//! `Submission` turns the arguments of `run` and `submit` into specs, sends them, and reports how their jobs have ended.
//!
//! - Each job, array, schedule and flow of these commands passes [`Submission::prepare`], so a rule for all of them belongs there.
//! - `run` follows its one job itself, unless it has `--detach`.
//! - The commands of `compat` build their own specs, and share only [`send`](super::send).

use flockwork_client::http::Client;
use flockwork_client::jobs::report::{report_arrays, report_end, report_many, report_schedule};
use flockwork_client::jobs::watcher::{Watcher, wait_once};
use flockwork_client::output::error::{Failure, Outcome, exit, print_failure};
use flockwork_client::output::render::{joined, note, now, quoted};
use flockwork_client::session::Session;
use flockwork_client::settings::text;
use flockwork_client::signals::sigterm::OnSigterm;
use flockwork_model::array::fill_text;
use flockwork_model::id::ObjectId;
use flockwork_model::schedule::{Missed, Overlap};
use flockwork_model::spec::{Spec, Stdin};
use flockwork_workspace::fetch::sync::bring_back;
use flockwork_workspace::input_files::{PROJECT, ProjectKind, hook_scripts};

use super::args::{Mode, SubmitArgs};
use super::lines::{
    ListOrigin, not_blank, read_lines, read_table, specs_of_lines, specs_of_numbers, tasks_of, with_names_of_columns,
};
use super::replace::Replaced;
use super::send::{print_submitted, submit_all};
use super::spec_file::{self, SpecFile};
use super::spec_sources::{spec_of_command, specs_of_file};
use super::{current_dir, flows, long_lists, piped_input};

/// The number of planned times that `submit --dry-run` prints for a schedule.
const PREVIEWED_RUNS: usize = 5;

/// The jobs of one command, from its arguments to its exit code.
#[derive(Debug)]
pub(super) struct Submission<'a> {
    session: &'a Session,
    args: SubmitArgs,
    /// Empty if the list or the file of specs is empty.
    pub(super) specs: Vec<Spec>,
    form: Form,
    replaced: Option<Replaced>,
    list: Option<ListOrigin>,
}

/// How the specs are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// Jobs, arrays or schedules that are independent of each other.
    Jobs,
    /// The arrays of one [long list](long_lists).
    LongList,
    /// One spec with the steps of a flow.
    Flow,
    /// A flow that does not fit into one job, so its steps are sent one by one.
    Steps,
}

/// The jobs that the cluster has accepted.
#[derive(Debug, Default)]
pub(super) struct Accepted {
    /// For a flow, these are its steps.
    pub(super) ids: Vec<ObjectId>,
    pub(super) flow: Option<ObjectId>,
    /// The exit code if all of them succeed.
    pub(super) code: u8,
}

impl<'a> Submission<'a> {
    /// Reads all that the arguments name, stores the input files, and builds the specs. A dry run stores nothing.
    pub(super) async fn prepare(session: &'a Session, mut args: SubmitArgs) -> Result<Self, Failure> {
        if args.schedule().is_none() && (args.overlap != Overlap::Skip || args.missed != Missed::Last) {
            return Err(Failure::usage("--overlap and --missed are options of a schedule")
                .with_hint("add --cron or --every, or leave them out to run the job once"));
        }
        let piped = read_piped_input(&args)?;
        args.options.resolve_dependencies(session).await?;
        let mut replaced = None;
        if !args.dry_run {
            args.options.check_awaited_files(session).await?;
            if let Some(old) = &args.replace {
                args.options.key = Some(replaced.insert(Replaced::find(session, old).await?).key());
            }
        }
        let typed = args.clone();
        let lines = match (&typed.table, &typed.arg_file) {
            (Some(table), _) => read_table(&mut args, table)?,
            (None, Some(file)) => read_lines(file)?,
            (None, None) => Vec::new(),
        };
        let list = ListOrigin::of(&typed, &lines);
        let mut submission = Self { session, args, specs: Vec::new(), form: Form::Jobs, replaced, list };
        if typed.is_list() && not_blank(&lines).next().is_none() {
            return Ok(submission);
        }
        let file = typed.file.as_deref().map(spec_file::read).transpose()?;
        submission.store_inputs(matches!(file, Some(SpecFile::Flow(_))), &lines).await?;
        submission.build_specs(file, lines, piped).await?;
        if !submission.specs.is_empty() {
            submission.complete_specs().await?;
        }
        Ok(submission)
    }

    /// Stores the local files that the options name. `lines` are the inputs of the tasks.
    async fn store_inputs(&mut self, is_flow: bool, lines: &[String]) -> Result<(), Failure> {
        let args = &mut self.args;
        if args.options.sync && (is_flow || args.schedule().is_some()) {
            return Err(Failure::usage("--sync works for jobs and arrays, but not for flows and schedules")
                .with_hint("send the directory with --project, and name the results with --out or files_out"));
        }
        let tasks = if args.options.has_inputs_for_tasks() { tasks_of(args, lines)? } else { Vec::new() };
        // A change of the file that describes the jobs must not change their project.
        let of_cached_lines = args.arg_file.iter().filter(|_| args.options.cache);
        args.options.taken_out.local.extend(args.file.iter().chain(&args.table).chain(of_cached_lines).map(Into::into));
        // The project of a flow depends on its steps, and is stored with their files.
        let project = ProjectKind::of_options(args.options.project && !is_flow, args.options.sync);
        let stored = args.options.store_inputs(self.session, args.dry_run, &args.command, &tasks, project).await;
        if args.table.is_some() { stored.map_err(with_names_of_columns) } else { stored }
    }

    /// Builds the specs from their source: a file, a list, a range of numbers, or the command alone.
    async fn build_specs(
        &mut self,
        file: Option<SpecFile>,
        lines: Vec<String>,
        piped: Option<Stdin>,
    ) -> Result<(), Failure> {
        let Self { session, args, specs, form, .. } = self;
        match args.file.as_ref().zip(file) {
            Some((path, SpecFile::Flow(text))) => {
                // The file can turn off the hooks of the settings, so a flow chooses its own.
                specs.push(flows::read(session, args, path, &text).await?);
                *form = flows::check(session, args, path, &specs[0]).await?;
                return Ok(());
            }
            Some((path, SpecFile::Json(text))) => {
                *specs = specs_of_file(args, text::name_of(path), &text)?;
                Box::pin(args.options.add_software(session, args.dry_run, specs.iter_mut())).await?;
            }
            None if args.is_list() => {
                *specs = specs_of_lines(session, args, lines)?;
                if specs.len() > 1 && specs[0].array.is_some() {
                    *form = Form::LongList;
                }
            }
            None if let Some(range) = &args.array => *specs = specs_of_numbers(args, range)?,
            None => specs.push(spec_of_command(args, piped)?),
        }
        if args.mode == Mode::Unattended {
            args.options.hooks.or(&session.hooks).add_as_defaults(specs);
        }
        Ok(())
    }

    /// Applies the rules that hold for the specs of every source.
    async fn complete_specs(&mut self) -> Result<(), Failure> {
        let Self { session, args, specs, .. } = self;
        if let Some(old) = &mut self.replaced {
            old.prepare(&mut specs[0]);
        }
        // The tasks of `--each-node` are not known yet.
        if args.mode != Mode::EachNode {
            args.options.stored.continue_earlier_submit(session, args.dry_run, &args.command, specs).await?;
        }
        if args.dry_run || self.form == Form::Steps {
            return Ok(());
        }
        if specs.iter().any(|spec| spec.sync) {
            let jobs = specs.iter().map(|spec| count_jobs(spec).unwrap_or(1)).sum();
            args.options.stored.warn_of_copies(jobs, "--in {}, like --trc of `parallel`,");
        }
        hook_scripts::add_to(specs, args.file.as_deref());
        Ok(())
    }

    /// Prints the specs for `--dry-run`. Several specs are printed one per line.
    pub(super) fn print(mut self) -> Outcome {
        if let Some(times) = self.args.schedule().and_then(|schedule| schedule.times(now()).ok()) {
            let next = Vec::from_iter(times.following(now()).take(PREVIEWED_RUNS));
            note(&format!("next runs: {}", joined(&next)));
        }
        if self.form == Form::LongList && long_lists::condition(&self.specs[0]).is_some() {
            note("a submit adds to the field `after` of each array the id of the one before it");
        }
        current_dir::take_origin(&mut self.specs)?;
        let shown = match self.form {
            Form::Flow | Form::Steps => flows::preview(&self.specs[0])?,
            Form::Jobs | Form::LongList => self.specs.iter().map(serde_json::to_value).collect::<Result<_, _>>()?,
        };
        for spec in &shown {
            if shown.len() == 1 || self.session.json_array.is_some() {
                self.session.print_result(spec)?;
            } else {
                self.session.printer.line(&spec.to_string())?;
            }
        }
        Ok(exit::SUCCESS)
    }

    /// Returns a client that outlasts an outage, if the command waits or sends a flow.
    pub(super) fn client(&self) -> Result<Client, Failure> {
        let client = self.session.client()?;
        Ok(if self.args.wait || self.is_flow() { client.persistent() } else { client })
    }

    /// The number of single jobs whose ends [`finish`](Self::finish) awaits. Their watcher must exist before the first ends.
    pub(super) fn watched_jobs(&self) -> usize {
        if self.args.wait && !self.has_arrays() { self.specs.len() } else { 0 }
    }

    /// Sends the specs, and prints the ids of their jobs.
    pub(super) async fn send(&mut self, client: &Client) -> Result<Accepted, Failure> {
        let Self { session, args, specs, .. } = self;
        if args.wait {
            OnSigterm::Continue.watch(&[]);
        }
        let is_single = specs.len() == 1;
        let sent = match self.form {
            Form::Flow | Form::Steps => return flows::send(session, client, args, &mut specs[0], self.form).await,
            Form::LongList => long_lists::submit(session, client, specs).await,
            Form::Jobs => {
                submit_all(session, client, specs, &|answers| print_submitted(session, is_single, answers)).await
            }
        };
        let answers = match (sent, &self.replaced) {
            (Err(refused), Some(old)) => {
                let queue = specs[0].queue.as_ref().map(|queue| &*queue.name);
                return Err(old.explain(client, queue, refused).await);
            }
            (sent, _) => sent?,
        };
        let mut accepted = Accepted::default();
        for answer in answers {
            match answer {
                Ok(job) => {
                    accepted.ids.push(job.view.id);
                    accepted.code = exit::combined(accepted.code, job.exit_code());
                }
                Err(failure) => {
                    print_failure(&failure);
                    accepted.code = failure.exit_code();
                }
            }
        }
        if let Some(list) = self.list.take().filter(|_| specs[0].files_in.contains_key(PROJECT)) {
            list.remember(&accepted.ids);
        }
        if let Some(old) = self.replaced.take() {
            old.end(client, accepted.ids[0]).await?;
        }
        if is_single && specs[0].schedule.is_some() && session.printer.is_for_people() {
            report_schedule(client, accepted.ids[0]).await;
        }
        Ok(accepted)
    }

    /// Waits for the jobs if the user wants that, brings back the files of `--sync`, and returns the exit code.
    pub(super) async fn finish(self, watcher: Watcher<'_>, accepted: Accepted) -> Outcome {
        let client = watcher.client;
        if self.is_flow() {
            return if self.args.wait {
                flows::wait(client, &self.specs[0], accepted).await
            } else {
                Ok(accepted.code)
            };
        }
        let Accepted { ids, code, .. } = accepted;
        if !self.args.wait {
            return self.check_input(code);
        }
        OnSigterm::Continue.watch(&ids);
        let waited = match ids.as_slice() {
            [] => Ok(code),
            arrays if self.has_arrays() => report_arrays(client, arrays, code).await,
            [id] if self.specs.len() == 1 => wait_once(client, *id, None).await.map(|ended| report_end(&ended.0)),
            _ => report_many(watcher, selection_by_name(&self.args), &ids, self.specs.len(), code).await,
        };
        if self.specs.iter().any(|spec| spec.sync) {
            return self.check_input(bring_back(client, &ids, None, waited).await?);
        }
        self.check_input(waited.map_err(|failure| failure.while_waiting_for(&ids))?)
    }

    /// Turns the exit `code` 0 into a failure if standard input has data that came too late for the jobs.
    pub(super) fn check_input(&self, code: u8) -> Outcome {
        if names_input(&self.args) { Ok(code) } else { piped_input::fail_for_late_data(code) }
    }

    fn is_flow(&self) -> bool {
        matches!(self.form, Form::Flow | Form::Steps)
    }

    fn has_arrays(&self) -> bool {
        self.specs.iter().any(|spec| spec.array.is_some())
    }
}

/// The options that name a file with jobs or tasks, with their values.
fn lists(args: &SubmitArgs) -> impl Iterator<Item = (&'static str, &str)> {
    let all = [("--file", &args.file), ("--arg-file", &args.arg_file), ("--table", &args.table)];
    all.into_iter().filter_map(|(option, file)| Some((option, file.as_deref()?)))
}

/// Whether the arguments say what becomes of standard input.
fn names_input(args: &SubmitArgs) -> bool {
    let is_list = lists(args).any(|(_, file)| ["-", "/dev/stdin", "/dev/fd/0", "/proc/self/fd/0"].contains(&file));
    is_list || args.options.input().is_some() || args.mode == Mode::Terminal
}

/// Returns the standard input that a single job gets without an option.
fn read_piped_input(args: &SubmitArgs) -> Result<Option<Stdin>, Failure> {
    if args.options.input() == Some("-")
        && let Some((list, _)) = lists(args).find(|(_, file)| *file == "-")
    {
        return Err(Failure::usage(format!("standard input cannot be both {list} - and the input of the jobs"))
            .with_hint(format!("write one of them to a file, and use {list} FILE or --stdin FILE")));
    }
    let piped = if names_input(args) { None } else { piped_input::read()? };
    if piped.is_some() && (args.array.is_some() || lists(args).next().is_some()) {
        return Err(Failure::usage("standard input has data, but this command submits several jobs or tasks")
            .with_hint(
                "-i gives it to each of them, `-a -` makes a task of each line, and `</dev/null` leaves it out",
            ));
    }
    Ok(piped)
}

/// Returns `None` if the spec is no array.
fn count_jobs(spec: &Spec) -> Option<usize> {
    Some(spec.array.as_ref()?.numbers().ok()?.len())
}

/// Returns the option of `ps` that selects the submitted jobs, if they have a name.
fn selection_by_name(args: &SubmitArgs) -> Option<String> {
    args.options.name.as_ref().map(|name| format!("--name {}", quoted(&fill_text(name, "*", "*"))))
}
