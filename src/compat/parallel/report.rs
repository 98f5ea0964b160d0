//! Prints the output of each ended task, and writes its results and its line of the joblog.

use std::io;

use flockwork_client::jobs::facts::exit_code_for_shell;
use flockwork_client::jobs::notes;
use flockwork_client::output::error::{Failure, exit, print_failure};
use flockwork_client::output::render::{beside_bars, note, now};
use flockwork_model::job::JobState;
use flockwork_model::notes::NoteKind;
use flockwork_model::wire::Stream;
use flockwork_run::logs::write_now;
use flockwork_views::JobView;

use super::follower::{EndedTask, Order};
use super::joblog::{Entry, JobLog};
use super::options::ParallelArgs;
use super::results::ResultTable;
use super::task::Task;

/// The exit code if output is missing.
pub(super) const OTHER_ERROR: u8 = 255;

/// The places to which ended tasks are reported.
pub(super) struct Report {
    pub(super) order: Order,
    log: Option<JobLog>,
    table: Option<ResultTable>,
    /// Whether the path of each result is printed. GNU parallel does so with `--line-buffer`.
    prints_paths: bool,
    /// Whether some output of a task is missing.
    pub(super) is_incomplete: bool,
    /// The exit code that the successful tasks call for.
    pub(super) code_of_successes: u8,
}

impl Report {
    /// Creates the files. `names` are the names of the columns.
    pub(super) fn open(args: &ParallelArgs, names: &[String]) -> Result<Self, Failure> {
        let cannot = |option: &str, path: &str, error| Failure::usage(format!("cannot write {option} {path}: {error}"));
        let (output, is_resumed) = (&args.output, args.resume || args.resume_failed);
        let log = args.joblog.as_deref();
        let log = log.map(|path| JobLog::open(path, is_resumed).map_err(|error| cannot("--joblog", path, error)));
        let table = output.results.as_deref();
        let table =
            table.map(|path| ResultTable::create(path, names).map_err(|error| cannot("--results", path, error)));
        let order = match () {
            () if output.keeps_order() => Order::Input,
            () if output.results.is_some() => Order::Ended,
            () if output.ungroup => Order::Live,
            () if output.line_buffer => Order::LiveLines,
            () => Order::Ended,
        };
        Ok(Self {
            order,
            prints_paths: output.line_buffer,
            log: log.transpose()?,
            table: table.transpose()?.flatten(),
            is_incomplete: false,
            code_of_successes: exit::SUCCESS,
        })
    }

    pub(super) fn has_joblog(&self) -> bool {
        self.log.is_some()
    }

    /// Returns the exit code of the task, as `--halt` uses it.
    pub(super) async fn take(&mut self, ended: EndedTask) -> Result<u8, Failure> {
        let EndedTask { task, job, stdout, stderr, returned_bytes, missing } = ended;
        let mut entry = entry_of(&task, &job);
        entry.output_bytes += returned_bytes;
        if missing.is_some() && (entry.exit_code, entry.signal) == (0, 0) {
            // `--resume-failed` must run the task again.
            entry.exit_code = OTHER_ERROR.into();
        }
        if !self.order.is_live() {
            self.write_output(&task, &entry, [task.echo(), stdout].concat(), stderr).await?;
        }
        explain(&task, &job);
        if job.state == JobState::Succeeded {
            self.code_of_successes = exit::combined(self.code_of_successes, exit_code_for_shell(&job));
        }
        if let Some(missing) = &missing {
            self.is_incomplete = true;
            print_failure(missing);
        }
        if let Some(log) = &mut self.log {
            log.write(&entry).map_err(|error| unwritable("--joblog", &error))?;
        }
        Ok(if job.timed_out { u8::MAX } else { exit_code_for_shell(&job) })
    }

    async fn write_output(
        &mut self,
        task: &Task,
        entry: &Entry,
        stdout: Vec<u8>,
        stderr: Vec<u8>,
    ) -> Result<(), Failure> {
        let mut printed = vec![(Stream::Stderr, task.verbose_line())];
        if let Some(files) = &task.results {
            files.write(task.number, &stdout, &stderr).map_err(|error| unwritable(files.stdout.display(), &error))?;
            if self.prints_paths {
                printed.push((Stream::Stdout, task.with_tag(format!("{}\n", files.stdout.display()).into())));
            }
        } else if let Some(table) = &mut self.table {
            let written = table.write(entry, &task.inputs, [&task.with_tag(stdout), &task.with_tag(stderr)]);
            written.map_err(|error| unwritable("--results", &error))?;
        } else {
            printed.extend([(Stream::Stdout, task.with_tag(stdout)), (Stream::Stderr, task.with_tag(stderr))]);
        }
        printed.retain(|(_, bytes)| !bytes.is_empty());
        // The reader of a pipe may be slow.
        let printing = tokio::task::spawn_blocking(move || {
            beside_bars(|| printed.into_iter().try_for_each(|(stream, bytes)| write_now(stream, &bytes)))
        });
        Ok(printing.await.map_err(|error| Failure::internal(error.to_string()))??)
    }
}

fn unwritable(name: impl std::fmt::Display, error: &io::Error) -> Failure {
    Failure::internal(format!("cannot write {name}: {error}"))
}

/// Prints why a task has failed, if its output cannot say so.
fn explain(task: &Task, job: &JobView) {
    let attempt = job.representative_attempt();
    let reason = attempt.map_or("", |attempt| &attempt.reason);
    if attempt.is_none_or(|attempt| attempt.started_at.is_none()) && !reason.is_empty() {
        let lacks_dir = notes::has(job, NoteKind::UnusableDirectory);
        let cure = if lacks_dir { "; with `--wd ...` or --trc, a task gets a directory of its own" } else { "" };
        note(&format!("task {} did not start: {reason}{cure}", task.number));
        return;
    }
    if job.timed_out {
        note(&format!("task {} has reached --timeout: {}", task.number, task.command));
    }
    if job.state == JobState::Failed {
        notes::show_missing_directory(job);
    }
}

fn entry_of(task: &Task, job: &JobView) -> Entry {
    let attempt = job.representative_attempt();
    let started_at = attempt.and_then(|attempt| attempt.started_at).unwrap_or_else(now);
    let ended_at = attempt.and_then(|attempt| attempt.ended_at).unwrap_or(started_at);
    let (exit_code, signal) = match (job.timed_out, job.exit_code, job.signal) {
        (true, _, _) => (-1, 15),
        // With this code, `--resume-failed` runs the task again.
        _ if job.incomplete => (exit_code_for_shell(job).into(), 0),
        // A task can fail without an exit code that says so, for instance because its nodes were lost.
        (false, None | Some(0), None) => (exit_code_for_shell(job).into(), 0),
        (false, code, signal) => (code.unwrap_or_default(), signal.unwrap_or_default()),
    };
    Entry {
        number: task.number,
        node: attempt.map(|attempt| attempt.node_name.clone()).unwrap_or_default(),
        started_at,
        seconds: ended_at.since(started_at).as_secs_f64(),
        input_bytes: task.block_bytes + task.sent.as_ref().map_or(0, |sent| sent.bytes() as usize),
        output_bytes: attempt.and_then(|attempt| attempt.stdout_bytes).unwrap_or_default() + task.echo().len() as u64,
        exit_code,
        signal,
        command: task.command.clone(),
    }
}
