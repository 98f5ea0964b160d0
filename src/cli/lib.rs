//! The command line starts nodes, submits jobs and shows their state.
//!
//! - Commands about jobs and nodes are HTTP clients of any node. They use only the public HTTP interface.
//! - Only `node` runs a node in this process. `up` and `demo` start child processes of this program.
//!
//! Scripts rely on these rules:
//!
//! - Results go to standard output, notes and errors to standard error.
//! - `-o` chooses the format of every result.
//! - The exit code says who can correct a failure (see [`flockwork_client::output::error`]).
//! - Output to a pipe has neither colours nor progress bars.
#![allow(clippy::disallowed_methods, reason = "the command line owns its clock, its tasks and its random numbers")]

mod command_groups;
mod help;
mod hints;
mod jobs;
mod manual;
mod short_help;

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use flockwork_client::jobs::notes;
use flockwork_client::output::error::{error_text, print_failure, value_error_text};
use flockwork_client::output::render;
use flockwork_client::runtime::block_on;
use flockwork_client::settings::config::Sources;
use flockwork_client::settings::hooks::Hooks;
use flockwork_client::settings::login::Login;
use flockwork_client::settings::node::NodeFlags;
use flockwork_client::settings::state::StateFolder;
use flockwork_compat::slurm::SLURM_HELP;
use flockwork_compat::{parallel, slurm};
use flockwork_run::submit::args::SubmitArgs;
use flockwork_run::submit::run;
use flockwork_run::tunnels::{exec, port_forward};
use flockwork_run::{logs, pod, submit};
use flockwork_setup::access::login::TOKEN_HELP;
use flockwork_setup::access::secrets::SECRET_HELP;
use flockwork_setup::access::{invites, login, secrets};
use flockwork_setup::cluster::{autoscale, cut, merges, nodes, status};
use flockwork_setup::local::{background_cluster, demo, up};
use flockwork_setup::node::{options, show_config};
use flockwork_setup::{access, add, cluster};
use flockwork_workspace::input_files::{client_project, leases};
use flockwork_workspace::{fetch, software};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;

use self::jobs::{backup, cancel_and_retry, events, queue, results, services, top, traces, trigger, update, usage};

// For `NodeCommands::node`.
pub use flockwork_client::output::error::{Failure, Kind, Outcome, exit};
pub use flockwork_client::output::render::{OutputForm, Printer, note, printable};
pub use flockwork_client::session::Session;
pub use flockwork_client::signals::interrupts::Interrupts;
pub use flockwork_setup::add::installer::last_failure;
pub use flockwork_setup::add::launcher::restart_command;
pub use flockwork_setup::local::node_process::Announcement;
pub use flockwork_setup::node::options::{NodeArgs, NodePlan, docker_socket};

const MAX_HELP_COLUMNS: usize = 110;

/// A leaderless job cluster: submit a command to any node, and it finishes even if machines fail.
#[derive(Debug, Parser)]
#[command(name = "flockwork", version, after_help = help::TOP, max_term_width = MAX_HELP_COLUMNS)]
struct Program<C: Subcommand> {
    /// Addresses of nodes, separated by commas. If the first does not answer, the others are tried
    /// [default: those of `flockwork login`, else 127.0.0.1:7070 and the nodes of a running `flockwork up`]
    #[arg(
        long,
        global = true,
        value_name = "HOST:PORT,...",
        env = "FLOCKWORK_ADDR",
        value_delimiter = ',',
        help_heading = "Global options"
    )]
    addr: Option<Vec<String>>,
    /// Output format [default: table]
    #[arg(
        short,
        long,
        global = true,
        value_name = "FORMAT",
        value_enum,
        env = "FLOCKWORK_OUTPUT",
        hide_possible_values = false,
        help_heading = "Global options"
    )]
    output: Option<OutputForm>,
    /// Settings file [default: ~/.config/flockwork/config.toml, if it exists]
    #[arg(long, global = true, value_name = "FILE", env = "FLOCKWORK_CONFIG", help_heading = "Global options")]
    config: Option<PathBuf>,
    #[command(subcommand)]
    command: C,
}

