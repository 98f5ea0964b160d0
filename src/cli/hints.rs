//! Hints for users who type commands and options of docker, kubectl, Nomad or Slurm.
//!
//! - The tables are used only after `clap` has rejected the command line. So they never change the meaning of a valid
//!   one.
//! - A row exists only if flockwork has an equivalent.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use flockwork_compat::parallel;

/// Commands that flockwork does not have, and what to use instead.
const COMMANDS: &[(&[&str], &str)] = &[
    (&["attach", "ssh"], "`flockwork exec -it ID -- bash` opens a shell in a job"),
    (&["delete"], "`flockwork cancel ID` ends a job, and `flockwork rm ID` deletes the files of an ended one"),
    (&["cp"], "`flockwork logs ID > FILE` saves a job's output"),
    (&["stats"], "`flockwork top` shows what the running jobs and the nodes use"),
    (&["get"], "`flockwork ps` lists the jobs, and `flockwork nodes` the nodes"),
    (&["describe"], "`flockwork job ID` shows a job, and `flockwork explain ID` why it waits"),
    (&["show", "sacct"], "`flockwork job ID -o json` shows all fields of a job"),
    (&["apply", "create"], "`flockwork submit -f FILE` submits the jobs in a file"),
    (&["cordon"], "`flockwork drain NODE --no-wait` keeps new jobs from a node"),
    (&["uncordon"], "`flockwork undrain NODE` lets a node take jobs again"),
    (&["start"], "`flockwork run -- CMD` runs a job, and `flockwork up -d` starts a local cluster"),
    (&["agent", "server", "serve"], "`flockwork node` runs a node"),
    (&["srun"], "`flockwork run -- CMD` submits a command and follows its output"),
    (&["sbatch", "batch"], "`flockwork submit -- CMD` submits a command and prints the id"),
    (&["squeue"], "`flockwork ps` lists the jobs"),
    (&["scancel"], "`flockwork cancel ID` cancels a job"),
    (&["sinfo"], "`flockwork nodes` lists the nodes"),
];

const RUN: &[&str] = &["run", "submit"];

/// Options that a command does not have, and what to use instead.
const OPTIONS: &[(&[&str], &[&str], &str)] = &[
    (&["run"], &["--wait"], "`flockwork run` always waits"),
    (&["submit"], &["-t", "--tty"], "only `flockwork run -it` gives a job a terminal"),
    (RUN, &["--interactive"], "`flockwork run -i` passes standard input"),
    (&["submit"], &["--rm"], "leave it out: ended jobs expire by themselves"),
    (RUN, &["-v", "--volume", "--mount"], "jobs see the files of their node; `--cwd DIR` says where they start"),
    (RUN, &["--workdir", "--chdir", "-D"], "`--cwd DIR` says where the job starts"),
    (RUN, &["-p", "--publish", "--network", "--net"], "leave it out: jobs have the network of their node"),
    (RUN, &["-l", "--label"], "`--name 'app-1'` names a job, and `flockwork ps --name 'app-*'` finds it"),
    (RUN, &["-J", "--job-name"], "`--name NAME` names a job"),
    (RUN, &["-m"], "`--mem SIZE` reserves memory"),
    (RUN, &["-c", "--cpus-per-task"], "`--cpus N` reserves processors"),
    (RUN, &["--time"], "`--timeout TIME` limits each attempt"),
    (RUN, &["--gres", "-G"], "`--gpus N` reserves GPUs, and `--resource NAME=N` other devices"),
    (RUN, &["--node", "--nodelist"], "`--require node=NAME` chooses a node"),
    (
        RUN,
        &["--constraint", "-C", "--partition", "--node-selector"],
        "`--require NAME=VALUE` selects nodes that were started with `--label NAME=VALUE`",
    ),
    (RUN, &["--dependency", "--depends-on"], "`--after ID` starts the job after another one has succeeded"),
    (RUN, &["--schedule"], "`flockwork submit --cron '30 2 * * *' -- CMD` runs a command at planned times"),
    (&["run"], &["--cron", "--every"], "`flockwork submit` has this option"),
    (&["run"], &["--array"], "`flockwork submit --array 1-10 -- CMD {}` runs the command for each of the numbers"),
    (
        RUN,
        &["-n", "--ntasks", "--replicas"],
        "`flockwork submit --array 1-10 -- CMD {}` runs the command for each of the numbers",
    ),
    (RUN, &["-N"], "`--nodes N` runs the command on N nodes at once"),
    (&["run"], &["-j", "--jobs", "--parallel"], "`flockwork node --slots N` sets how many jobs a node runs at once"),
    (
        RUN,
        &["--output"],
        "`flockwork logs ID > FILE` saves the output; `-o` and `--output` choose what is printed here",
    ),
    (&["ps"], &["-f", "--filter", "-l", "--selector"], "`--state`, `--name` and `--node` choose the jobs"),
    (&["ps"], &["-A", "--all-namespaces"], "`flockwork ps --all` lists all jobs"),
    (&["logs"], &["--lines"], "`--tail N` shows the last N lines"),
    (&["logs"], &["-p", "--previous"], "`--attempt N` chooses the attempt, and `--attempt all` shows each"),
    (&["cancel"], &["-f", "--force", "-s", "--signal"], "leave it out: a cancelled job that does not end is killed"),
    (
        &["cancel"],
        &["-a", "--all"],
        "`flockwork cancel --name '*'` cancels all jobs with a name, `--state pending` all pending ones",
    ),
];

