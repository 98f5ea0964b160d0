//! Groups the commands and the long lists of options in `--help` by subject, with those for daily work first.

use clap::{Arg, Command};

/// The headings with their commands. A test checks that each visible command is here once.
const GROUPS: [(&str, &str); 9] = [
    ("Get a cluster", "add login up down demo"),
    ("Run jobs", "run submit parallel wait cancel retry"),
    ("See how they are doing", "status ps job logs explain top nodes console"),
    ("Collect the results", "fetch results rm df"),
    ("More for jobs", "update pause resume trigger queue secret services exec port-forward usage pod slurm"),
    ("Machines, for operators", "node uninstall impact drain undrain restart upgrade forget autoscale export import"),
    ("Access, for operators", "invite revoke token logout curl-config"),
    ("For debugging", "debug events traces where merges cut heal"),
    ("This program", "config completions version"),
];

/// The headings for the options of `submit` and `run`. Options that are missing here come first, under their own heading.
const JOB_OPTIONS: [(&str, &str); 12] = [
    ("Everyday options", "sync name cpus mem gpus timeout retries env wait detach dry-run"),
    ("Many jobs", "arg-file array table parallel file each-node halt tasks-per-job job-per-line"),
    ("Files", "data in out project node-software files-from checkpoint cache keep-output"),
    ("Order", "after queue priority delay hold preemptible"),
    ("Nodes and resources", "require nodes launcher gpu-mem slots resource"),
    ("Process", "i tty stdin cwd own-dir secret user api umask limit"),
    ("Containers", "image pull driver"),
    ("Schedules", "cron every time-zone overlap missed replace"),
    ("Services", "serve check restart"),
    ("Failures", "on-failure on-end backoff no-retry-on total-timeout queue-timeout heartbeat-timeout stop-grace"),
    ("For scripts", "key json-array"),
    ("Storage and lost nodes", "ttl lost-limit lost-after durability on-partition"),
];

const NODE_OPTIONS: [(&str, &str); 5] = [
    ("Network", "listen http advertise seed join allow-host insecure"),
    ("Resources", "slots cpus memory gpus ignore-gpu-state resource label inherit-env docker"),
    ("Machines that come and go", "idle-exit only-when part-time"),
    ("Cluster", "profile replicas partitions cluster forget-after"),
    ("Storage", "retention max-ttl store-timeout log-limit cache-limit"),
];

/// Returns the program with help texts that list commands and options in groups. `clap` has headings only for options.
pub(super) fn with_grouped_help(program: Command) -> Command {
    let style = *program.get_styles().get_header();
    let groups = GROUPS.map(|(heading, names)| format!("{style}{heading}:{style:#}\n{}\n\n", listing(&program, names)));
    let template =
        format!("{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}{{all-args}}{{after-help}}", groups.concat());
    let usage = format!("{} [OPTIONS] <COMMAND>", program.get_name());
    program
        .mut_subcommands(|command| with_grouped_options(command).hide(true))
        .override_usage(usage)
        .help_template(template)
}

fn with_grouped_options(mut command: Command) -> Command {
    let groups: &[(&str, &str)] = match command.get_name() {
        "submit" | "run" => &JOB_OPTIONS,
        "node" => &NODE_OPTIONS,
        _ => return command,
    };
    for (heading, names) in groups {
        for (position, name) in names.split(' ').enumerate() {
            let has_name =
                |option: &&Arg| option.get_long() == Some(name) || option.get_short().into_iter().eq(name.chars());
            let Some(id) = command.get_arguments().find(has_name).map(Arg::get_id).cloned() else { continue };
            // This also moves the option to the end, and `clap` orders the headings by their first options.
            command = command.mut_arg(id, |option| option.help_heading(*heading).display_order(position));
        }
    }
    command.mut_args(|option| if option.is_positional() { option.help_heading(None) } else { option })
}

/// Lets `clap` list some commands of the program, so that their descriptions fit the terminal.
fn listing(program: &Command, names: &str) -> String {
    let commands = names.split(' ').filter_map(|name| program.find_subcommand(name)).enumerate();
    let commands = commands.map(|(position, command)| command.clone().display_order(position));
    let group = Command::new("group").disable_help_subcommand(true).max_term_width(super::MAX_HELP_COLUMNS);
    group.subcommands(commands).help_template("{subcommands}").render_help().ansi().to_string().trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn each_visible_command_is_in_one_group() {
        let program = crate::Cli::command();
        let mut visible: Vec<&str> =
            program.get_subcommands().filter(|command| !command.is_hide_set()).map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    /// An option that no group names would come first, under the heading "Job". "Options" has only `--help`.
    #[test]
    fn everyday_options_come_first() {
        let mut program = with_grouped_help(crate::Cli::command());
        for name in ["run", "submit"] {
            let help = program.find_subcommand_mut(name).unwrap().render_long_help().to_string();
            let headings = help.lines().filter(|line| line.ends_with(':') && !line.starts_with(' '));
            assert_eq!(headings.take(3).collect::<Vec<_>>(), ["Arguments:", "Options:", "Everyday options:"], "{help}");
        }
    }
}