type Cli = Program<Command>;

// Scripts call these in loops. Their options are built without those of all other commands.
#[derive(Debug, Subcommand)]
#[command(defer = true)]
enum FrequentCommand {
    Run(Box<run::RunArgs>),
    Submit(Box<SubmitArgs>),
    #[command(subcommand)]
    Slurm(slurm::SlurmCommand),
}

#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    Cluster(ClusterCommand),
    #[command(flatten)]
    Local(LocalCommand),
}

/// Commands that talk to nodes through `--addr`, or start nodes.
#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Start a local cluster of node processes; Ctrl-C stops it
    #[command(after_help = help::UP)]
    Up(up::UpArgs),
    /// Stop the local cluster that `up` has started
    #[command(after_help = help::DOWN)]
    Down(background_cluster::DownArgs),
    /// See a cluster lose a node but no job, in under a minute
    #[command(after_help = help::DEMO)]
    Demo(demo::DemoArgs),
    /// Run a node
    #[command(after_help = help::NODE)]
    Node(Box<options::NodeArgs>),
    /// Run a command as a job, show its output, exit with its exit code
    #[command(after_help = help::RUN)]
    Run(Box<run::RunArgs>),
    /// Submit one or many jobs, and print their ids
    #[command(after_help = help::SUBMIT)]
    Submit(Box<SubmitArgs>),
    /// Run a command for each of many inputs, with the command line of GNU parallel
    #[command(after_help = help::PARALLEL)]
    Parallel(Box<parallel::ParallelArgs>),
    /// List jobs, newest first
    #[command(after_help = help::PS, visible_alias = "list", alias = "ls")]
    Ps(jobs::ps::PsArgs),
    /// Show what the running jobs and the nodes use now
    #[command(after_help = help::TOP_COMMAND)]
    Top(top::TopArgs),
    /// Run a command inside a running job
    #[command(after_help = help::EXEC)]
    Exec(exec::ExecArgs),
    /// Reach a port of a running job from this machine
    #[command(after_help = help::PORT_FORWARD)]
    PortForward(port_forward::PortForwardArgs),
    /// Show the queues, which limit how many of their jobs run at once
    #[command(subcommand, after_help = help::QUEUE)]
    Queue(queue::QueueCommand),
    /// List the network services that running jobs offer
    #[command(after_help = help::SERVICES)]
    Services(services::ServicesArgs),
    /// Show a job: its state, its attempts, and the end of its output
    #[command(after_help = help::JOB)]
    Job(jobs::JobArgs),
    /// Print all fields of a job as JSON, like `job ID -o json`
    #[command(hide = true)]
    Inspect(jobs::JobArgs),
    /// Show the output of jobs
    #[command(after_help = help::LOGS)]
    Logs(logs::LogsArgs),
    /// Copy the files that a job has left into a local directory
    #[command(after_help = help::FETCH)]
    Fetch(fetch::FetchArgs),
    /// Print the inputs and results of an array's tasks
    #[command(after_help = help::RESULTS)]
    Results(results::ResultsArgs),
    /// Wait until jobs have ended
    #[command(after_help = help::WAIT)]
    Wait(jobs::WaitArgs),
    /// Cancel jobs
    #[command(after_help = help::CANCEL, aliases = ["stop", "kill"])]
    Cancel(cancel_and_retry::CancelArgs),
    /// Change the priority or the limits of a job that has not ended
    #[command(after_help = help::UPDATE, override_usage = "flockwork update [OPTIONS] <ID>")]
    Update(update::UpdateArgs),
    /// Hold back a waiting job, an array, a flow or a schedule
    #[command(after_help = help::PAUSE)]
    Pause(jobs::JobArgs),
    /// Let a paused job, array, flow or schedule run
    #[command(after_help = help::PAUSE)]
    Resume(jobs::JobArgs),
    /// Begin a run of a schedule now
    #[command(after_help = help::TRIGGER)]
    Trigger(jobs::JobArgs),
    /// Delete the files, logs and checkpoints of ended jobs
    #[command(after_help = help::RM)]
    Rm(jobs::space::RmArgs),
    /// Show the disk space by node, by user and by job
    #[command(after_help = help::DF)]
    Df,
    /// Submit ended jobs again, as new jobs that refer to the old ones
    #[command(after_help = help::RETRY)]
    Retry(cancel_and_retry::RetryArgs),
    /// Show where a job is stored: its partition, owner and replicas
    #[command(after_help = help::WHERE)]
    Where(jobs::JobArgs),
    /// Explain why a job is running or waiting
    #[command(after_help = help::EXPLAIN)]
    Explain(jobs::JobArgs),
    /// Show how much each person has used the cluster
    #[command(after_help = help::USAGE)]
    Usage(usage::UsageArgs),
    /// List the nodes, their state, and the resources that jobs reserve
    #[command(after_help = help::NODES)]
    Nodes(nodes::NodesArgs),
    /// Show what would happen if a node stopped now
    #[command(after_help = help::IMPACT)]
    Impact(nodes::NodeNameArgs),
    /// Let a node finish its jobs and hand off its data, before it stops
    #[command(after_help = help::DRAIN)]
    Drain(nodes::DrainArgs),
    /// Let a draining node take jobs again
    #[command(after_help = help::DRAIN)]
    Undrain(nodes::NodeNameArgs),
    /// Restart nodes with their present settings, while their jobs run on
    #[command(after_help = help::RESTART)]
    Restart(cluster::restart::RestartArgs),
    /// Bring a new binary to all nodes, while their jobs run on
    #[command(after_help = help::UPGRADE)]
    Upgrade(cluster::restart::UpgradeArgs),
    /// Remove nodes that are down and will not return
    #[command(after_help = help::FORGET)]
    Forget(nodes::ForgetArgs),
    /// Show how many nodes the jobs need, or let a program start and stop machines
    #[command(after_help = help::AUTOSCALE)]
    Autoscale(autoscale::AutoscaleArgs),
    /// Save the schedules, queue settings and unfinished jobs in a file
    #[command(after_help = help::EXPORT)]
    Export(backup::ExportArgs),
    /// Bring the jobs of an export into this cluster
    #[command(after_help = help::IMPORT)]
    Import(backup::ImportArgs),
    /// Make other machines nodes of the cluster, over SSH
    #[command(after_help = help::ADD)]
    Add(add::command::AddArgs),
    /// Undo `add`: drain the nodes of hosts, and remove flockwork there
    #[command(after_help = help::UNINSTALL)]
    Uninstall(add::uninstall::UninstallArgs),
    /// Open the web console in the browser, until Ctrl-C
    #[command(after_help = help::CONSOLE)]
    Console,
    /// Let another machine join the cluster
    #[command(after_help = help::INVITE)]
    Invite(invites::InviteArgs),
    /// End all invites, and remove a stolen machine for ever
    #[command(after_help = help::REVOKE)]
    Revoke(invites::RevokeArgs),
    /// Let people and programs use the cluster from other machines
    #[command(subcommand, after_help = TOKEN_HELP)]
    Token(login::TokenCommand),
    /// Set passwords and keys that jobs get as environment variables
    #[command(subcommand, after_help = SECRET_HELP)]
    Secret(secrets::SecretCommand),
    /// Use a cluster on other machines
    #[command(after_help = help::LOGIN)]
    Login(login::LoginArgs),
    /// Forget the token of `login`, and end it if it was made over SSH
    #[command(after_help = help::LOGIN)]
    Logout,
    /// Print a configuration with which curl can use the cluster
    #[command(after_help = help::curl_config())]
    CurlConfig,
    /// Print the way to the nodes as JSON; only the Python package needs this command
    #[command(hide = true)]
    ClientConfig,
    /// Store the current directory as --sync does; only the Python package needs this command
    #[command(hide = true)]
    ClientProject(client_project::ClientProjectArgs),
    /// Store an environment as --sync does; only the Python package needs this command
    #[command(hide = true)]
    ClientSoftware(software::ClientSoftwareArgs),
    /// Simulate a network partition between these nodes and all others
    #[command(after_help = help::CUT)]
    Cut(cut::CutArgs),
    /// End a simulated network partition
    #[command(after_help = help::CUT)]
    Heal(cut::HealArgs),
    /// Show whether all is well, and what needs attention
    #[command(after_help = help::STATUS)]
    Status,
    /// Show which nodes were away, and which jobs ran twice at once
    #[command(after_help = help::MERGES)]
    Merges(merges::MergesArgs),
    /// Print changes of jobs and nodes as they happen, until Ctrl-C
    #[command(after_help = help::EVENTS)]
    Events,
    /// Send a trace of each ended job to an OpenTelemetry collector, until Ctrl-C
    #[command(after_help = help::TRACES)]
    Traces(traces::TracesArgs),
    /// Print the versions of this program and of all nodes
    #[command(after_help = help::VERSION)]
    Version,
    /// Show whether all nodes agree, or compare the copies of a job
    #[command(after_help = help::DEBUG)]
    Debug(cluster::debug::DebugArgs),
}

