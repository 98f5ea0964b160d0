//! `flockwork run` submits one job, shows its output, and ends with the job's exit code.

use std::io::IsTerminal;
use std::time::Duration;

use clap::Args;
use flockwork_client::http::Client;
use flockwork_client::jobs::facts::exit_code_for_shell;
use flockwork_client::jobs::failure_summary::Failures;
use flockwork_client::jobs::job_status::{show_status, spinner_text};
use flockwork_client::jobs::report::report_end;
use flockwork_client::jobs::waiting::wait_for;
use flockwork_client::jobs::watcher::wait_once;
use flockwork_client::output::bars::add_spinner;
use flockwork_client::output::error::{Failure, Kind, Outcome, exit, print_failure};
use flockwork_client::output::render::{OutputForm, note};
use flockwork_client::session::Session;
use flockwork_client::signals::ctrl_c::CtrlC;
use flockwork_client::signals::sigterm::{OnSigterm, cancel_and_die};
use flockwork_client::signals::termination::Termination;
use flockwork_client::spec_check::check;
use flockwork_model::array::Array;
use flockwork_model::job::JobState;
use flockwork_model::spec::Spec;
use flockwork_views::{JobView, NodeView, short_id};
use flockwork_workspace::fetch::sync::{bring_back, fetch_advice};

use super::args::{Mode, SubmitArgs};
use super::job_options::JobOptions;
use super::piped_input::Source;
use super::send::{SubmittedJob, submit_one};
use super::submission::Submission;
use super::{task_dirs, terminal_job};
use crate::logs::{FailedOutput, LogReader, show_output_with_tags};

/// How long a task of `run --each-node` waits for its node by default.
const EACH_NODE_TIMEOUT: Duration = Duration::from_secs(60);

/// `flockwork run`.
#[derive(Debug, Clone, Args)]
pub struct RunArgs {
    #[command(flatten)]
    options: JobOptions,
    /// Print the id and do not wait, like `flockwork submit`
    #[arg(short, long, conflicts_with = "each_node")]
    detach: bool,
    /// Give the job a terminal; use -it for a shell. The job is never started again, and its output is not stored
    #[arg(short, long, conflicts_with_all = ["detach", "each_node", "stdin"])]
    tty: bool,
    /// Leave this out: ended jobs expire by themselves
    #[arg(long, hide = true)]
    rm: bool,
    /// Run the command once on each node that is alive, and begin each line of output with the name of the node
    #[arg(long, conflicts_with_all = ["dry_run", "hold"])]
    each_node: bool,
    /// Print the spec and submit nothing
    #[arg(long)]
    dry_run: bool,
    /// The program and its arguments
    #[arg(value_name = "CMD", required = true, trailing_var_arg = true)]
    command: Vec<String>,
}

pub async fn run(session: &Session, args: &RunArgs) -> Outcome {
    let RunArgs { mut options, command, dry_run, .. } = args.clone();
    let mode = match args {
        RunArgs { detach: true, .. } => Mode::Unattended,
        RunArgs { tty: true, .. } => Mode::Terminal,
        RunArgs { each_node: true, .. } => Mode::EachNode,
        RunArgs { .. } => Mode::Attached,
    };
    let has_input = options.input().is_some() || args.tty && Source::of_this_command() == Source::Whole;
    // A terminal gets its input while the job runs.
    options.pass_input &= !args.tty;
    let of_submit = SubmitArgs { options, command, dry_run, mode, ..SubmitArgs::default() };
    if args.detach || dry_run {
        return Box::pin(super::submit(session, &of_submit)).await;
    }
    let mut submission = Box::pin(Submission::prepare(session, of_submit)).await?;
    let mut spec = submission.specs.remove(0);
    let code = if args.each_node {
        task_dirs::settle(&mut spec, args.options.cwd.as_deref(), &[])?;
        Box::pin(run_on_each_node(session, spec)).await?
    } else {
        Box::pin(run_spec(session, spec, has_input, OnSigterm::Continue)).await?
    };
    submission.check_input(code)
}

