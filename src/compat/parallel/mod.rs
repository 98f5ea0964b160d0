//! `flockwork parallel` has the command line of GNU parallel, and runs the tasks on all machines of the cluster.
//!
//! | step | modules |
//! |---|---|
//! | read the command line | `options`, `defaults`, `refusals` |
//! | read the input of each task | `sources`, `input`, `blocks`, `queue` |
//! | build its shell command | `template`, `task` |
//! | submit the commands as lines of arrays | `environment`, `specs`, `dispatcher`, `termination` |
//! | send and return their files | `files` |
//! | report the ended tasks | `follower`, `report`, `joblog`, `results`, `halt` |
//! | find the tasks of an interrupted command | `journal`, `fingerprint`, `named_files` |
//!
//! An option works as in GNU parallel, or is refused. `tests/other_programs/parallel` compares both programs.

mod blocks;
mod defaults;
mod dispatcher;
mod environment;
mod files;
mod fingerprint;
mod follower;
mod halt;
mod input;
mod joblog;
mod journal;
mod missing_dir;
mod named_files;
mod options;
mod queue;
mod refusals;
mod report;
mod results;
mod sources;
pub(crate) mod specs;
mod task;
mod template;

use std::io::BufReader;
use std::rc::Rc;
use std::sync::Arc;
use std::time::SystemTime;

use flockwork_client::cluster::members;
use flockwork_client::jobs::watcher::Watcher;
use flockwork_client::output::error::{Failure, Outcome, exit};
use flockwork_client::output::render::note;
use flockwork_client::session::Session;
use flockwork_model::wire::Stream;
use flockwork_run::logs::write_now;
use flockwork_run::submit::idle_slots::jobs_at_once;
use flockwork_workspace::input_files::leases::with_short_lease;

use self::blocks::Blocks;
pub use self::defaults::with_defaults;
use self::dispatcher::{Pace, Plan};
use self::input::{Groups, TaskInput, Words};
use self::journal::Journal;
pub use self::options::ParallelArgs;
use self::options::{Jobs, OWN_DIR};
use self::queue::InputQueue;
pub use self::refusals::refusal;
use self::report::Report;
use self::sources::Items;
use self::specs::Specs;
use self::task::TaskBuilder;

pub async fn parallel(session: &Session, args: &ParallelArgs) -> Outcome {
    args.check()?;
    let (words, halt) = (Words::split(args), args.halt()?);
    let journal = Rc::new(Journal::open(session, args));
    let Inputs { mut items, builder, names, is_stream } = inputs(session, args, &words, &journal).await?;
    if args.output.dry_run {
        return dry_run(session, args, &builder, items).await;
    }
    if args.output.ungroup && (args.output.tag || args.output.tagstring.is_some()) {
        note("warning: tags have no effect with --ungroup, as in GNU parallel; use --line-buffer");
    }
    if let Some(dir) = &args.wd
        && dir != OWN_DIR
        && args.has_own_dirs()
    {
        note(&format!("warning: --wd {dir} has no effect: a task with files starts in a new directory"));
    }
    let mut specs = Specs::new(args, &words.command, builder.has_dirs())?;
    let client = session.client()?.persistent();
    let cleans_up = args.files.cleans_up();
    let uploader = Arc::new(with_short_lease(session.client()?.beside(&client).persistent()));
    // The next command usually needs the project and its data again, so `--cleanup` spares them.
    let keeps_shared = cleans_up && (args.project_kind().is_some() || !args.data.is_empty());
    // The first line of a stream can come long after a short lease has ended.
    let shared_since = (!keeps_shared && (cleans_up || is_stream || args.input.pipe)).then(SystemTime::now);
    let of_shared = if keeps_shared { &client } else { &*uploader };
    let mut fingerprints = journal.fingerprints();
    let shared =
        specs.store_inputs(session, of_shared, args, &words.command, &builder.paths, fingerprints.as_mut()).await?;
    if let Some(mut fingerprints) = fingerprints {
        specs.add_settings_to(&mut fingerprints);
        let collectable = journal.collectable(session, args.resume_failed).await?;
        // A script on a shared disk is among no inputs.
        journal.add_named_files(&mut fingerprints, &specs::named_paths(&words.command), &collectable);
        items = journal::match_earlier(items, Arc::clone(&builder), fingerprints, collectable);
    }
    let mut inputs = InputQueue::new(items, args.input.pipe);
    if halt.is_some_and(|halt| halt.is_percent) {
        inputs.collect(false).await?;
    } else if !args.input.pipe {
        inputs.collect(is_stream).await?;
    }
    if args.files.has_files() {
        // A wrong path among the known inputs starts no task.
        for input in inputs.iter() {
            builder.transfers(input)?;
            builder.build(input, 1)?;
        }
    }
    let report = Report::open(args, &names)?;
    if inputs.is_complete() && inputs.len() == 0 {
        return Ok(exit::SUCCESS);
    }
    let delay = args.delay.filter(|delay| !delay.is_zero());
    let is_one_by_one = args.input.pipe || delay.is_some() || builder.has_slot() || specs.uses_slot(&words.command);
    // A submitted task may start at any time. So these options need a limit at which the nodes start each task at once.
    let limit = limit(session, args, is_one_by_one || halt.is_some()).await?;
    let pace = Pace { limit, delay, halt, is_one_by_one, has_bar: args.output.bar };
    let known_tasks = inputs.len();
    if args.sync {
        specs.stored.warn_of_copies(known_tasks, "--trc");
    }
    let last_task = if inputs.is_complete() { inputs.iter().last().map(|input| input.number) } else { None };
    // This request chooses the node. Beside the first upload, each of them could choose another one.
    let watcher = Watcher::with_events(&client).await;
    if builder.paths.has_transfers() {
        let client = Arc::clone(&uploader);
        inputs = files::uploads::start(inputs, client, Arc::clone(&builder), shared, args.input.pipe, cleans_up);
    }
    if args.input.pipe {
        inputs = files::block_uploads::start(inputs, Arc::clone(&uploader));
    }
    let plan =
        Plan { inputs, known_tasks, last_task, builder, specs, pace, cleans_up, uploader, shared_since, journal };
    let results = args.output.results.iter().map(Into::into);
    let outputs = results.chain(args.joblog_file().map(Into::into)).collect();
    dispatcher::run(session, watcher, plan, report, outputs).await
}