/// Commands that work without `--addr` and start no node.
#[derive(Debug, Subcommand)]
enum LocalCommand {
    /// Inside a job: report progress, checkpoints and results
    #[command(subcommand, after_help = help::POD)]
    Pod(pod::PodCommand),
    /// Use programs that submit work through Slurm
    #[command(subcommand, after_help = SLURM_HELP)]
    Slurm(slurm::SlurmCommand),
    /// Print the completion script for a shell
    #[command(after_help = help::COMPLETIONS)]
    Completions {
        /// Shell that reads the script
        #[arg(value_enum)]
        shell: clap_complete::Shell,
    },
    /// Show the settings, and where each comes from
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Write the manual pages into a directory; only packages need this command
    #[command(hide = true)]
    ManualPages { dir: PathBuf },
    /// Install or run the node on a host of `add`; only `add` and its services start this command
    #[command(subcommand, hide = true)]
    AddedNode(add::AddedNodeCommand),
    /// End the pods of a node after the node has ended; only the node starts this command
    #[command(hide = true)]
    PodGuard {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Print every setting and its source: flag, environment, file, remembered or default
    #[command(after_help = help::CONFIG)]
    Show(Box<NodeFlags>),
}

/// The commands that need the upper layers. The program passes them in, so this crate is built beside those layers.
#[derive(Debug, Clone, Copy)]
pub struct NodeCommands {
    pub node: for<'a> fn(&'a Session, &'a NodePlan, &'a NodeArgs) -> LocalBoxFuture<'a, Outcome>,
    pub pod_guard: fn() -> !,
}

