//! Groups the commands and the long lists of options in `--help` by subject.

use clap::Command;

/// The headings with their commands. A test checks that each visible command is here once.
const GROUPS: [(&str, &[&str]); 9] = [
    ("Start and stop", &["up", "down", "demo", "node", "add", "uninstall"]),
    ("Run jobs", &["run", "submit", "parallel", "slurm", "pod"]),
    ("Look at jobs", &["ps", "top", "job", "logs", "wait", "fetch", "results", "explain", "services", "usage"]),
    ("Enter jobs", &["exec", "port-forward"]),
    ("Change jobs", &["cancel", "retry", "update", "pause", "resume", "trigger", "rm", "queue"]),
    (
        "Operate",
        &[
            "status",
            "console",
            "nodes",
            "df",
            "impact",
            "drain",
            "undrain",
            "restart",
            "upgrade",
            "forget",
            "autoscale",
            "export",
            "import",
        ],
    ),
    ("Give access", &["invite", "revoke", "token", "secret", "login", "logout", "curl-config"]),
    ("Diagnose", &["events", "traces", "where", "merges", "debug", "cut", "heal"]),
    ("This program", &["config", "completions", "version"]),
];

/// The headings for the options of `submit` and `run`. Other options keep the heading of their declaration.
const JOB_OPTIONS: [(&str, &str); 10] = [
    ("Process", "env cwd own-dir user secret api umask limit stdin tty"),
    ("Files", "project in data files-from out cache keep-output"),
    ("Nodes and resources", "nodes launcher cpus mem slots gpus gpu-mem resource require each-node"),
    ("Time limits", "timeout heartbeat-timeout queue-timeout total-timeout stop-grace"),
    ("Failures", "restart retries backoff no-retry-on lost-limit lost-after on-failure on-end durability on-partition"),
    ("Order", "delay after queue priority hold preemptible"),
    ("Services", "serve check"),
    ("Containers", "driver image pull"),
    ("Many jobs", "file arg-file job-per-line array table parallel tasks-per-job halt"),
    ("Schedules", "cron every time-zone overlap missed replace"),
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

fn with_grouped_options(command: Command) -> Command {
    let groups: &[(&str, &str)] = match command.get_name() {
        "submit" | "run" => &JOB_OPTIONS,
        "node" => &NODE_OPTIONS,
        _ => return command,
    };
    command.mut_args(|option| {
        match groups.iter().find(|(_, names)| names.split(' ').any(|name| Some(name) == option.get_long())) {
            Some((heading, _)) => option.help_heading(*heading),
            None => option,
        }
    })
}

/// Lets `clap` list some commands of the program, so that their descriptions fit the terminal.
fn listing(program: &Command, names: &[&str]) -> String {
    let commands = names.iter().filter_map(|name| program.find_subcommand(name)).enumerate();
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
        let mut grouped = GROUPS.map(|(_, names)| names).concat();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }
}