/// Submits a job, shows its output, and returns its exit code. `has_input` says whether its terminal gets standard input.
pub async fn run_spec(session: &Session, mut spec: Spec, has_input: bool, on_sigterm: OnSigterm) -> Outcome {
    let client = session.client()?.persistent();
    // Ctrl-C is handled before the submit, because the job may run before the answer arrives.
    let mut ctrl_c = CtrlC::listen()?;
    let mut termination = Termination::listen(false)?;
    // A job with a terminal cannot continue without its client, and the terminal must be restored.
    if !spec.terminal {
        on_sigterm.watch(&[]);
    }
    let submitted = ctrl_c.defer(submit_one(session, &client, &mut spec)).await;
    let Some(job) = submitted.transpose()? else { return Ok(exit::CANCELLED) };
    let id = job.view.id;
    job.warn_of_few_copies();
    if spec.hold {
        note(&format!("{0} is paused: this command waits until `flockwork resume {0}` lets it run", short_id(id)));
    }
    let mut ended = None;
    let waited = if spec.terminal {
        Box::pin(terminal_job::attach(&client, id, has_input, ctrl_c, termination)).await
    } else {
        on_sigterm.watch(&[id]);
        tokio::select! {
            code = Box::pin(follow(session, &client, &job, FailedOutput::of_run(&spec), ctrl_c, &mut ended)) => code,
            _ = termination.next(), if on_sigterm == OnSigterm::Cancel => cancel_and_die(&client, id).await,
        }
    };
    match waited {
        waited if !spec.sync => waited,
        // A signal has stopped the wait.
        Ok(code) if ended.is_none() && (!spec.terminal || code > 128) => {
            note(&fetch_advice(&[id]));
            Ok(code)
        }
        waited => bring_back(&client, &[id], ended.as_ref(), waited).await,
    }
}

/// Shows the output of a submitted job, and returns its exit code. Sets `ended_job` if it has seen the end.
async fn follow(
    session: &Session,
    client: &Client,
    submitted: &SubmittedJob,
    failed_output: FailedOutput,
    ctrl_c: CtrlC,
    ended_job: &mut Option<JobView>,
) -> Outcome {
    let id = submitted.view.id;
    if !session.printer.is_for_people() {
        let (job, raw) = tokio::select! {
            ended = wait_once(client, id, None) => ended.map_err(|failure| failure.while_waiting_for(&[id]))?,
            () = ctrl_c.cancels(client, std::slice::from_ref(&id)) => return Ok(exit::CANCELLED),
        };
        let job = ended_job.insert(job);
        match session.printer.form {
            OutputForm::Id => session.printer.line(&id.to_string())?,
            OutputForm::Table | OutputForm::Wide | OutputForm::Json | OutputForm::Jsonl => {
                session.printer.json(&raw)?;
            }
        }
        return Ok(exit_code_for_shell(job));
    }
    let mut reader = LogReader::new(client, id, OutputForm::Table);
    reader.attempts = Some("all".to_owned());
    reader.checks_cwd = true;
    reader.keep_to_one_run(failed_output);
    if std::io::stderr().is_terminal() {
        reader.spinner = Some(add_spinner(spinner_text(id)));
    }
    let bar = reader.spinner.clone();
    tokio::select! {
        never = show_status(client, id, bar.as_ref(), submitted.view.warning.clone()) => never,
        ended = reader.follow() => match ended {
            Ok(job) => {
                let job = ended_job.insert(job);
                let code = report_end(job);
                match reader.incomplete(Some(job)) {
                    Some(failure) if code == exit::SUCCESS => Err(Failure { kind: Kind::Internal, ..failure }),
                    Some(failure) => {
                        print_failure(&failure);
                        Ok(code)
                    }
                    None => Ok(code),
                }
            }
            Err(failure) if failure.kind == Kind::OutputClosed => {
                note(&format!("the output was closed; {id} continues to run"));
                Err(failure)
            }
            Err(failure) if failure.kind == Kind::OutputFailed => {
                Err(failure.with_hint(format!("the job is not affected: `flockwork logs -f {id}` shows its output")))
            }
            Err(failure) if failure.kind == Kind::Unreachable => {
                Err(failure.with_hint(format!("the job is not affected: `flockwork logs -f {id}` follows it")))
            }
            Err(failure) => Err(failure),
        },
        () = ctrl_c.cancels(client, std::slice::from_ref(&id)) => Ok(exit::CANCELLED),
    }
}