/// Runs the program, and returns its exit code.
pub fn main(node_commands: NodeCommands) -> ExitCode {
    match start(node_commands) {
        Ok(code) => ExitCode::from(code),
        Err(failure) => {
            if failure.kind != Kind::OutputClosed {
                print_failure(&failure);
            }
            ExitCode::from(failure.exit_code())
        }
    }
}

fn start(node_commands: NodeCommands) -> Outcome {
    let mut arguments = Vec::new();
    for (at, argument) in std::env::args_os().enumerate() {
        let text = argument.into_string().map_err(|raw| {
            Failure::usage(format!("argument {at} is not UTF-8: {}", raw.to_string_lossy().escape_debug()))
                .with_hint("rename the file, or pass such names through a file or the job's standard input")
        })?;
        arguments.push(text);
    }
    let arguments = slurm::with_program_name(arguments);
    let is_frequent = arguments.get(1).is_some_and(|name| FrequentCommand::has_subcommand(name));
    let mut parsed = match is_frequent.then(|| Program::<FrequentCommand>::command().try_get_matches_from(&arguments)) {
        Some(Ok(matches)) => Ok(matches),
        Some(Err(_)) | None => Cli::command().try_get_matches_from(&arguments),
    };
    if let Ok(matches) = &parsed
        && let Some(with_defaults) = parallel::with_defaults(matches, &arguments)?
    {
        parsed = Cli::command().try_get_matches_from(with_defaults);
    }
    let is_help = |kind| matches!(kind, ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand);
    let with_help =
        if short_help::is_wanted(&arguments) { short_help::with_short_help } else { command_groups::with_grouped_help };
    if parsed.as_ref().is_err_and(|error| is_help(error.kind()))
        && let Err(grouped) = with_help(Cli::command()).try_get_matches_from(&arguments)
    {
        parsed = Err(grouped);
    }
    let matches = match parsed {
        Ok(matches) => matches,
        Err(error) => {
            let commands = Cli::command();
            let command = arguments.iter().skip(1).find_map(|word| commands.find_subcommand(word));
            if let Some(hint) = hints::hint(command.map(clap::Command::get_name), &error) {
                return Err(Failure::usage(hint));
            }
            if error.kind() == ErrorKind::ValueValidation {
                render::write_stderr(&value_error_text(&error));
                return Ok(exit::USAGE);
            }
            if error.use_stderr() {
                render::write_stderr(&error_text(&error));
                return Ok(exit::USAGE);
            }
            let printed = error.print().and_then(|()| std::io::stdout().flush());
            return Ok(printed.map(|()| exit::SUCCESS)?);
        }
    };
    let cli = Cli::from_arg_matches(&matches).map_err(|error| Failure::usage(error.to_string()))?;
    let matches = innermost_matches(&matches);
    dispatch(cli, matches, node_commands)
}

