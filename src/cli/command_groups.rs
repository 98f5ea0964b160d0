//! Groups the commands in `flockwork --help` by subject. `clap` has such headings only for options.

use clap::Command;

/// The headings with their commands. A test checks that each visible command is here once.
const GROUPS: [(&str, &[&str]); 9] = [
    ("Start", &["up", "down", "demo", "node", "add"]),
    ("Run jobs", &["run", "submit", "parallel", "slurm", "pod"]),
    ("Look at jobs", &["ps", "top", "job", "logs", "wait", "fetch", "results", "explain", "services", "usage"]),
    ("Enter jobs", &["exec", "port-forward"]),
    ("Change jobs", &["cancel", "retry", "update", "pause", "resume", "trigger", "rm", "queue"]),
    (
        "Operate",
        &[
            "status",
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

/// Returns the program with a help text that lists its commands in groups. The help of each command stays as it is.
pub(super) fn with_grouped_help(program: Command) -> Command {
    let style = *program.get_styles().get_header();
    let groups = GROUPS.map(|(heading, names)| format!("{style}{heading}:{style:#}\n{}\n\n", listing(&program, names)));
    let template =
        format!("{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}{{all-args}}{{after-help}}", groups.concat());
    let usage = format!("{} [OPTIONS] <COMMAND>", program.get_name());
    program.mut_subcommands(|command| command.hide(true)).override_usage(usage).help_template(template)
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