/// Returns a hint for a command line that `clap` has rejected, if another tool has that command or option.
pub(crate) fn hint(command: Option<&str>, refused: &clap::Error) -> Option<String> {
    if let Some(refusal) = parallel::refusal(refused).filter(|_| command == Some("parallel")) {
        return Some(refusal);
    }
    let context = |kind| match refused.get(kind) {
        Some(ContextValue::String(text)) => Some(text.as_str()),
        Some(_) | None => None,
    };
    let kind = refused.kind();
    if kind == ErrorKind::InvalidSubcommand {
        let typed = context(ContextKind::InvalidSubcommand)?;
        let (_, instead) = COMMANDS.iter().find(|(spellings, _)| spellings.contains(&typed))?;
        return Some(format!("flockwork has no `{typed}`; {instead}"));
    }
    if kind != ErrorKind::UnknownArgument && kind != ErrorKind::InvalidValue {
        return None;
    }
    // A known option is named with the placeholder of its value.
    let typed = context(ContextKind::InvalidArg)?.split([' ', '=']).next()?;
    let command = command?;
    let is_meant = |(commands, spellings, _): &&(&[&str], &[&str], &str)| {
        commands.contains(&command) && spellings.contains(&typed)
    };
    let (_, _, instead) = OPTIONS.iter().find(is_meant)?;
    if kind == ErrorKind::InvalidValue {
        let value = context(ContextKind::InvalidValue).unwrap_or_default();
        return Some(format!("`{typed}` of `flockwork {command}` cannot be `{value}`; {instead}"));
    }
    Some(format!("`flockwork {command}` has no `{typed}`; {instead}"))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Cli;

    /// Returns the hint for a command line, which `clap` must reject.
    #[track_caller]
    fn answer(words: &[&str]) -> String {
        let refused =
            Cli::command().try_get_matches_from([&["flockwork"], words].concat()).expect_err(&words.join(" "));
        hint(words.first().copied(), &refused).unwrap_or_else(|| panic!("no hint for {words:?}: {refused}"))
    }

    #[test]
    fn every_table_row_gives_its_hint() {
        for (spellings, instead) in COMMANDS {
            for typed in *spellings {
                assert_eq!(answer(&[typed, "x"]), format!("flockwork has no `{typed}`; {instead}"));
            }
        }
        for (commands, spellings, instead) in OPTIONS {
            for (command, typed) in
                commands.iter().flat_map(|command| spellings.iter().map(move |typed| (command, typed)))
            {
                let answer = answer(&[command, typed, "x"]);
                assert!(answer.ends_with(instead) && answer.contains(typed), "{command} {typed}: {answer}");
            }
        }
    }

    #[test]
    fn hints_contain_only_existing_commands_and_options() {
        let program = Cli::command();
        let hints = COMMANDS.iter().map(|(_, hint)| (None, *hint));
        let hints = hints.chain(OPTIONS.iter().map(|(commands, _, hint)| (Some(commands[0]), *hint)));
        for (command, hint) in hints {
            for code in hint.split('`').skip(1).step_by(2) {
                let words: Vec<&str> = code.split(' ').collect();
                let named =
                    words.iter().position(|word| *word == "flockwork").and_then(|at| words.get(at + 1).copied());
                let command = match named.filter(|word| !word.starts_with('-')).or(command) {
                    Some(name) => program.find_subcommand(name).unwrap_or_else(|| panic!("there is no {name}: {hint}")),
                    None => &program,
                };
                let node = program.find_subcommand("node").expect("nodes can be run");
                for option in words.iter().filter_map(|word| word.strip_prefix("--")).filter(|word| !word.is_empty()) {
                    let has =
                        |command: &clap::Command| command.get_arguments().any(|known| known.get_long() == Some(option));
                    assert!(has(command) || has(&program) || has(node) || option == "version", "no --{option}: {hint}");
                }
            }
        }
    }
}