/// Returns the matches of the innermost subcommand. They contain the global options as well.
fn innermost_matches(matches: &ArgMatches) -> &ArgMatches {
    let mut matches = matches;
    while let Some((_, deeper)) = matches.subcommand() {
        matches = deeper;
    }
    matches
}

fn dispatch(cli: Cli, matches: &ArgMatches, node_commands: NodeCommands) -> Outcome {
    let state = StateFolder::of_user();
    let sources = || Sources::read(matches, cli.config.as_deref());
    let session = |sources: &Sources<'_>| -> Result<_, Failure> {
        let login = Login::read(&state)?;
        let form = sources.settle("output", cli.output, sources.file.output, OutputForm::default());
        let addresses = sources.addresses(cli.addr.clone(), login.as_ref(), &state);
        let (hooks, printer) = (Hooks::of_settings(&sources.file), Printer::new(form.value));
        Ok((
            Session {
                addresses,
                hooks,
                login,
                node_software: sources.node_software()?,
                printer,
                json_array: None,
                state: state.clone(),
                seen: Default::default(),
                connections: Default::default(),
            },
            form,
        ))
    };
    match cli.command {
        Command::Cluster(command) => {
            let sources = sources()?;
            let (mut session, _) = session(&sources)?;
            session.begin_json_array(matches);
            // The work and the exit code of these commands matter more than their output.
            session.printer.outlasts_reader = matches!(
                command,
                ClusterCommand::Submit(_)
                    | ClusterCommand::Retry(_)
                    | ClusterCommand::Wait(_)
                    | ClusterCommand::Cancel(_)
                    | ClusterCommand::Update(_)
                    | ClusterCommand::Rm(_)
            );
            let is_node = matches!(command, ClusterCommand::Node(_));
            if is_node {
                invites::hide_from_arguments()?;
                flockwork_io::inherited::clear();
            }
            let runtime = if is_node {
                tokio::runtime::Builder::new_multi_thread()
            } else {
                tokio::runtime::Builder::new_current_thread()
            };
            let performing = async {
                let outcome = perform(&session, &command, matches, &sources, node_commands).await;
                leases::release_after_failure(&session, &outcome).await;
                let code = outcome?;
                notes::show_withheld(&session).await;
                Ok(code)
            };
            let outcome = block_on(runtime, performing.boxed_local());
            let printed = session.end_json_array();
            outcome.and_then(|code| Ok(printed.map(|()| code)?))
        }
        Command::Local(LocalCommand::Slurm(command)) => {
            let session = || Ok(session(&sources()?)?.0);
            block_on(tokio::runtime::Builder::new_current_thread(), slurm::slurm(command, session).boxed_local())
        }
        Command::Local(LocalCommand::Config(ConfigCommand::Show(flags))) => {
            let sources = sources()?;
            let (session, form) = session(&sources)?;
            let plan = options::NodePlan::settle(&flags, matches, &sources)?;
            show_config::show(&session, &form, &plan, &sources)
        }
        // These commands read no settings, so they work even if the settings file is invalid.
        Command::Local(LocalCommand::Pod(command)) => pod::pod(command),
        Command::Local(LocalCommand::Completions { shell }) => completions(shell),
        Command::Local(LocalCommand::ManualPages { dir }) => {
            manual::write_pages(Cli::command(), &dir)?;
            Ok(exit::SUCCESS)
        }
        Command::Local(LocalCommand::AddedNode(command)) => add::added_node(
            command,
            || Ok(session(&sources()?)?.0),
            |flags| options::NodePlan::settle(flags, matches, &sources()?),
        ),
        Command::Local(LocalCommand::PodGuard { .. }) => (node_commands.pod_guard)(),
    }
}