/// The numbered inputs of the tasks that must run.
struct Inputs {
    items: Items<TaskInput>,
    builder: Arc<TaskBuilder>,
    /// The names of the columns.
    names: Vec<String>,
    /// Whether the inputs come from a pipe or a terminal.
    is_stream: bool,
}

async fn inputs(session: &Session, args: &ParallelArgs, words: &Words, journal: &Journal) -> Result<Inputs, Failure> {
    let (items, builder, names, is_stream): (Items<TaskInput>, _, _, _) = if args.input.pipe {
        if words.has_sources() || words.command.is_empty() {
            return Err(Failure::usage("--pipe needs a command, and reads only standard input"));
        }
        let builder = TaskBuilder::new(args, &words.command, &[])?;
        (Box::new(Blocks::new(BufReader::new(std::io::stdin()), args)?), builder, Vec::new(), true)
    } else {
        let records = input::records(words, args)?;
        let builder = TaskBuilder::new(args, &words.command, &records.names)?;
        let spread = match args.command.spreads() {
            true => Some(limit(session, args, true).await?.map_or(usize::MAX, |limit| limit as usize)),
            false => None,
        };
        let groups = Groups::new(records.items, args, spread, builder.command_length());
        (Box::new(groups), builder, records.names, records.is_stream)
    };
    let (builder, finished) = (Arc::new(builder), joblog::finished_tasks(args)?);
    let of_results = (args.resume && args.output.results.is_some()).then(|| Arc::clone(&builder));
    let is_finished = move |input: &TaskInput| {
        let files = of_results.as_ref().and_then(|builder| builder.build(input, 1).ok()?.results);
        finished.contains(&input.number) || files.is_some_and(|files| files.stdout.is_file())
    };
    let broken = journal.broken();
    let numbered = items.zip(1..=u32::MAX).map(move |(input, number)| {
        let input = TaskInput { number, ..input? };
        Ok((!is_finished(&input) || broken.contains(&number)).then_some(input))
    });
    let items = Box::new(numbered.filter_map(Result::transpose));
    Ok(Inputs { items, builder, names, is_stream })
}

/// Returns how many tasks may run at once. Without `--jobs`, this is as many as fit if `is_needed`, else `None`.
async fn limit(session: &Session, args: &ParallelArgs, is_needed: bool) -> Result<Option<u32>, Failure> {
    let jobs = args.jobs.unwrap_or(if is_needed { Jobs::SlotsPlus(0) } else { Jobs::Unlimited });
    let slots = match jobs {
        Jobs::Unlimited | Jobs::Exactly(_) => 0,
        Jobs::PercentOfSlots(_) | Jobs::SlotsPlus(_) => {
            let (nodes, needs) = (members(&session.client()?).await?, args.needs());
            nodes.iter().filter(|node| node.is_live()).map(|node| jobs_at_once(&needs, node) as u32).sum()
        }
    };
    Ok(jobs.limit(slots))
}

/// Prints the commands. The tasks take the slots in turn.
async fn dry_run(session: &Session, args: &ParallelArgs, builder: &TaskBuilder, inputs: Items<TaskInput>) -> Outcome {
    let slots = if builder.has_slot() { limit(session, args, true).await? } else { None };
    for (input, slot) in inputs.zip((1..=slots.unwrap_or(u32::MAX)).cycle()) {
        let task = builder.build(&input?, slot)?;
        write_now(Stream::Stdout, &task.with_tag(task.echo()))?;
    }
    Ok(exit::SUCCESS)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        args: ParallelArgs,
    }

    pub(super) fn args(words: &[&str]) -> ParallelArgs {
        Line::try_parse_from([&["parallel"], words].concat()).unwrap().args
    }

    fn commands(words: &[&str]) -> Vec<String> {
        let args = args(words);
        let words = Words::split(&args);
        let builder = TaskBuilder::new(&args, &words.command, &[]).unwrap();
        let groups = Groups::new(input::records(&words, &args).unwrap().items, &args, None, builder.command_length());
        groups.map(|input| builder.build(&input.unwrap(), 1).unwrap().command).collect()
    }

    // The expected texts are those of GNU parallel 20221122.
    #[test]
    fn commands_are_built_like_in_gnu_parallel() {
        assert_eq!(commands(&["echo", ":::", "a b", "c"]), ["echo 'a b'", "echo c"]);
        assert_eq!(commands(&["echo", "{2}", "{1.}", ":::", "x.y", ":::", "1"]), ["echo 1 x"]);
        assert_eq!(commands(&[":::", "echo 1  2;echo 3"]), ["echo 1  2;echo 3"]);
        assert_eq!(commands(&["-q", "echo", "\"{}\"", ":::", "a b"]), ["echo '\"a b\"'"]);
        assert_eq!(commands(&["exit", "{}", "-k", ":::", "3"]), ["exit 3 -k"]);
        assert_eq!(commands(&["-N2", "echo", "-{}-", ":::", "a", "b", "c"]), ["echo -a- -b-", "echo -c-"]);
    }
}