/// Runs the command of `spec` as an array with one task for each live node. Returns 0 if it has succeeded on all members.
async fn run_on_each_node(session: &Session, spec: Spec) -> Outcome {
    let client = session.client()?.persistent();
    let nodes = client.nodes().await?.nodes;
    let takes_work = |node: &&NodeView| matches!(node.state.as_str(), "alive" | "suspect");
    let (mut live, absent): (Vec<&NodeView>, Vec<&NodeView>) = nodes.iter().partition(takes_work);
    live.sort_by_key(|node| &node.name);
    // Two nodes can have the same name.
    let is_unique = |name: &str| live.iter().filter(|node| node.name == name).count() == 1;
    let lines =
        live.iter().map(|node| if is_unique(&node.name) { node.name.clone() } else { node.id.to_string() }).collect();
    // A task cannot move to another node, so only a service waits for the return of its own.
    let lost_limit = if spec.restart { spec.lost_limit } else { 0 };
    let mut spec = Spec { array: Some(Box::new(Array { lines, ..Array::default() })), lost_limit, ..spec };
    spec.require.insert("node".to_owned(), "{}".to_owned());
    spec.queue_timeout.get_or_insert(EACH_NODE_TIMEOUT);
    check(&spec)?;
    let mut ctrl_c = CtrlC::listen()?;
    let submitted = ctrl_c.defer(submit_one(session, &client, &mut spec)).await;
    let Some(id) = submitted.transpose()?.map(|job| job.view.id) else { return Ok(exit::CANCELLED) };
    OnSigterm::Continue.watch(&[id]);
    let of_output = tokio::select! {
        shown = show_output_with_tags(session, &client, id) => shown.map_err(|failure| failure.while_waiting_for(&[id]))?,
        () = ctrl_c.cancels(&client, std::slice::from_ref(&id)) => return Ok(exit::CANCELLED),
    };
    let (job, _) = wait_for(&client, &[id], None).await?.remove(0);
    if job.state != JobState::Succeeded {
        note(&format!("{} {}: {}", short_id(id), job.state.as_str(), job.reason));
        Failures::of_array(&client, id).await?.explain(&client, &short_id(id)).await;
    }
    let mut code = exit_code_for_shell(&job);
    if of_output != exit::SUCCESS {
        code = exit::combined(code, exit::INCOMPLETE);
    }
    if let Some(failure) = failure_for_absent(&absent) {
        print_failure(&failure);
        code = exit::combined(code, failure.exit_code());
    }
    let waited = Ok(code);
    if spec.sync { bring_back(&client, &[id], Some(&job), waited).await } else { waited }
}

/// Names the members on which `--each-node` has not run. A part-time node may come and go.
fn failure_for_absent(absent: &[&NodeView]) -> Option<Failure> {
    let describe =
        |node: &&NodeView| format!("{} ({})", node.name, if node.has_left() { "stopped" } else { &node.state });
    let names: Vec<String> = absent.iter().filter(|node| !node.part_time).map(describe).collect();
    if names.is_empty() {
        return None;
    }
    let hint = "repeat it when they are back, or remove a node that will not return with `flockwork forget NAME`";
    Some(Failure::new(Kind::Failed, format!("the command did not run on {}", names.join(", "))).with_hint(hint))
}