/// Returns the future of a command. Each future is boxed, so that the compiler does not merge all into one state machine.
fn perform<'a>(
    session: &'a Session,
    command: &'a ClusterCommand,
    matches: &'a ArgMatches,
    sources: &'a Sources<'_>,
    node_commands: NodeCommands,
) -> LocalBoxFuture<'a, Outcome> {
    match command {
        ClusterCommand::Up(args) => up::up(session, args).boxed_local(),
        ClusterCommand::Down(args) => background_cluster::down(session, args).boxed_local(),
        ClusterCommand::Demo(args) => demo::demo(session, args).boxed_local(),
        ClusterCommand::Node(args) => async move {
            if args.uninstall {
                return add::own_machine::uninstall(session);
            }
            let starts = !args.install && args.check_restart.is_none();
            let plan = if starts {
                options::NodePlan::for_start(args, matches, sources).await?
            } else {
                options::NodePlan::settle(&args.settings, matches, sources)?
            };
            if args.install {
                return add::own_machine::install(session, &plan, matches);
            }
            (node_commands.node)(session, &plan, args).await
        }
        .boxed_local(),
        ClusterCommand::Run(args) => run::run(session, args).boxed_local(),
        ClusterCommand::Submit(args) => until_ctrl_c(submit::submit(session, args).boxed_local()).boxed_local(),
        ClusterCommand::Parallel(args) => parallel::parallel(session, args).boxed_local(),
        ClusterCommand::Ps(args) => jobs::ps::ps(session, args).boxed_local(),
        ClusterCommand::Top(args) => top::top(session, args).boxed_local(),
        ClusterCommand::Exec(args) => exec::exec(session, args).boxed_local(),
        ClusterCommand::PortForward(args) => port_forward::port_forward(session, args).boxed_local(),
        ClusterCommand::Queue(command) => queue::queue(session, command).boxed_local(),
        ClusterCommand::Services(args) => services::services(session, args).boxed_local(),
        ClusterCommand::Job(args) => jobs::job(session, args).boxed_local(),
        ClusterCommand::Inspect(args) => jobs::inspect(session, args).boxed_local(),
        ClusterCommand::Logs(args) => logs::logs(session, args).boxed_local(),
        ClusterCommand::Fetch(args) => until_ctrl_c(fetch::fetch(session, args).boxed_local()).boxed_local(),
        ClusterCommand::Results(args) => until_ctrl_c(results::results(session, args).boxed_local()).boxed_local(),
        ClusterCommand::Wait(args) => until_ctrl_c(jobs::wait(session, args).boxed_local()).boxed_local(),
        ClusterCommand::Cancel(args) => cancel_and_retry::cancel(session, args).boxed_local(),
        ClusterCommand::Pause(args) => update::pause(session, args, true).boxed_local(),
        ClusterCommand::Update(args) => update::update(session, args).boxed_local(),
        ClusterCommand::Usage(args) => until_ctrl_c(usage::usage(session, *args).boxed_local()).boxed_local(),
        ClusterCommand::Rm(args) => jobs::space::rm(session, args).boxed_local(),
        ClusterCommand::Df => jobs::space::df(session).boxed_local(),
        ClusterCommand::Trigger(args) => trigger::trigger(session, args).boxed_local(),
        ClusterCommand::Resume(args) => update::pause(session, args, false).boxed_local(),
        ClusterCommand::Retry(args) => cancel_and_retry::retry(session, args).boxed_local(),
        ClusterCommand::Where(args) => jobs::questions::locate(session, args).boxed_local(),
        ClusterCommand::Explain(args) => jobs::questions::explain(session, args).boxed_local(),
        ClusterCommand::Nodes(args) => nodes::nodes(session, *args).boxed_local(),
        ClusterCommand::Impact(args) => nodes::impact(session, args).boxed_local(),
        ClusterCommand::Drain(args) => nodes::drain(session, args).boxed_local(),
        ClusterCommand::Undrain(args) => nodes::undrain(session, args).boxed_local(),
        ClusterCommand::Restart(args) => cluster::restart::restart(session, args).boxed_local(),
        ClusterCommand::Upgrade(args) => cluster::restart::upgrade(session, args).boxed_local(),
        ClusterCommand::Forget(args) => nodes::forget(session, args).boxed_local(),
        ClusterCommand::Autoscale(args) => autoscale::autoscale(session, args).boxed_local(),
        ClusterCommand::Export(args) => backup::export(session, args).boxed_local(),
        ClusterCommand::Import(args) => backup::import(session, args).boxed_local(),
        ClusterCommand::Add(args) => add::command::add(session, args).boxed_local(),
        ClusterCommand::Uninstall(args) => add::uninstall::uninstall(session, args).boxed_local(),
        ClusterCommand::Console => access::console::console(session).boxed_local(),
        ClusterCommand::Invite(args) => invites::invite(session, args).boxed_local(),
        ClusterCommand::Revoke(args) => invites::revoke(session, args).boxed_local(),
        ClusterCommand::Token(command) => login::token(session, command).boxed_local(),
        ClusterCommand::Secret(command) => secrets::secret(session, command).boxed_local(),
        ClusterCommand::Login(args) => login::login(session, args).boxed_local(),
        ClusterCommand::Logout => login::logout(session).boxed_local(),
        ClusterCommand::ClientConfig => login::client_config(session).boxed_local(),
        ClusterCommand::ClientProject(args) => client_project::client_project(session, args).boxed_local(),
        ClusterCommand::ClientSoftware(args) => software::client_software(session, args).boxed_local(),
        ClusterCommand::CurlConfig => login::curl_config(session).boxed_local(),
        ClusterCommand::Cut(args) => cut::cut(session, args).boxed_local(),
        ClusterCommand::Heal(args) => cut::heal(session, *args).boxed_local(),
        ClusterCommand::Status => status::status(session).boxed_local(),
        ClusterCommand::Merges(args) => merges::merges(session, *args).boxed_local(),
        ClusterCommand::Events => events::events(session).boxed_local(),
        ClusterCommand::Traces(args) => traces::traces(session, args, matches).boxed_local(),
        ClusterCommand::Version => nodes::version(session).boxed_local(),
        ClusterCommand::Debug(args) => cluster::debug::debug(session, args).boxed_local(),
    }
}

/// Runs a command that shows a progress bar. Ctrl-C drops the command, which removes the bar, and then ends the
/// program.
async fn until_ctrl_c(command: LocalBoxFuture<'_, Outcome>) -> Outcome {
    tokio::select! {
        // The command is polled first. While it reads its input, this thread is blocked, so the signal handler is not
        // installed yet and Ctrl-C ends the program at once.
        biased;
        outcome = command => outcome,
        _ = tokio::signal::ctrl_c() => {
            render::note("Ctrl-C: stopped waiting; submitted jobs continue");
            Ok(exit::CANCELLED)
        }
    }
}

fn completions(shell: clap_complete::Shell) -> Outcome {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "flockwork", &mut script);
    let mut out = std::io::stdout().lock();
    out.write_all(&script)?;
    out.flush()?;
    Ok(exit::SUCCESS)
}
