//! Checks and combines the options that `flockwork add` passes to `flockwork node`.

use clap::{Args, Command};

use crate::node::settings::NodeFlags;
use crate::output::error::Failure;

/// Checks the user's options before any host is contacted. The host checks what depends on its machine.
pub(super) fn check(options: &[String], hosts: usize) -> Result<(), Failure> {
    if has_option(options, "--join") {
        return Err(Failure::usage("--join: `flockwork add` makes the invite itself").with_hint("leave it out"));
    }
    if has_option(options, "--insecure") {
        return Err(Failure::usage("--insecure: `flockwork add` joins machines with an invite, which needs security")
            .with_hint("leave it out"));
    }
    if hosts > 1 && has_option(options, "--name") {
        return Err(Failure::usage(format!("--name: {hosts} nodes cannot have the same name"))
            .with_hint("leave it out, or add one host at a time"));
    }
    let parser = NodeFlags::augment_args(Command::new("node").no_binary_name(true).disable_help_flag(true));
    parser.try_get_matches_from(options).map(drop).map_err(|error| {
        let text = crate::value_error_text(&error);
        let text = console::strip_ansi_codes(&text);
        let reason = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
        Failure::usage(format!("after `--`: {reason}"))
            .with_hint("hosts stand before `--`, and the settings of `flockwork node --help` after it")
    })
}

/// Returns `options`, after those `defaults` (each `--name=value`) that `options` does not set.
pub(super) fn with_defaults(defaults: &[String], options: &[String]) -> Vec<String> {
    let is_unset = |default: &&String| !has_option(options, name_of(default));
    defaults.iter().filter(is_unset).chain(options).cloned().collect()
}

fn has_option(options: &[String], name: &str) -> bool {
    options.iter().any(|option| name_of(option) == name)
}

fn name_of(option: &str) -> &str {
    option.split_once('=').map_or(option, |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn options_of_the_user_replace_defaults() {
        let defaults = words("--cluster=a --replicas=3 --data-dir=/x");
        let all = with_defaults(&defaults, &words("--replicas 2 --data-dir=/y"));
        assert_eq!(all, words("--cluster=a --replicas 2 --data-dir=/y"));
    }
}
