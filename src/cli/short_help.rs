//! The pages of `-h` show a new user the few commands and options that most work needs.
//!
//! `tests/documentation/help.rs` checks that each page fits 40 lines of 80 columns, and that `--help` has its examples and names.

use std::fmt::Write;

use clap::Command;

const TOP: &str = "\
A leaderless job cluster: submit a command to any node, and it finishes even if
machines fail

Examples:
  flockwork up -d                           # start three nodes on this machine
  flockwork add --new-cluster ana@a ana@b   # or start a cluster over SSH
  flockwork run -- echo hello               # run a job and show its output
  flockwork run --sync -- ./train           # send this directory, get results
  flockwork submit --retries 3 -- ./job.sh  # submit a job and print its id
  flockwork node --seed a.example:7071      # join the cluster of another node

Usage: flockwork [OPTIONS] <COMMAND>

Cluster:
  up        Start a cluster on this machine; `down` stops it
  add       Make machines nodes over SSH; --new-cluster for the first ones
  node      Run a node; each machine of a cluster runs one
  status    Show whether all is well, and what to repair
  nodes     List the nodes
  debug     Show whether the nodes have converged

Jobs:
  run       Run a command as a job, and show its output
  submit    Submit one or many jobs, and print their ids
  parallel  Run a command for each of many inputs, as GNU parallel does
  ps        List jobs
  job       Show one job, and why it waits or has failed
  logs      Show the output of jobs
  fetch     Copy the files that a job has left
  cancel    Cancel jobs
  retry     Repeat what has failed

Options:
      --addr <HOST:PORT>  The node to ask, if it is not on this machine
  -o, --output <FORMAT>   table, wide, json, jsonl or id

`flockwork COMMAND -h` explains a command. `flockwork --help` lists all
commands, and the exit codes.";

const SUBMIT: &str = "\
Submit one or many jobs, and print their ids

Examples:
  flockwork submit -- ./nightly.sh              # print the id, do not wait
  flockwork submit --array 1-100%8 -- ./sim {}  # 100 tasks, 8 at once, one id
  ls *.wav | flockwork submit -a - --sync --wait -- flac {}

Usage: flockwork submit [OPTIONS] -- <CMD>...

Tasks:
  -a, --arg-file <FILE|->  One task for each line; {} is the line
      --array <RANGE>      One task for each number; {} is the number
      --table <FILE|->     One task for each row of a CSV file; {NAME} is a cell
      --wait               Wait until all have ended

To name an output after the line `in/a.wav`: {#dir} is `in`, {#stem} is `a`.";

const RUN: &str = "\
Run a command as a job, show its output, exit with its exit code

Examples:
  flockwork run -- make test                    # Ctrl-C cancels the job
  flockwork run --cpus 2 --mem 1GiB -- ./train  # reserve resources
  flockwork run --sync -- ./train               # without a shared disk

Usage: flockwork run [OPTIONS] -- <CMD>...

Nodes:
      --require <K=V>      Run only on nodes with this label, or on node=NAME
      --each-node          Run once on each node";

/// The options that `submit` and `run` share.
const JOB: &str = "\
Files, if the machines share no disk:
      --sync               Send this directory, and bring the changes back
      --data <PATH>        Send a large input that jobs only read

Job:
      --name <NAME>        A name that other commands accept for the id
      --cpus <N>           Processors to reserve
      --mem <SIZE>         Memory to reserve, such as 512MiB
      --gpus <N>           GPUs to reserve
      --timeout <TIME>     Time limit for each attempt, such as 1m30s
      --retries <N>        How often a failed job is tried again

`--help` has all options, such as those for containers, queues and dependencies.";

const NODE: &str = "\
Run a node

Examples:
  flockwork node                      # only this machine can reach the node
  flockwork node --listen 10.0.0.5:7071  # machines can join with an invite

All machines can run the same `flockwork node --seed HOST:7071`, also HOST. They
need --insecure, or the invite of `flockwork invite --new-cluster HOST:7071`.

Usage: flockwork node [OPTIONS]

Cluster:
      --seed <HOST:PORT>    Address of any node of the cluster
      --join <INVITE>       The invite; FLOCKWORK_JOIN may have it instead
      --insecure            Encrypt nothing, and let everyone in reach run jobs
      --listen <HOST:PORT>  Address for other nodes, TCP and UDP
      --http <HOST:PORT>    Address for clients and the web console

This machine:
      --install             Run as a service, also after a reboot
      --name <NAME>         Name of the node [default: the host name]
      --data-dir <DIR>      Directory for its identity, records and logs
      --slots <N>           How many jobs run at once [default: one per CPU]
      --label <K=V>         Label that jobs can select with --require
      --part-time           Store no replicas: for laptops and spot machines

`--help` has all options, such as those for GPUs, retention and replicas.";

/// Whether `-h` comes before any `--help`.
pub(super) fn is_wanted(arguments: &[String]) -> bool {
    arguments.iter().find(|word| *word == "-h" || *word == "--help").is_some_and(|word| word == "-h")
}

/// Returns the program with short pages for itself and for its commands with many options.
pub(super) fn with_short_help(program: Command) -> Command {
    with_page(program, TOP)
        .mut_subcommand("submit", |submit| with_page(submit, &format!("{SUBMIT}\n\n{JOB}")))
        .mut_subcommand("run", |run| with_page(run, &format!("{RUN}\n\n{JOB}")))
        .mut_subcommand("node", |node| with_page(node, NODE))
}

fn with_page(command: Command, text: &str) -> Command {
    let mut page = String::new();
    for line in text.lines() {
        let style = if line.ends_with(':') { *command.get_styles().get_header() } else { Default::default() };
        writeln!(page, "{style}{line}{style:#}").expect("writing to a String does not fail");
    }
    command.override_help(page)
}
