//! Checks and combines the options that `flockwork add` passes to `flockwork node`.

use std::collections::BTreeSet;

use clap::ArgAction;
use flockwork_client::output::error::{Failure, value_error_text};

use crate::node::remembered::{NEVER_STORED, OptionChange, Options, flags_command, shell_text};

/// The options that stay in a service, beside those that every node remembers. The settings file can have its addresses,
/// and without the others its cluster would refuse the node.
const SERVICE_TIES: [&str; 5] = ["config", "cluster", "partitions", "replicas", "forget-after"];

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
    let parser = flags_command().disable_help_flag(true);
    parser.try_get_matches_from(options).map(drop).map_err(|error| {
        let text = value_error_text(&error);
        let text = console::strip_ansi_codes(&text);
        let reason = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
        Failure::usage(format!("after `--`: {reason}"))
            .with_hint("write the hosts before `--`, and the options of `flockwork node` after it")
    })
}

/// Returns `options`, after those `defaults` (each `--name=value`) that `options` does not set.
pub(super) fn with_defaults(defaults: &[String], options: &[String]) -> Vec<String> {
    let is_unset = |default: &&String| !has_option(options, name_of(default));
    defaults.iter().filter(is_unset).chain(options).cloned().collect()
}

/// The options of a service after a repeated install.
#[derive(Debug)]
pub(super) struct MergedOptions {
    pub(super) options: Options,
    /// The earlier options that are neither kept nor replaced.
    dropped: Options,
}

impl MergedOptions {
    /// `set_elsewhere` names the options that get a new value from a settings file or from the cluster.
    pub(super) fn of(earlier: &[String], given: &[String], set_elsewhere: &BTreeSet<String>) -> Self {
        let (earlier, given) = (parse(earlier), parse(given));
        let is_new = |long: &str| given.contains_key(long) && given.get(long) != earlier.get(long);
        let change = OptionChange {
            has_options: given.keys().any(|long| !NEVER_STORED.contains(&long.as_str())),
            starts_anew: given.contains_key("reset-options") || is_new("insecure"),
            has_moved: is_new("listen") || set_elsewhere.contains("listen") && !given.contains_key("listen"),
        };
        let stays = |long: &str| match long {
            _ if given.is_empty() => true,
            _ if set_elsewhere.contains(long) => false,
            "data-dir" => true,
            // Another directory has another node.
            "name" if is_new("data-dir") => false,
            _ => change.keeps(long) || SERVICE_TIES.contains(&long) && !change.starts_anew,
        };
        let (mut options, mut dropped) = (given.clone(), Options::new());
        for (long, values) in earlier.clone() {
            if let Some(new) = given.get(&long) {
                let missing = missing_entries(&long, &values, new);
                if !missing.is_empty() {
                    dropped.insert(long, missing);
                }
            } else if stays(&long) {
                options.insert(long, values);
            } else if !set_elsewhere.contains(&long) && long != "reset-options" {
                dropped.insert(long, values);
            }
        }
        Self { options, dropped }
    }

    /// Names the dropped options, and the line that keeps them. `command` is that line without options.
    pub(super) fn warning(&self, command: &str) -> Option<String> {
        let (dropped, options) = (shell_text(&self.dropped), shell_text(&self.options));
        (!dropped.is_empty())
            .then(|| format!("the service no longer has {dropped}. To keep all, run: {command} {options} {dropped}"))
    }
}

/// Returns the earlier entries of a list, such as the labels, whose names the new list lacks.
fn missing_entries(long: &str, earlier: &[String], new: &[String]) -> Vec<String> {
    let command = flags_command();
    let mut lists = command.get_arguments().filter(|argument| matches!(argument.get_action(), ArgAction::Append));
    let Some(list) = lists.find(|list| list.get_long() == Some(long)) else { return Vec::new() };
    let is_delimiter = |character| Some(character) == list.get_value_delimiter();
    let [earlier, new] = [earlier, new].map(|values| values.iter().flat_map(|value| value.split(is_delimiter)));
    let names: Vec<&str> = new.map(name_of).collect();
    earlier.filter(|entry| !names.contains(&name_of(entry))).map(str::to_owned).collect()
}

/// Groups checked words by their option. A value that is a word of its own cannot begin with `--`.
pub(super) fn parse(words: &[String]) -> Options {
    let (mut options, mut long) = (Options::new(), "");
    for word in words.iter().filter(|word| *word != "--") {
        let mut value = Some(word.as_str());
        if let Some(option) = word.strip_prefix("--") {
            (long, value) = (name_of(option), option.split_once('=').map(|(_, value)| value));
        }
        options.entry(long.to_owned()).or_default().extend(value.map(str::to_owned));
    }
    options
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
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn each_earlier_option_stays_or_is_replaced_or_is_named() {
        for (earlier, given, kept, dropped) in [
            ("--data-dir /d --http :1 --cpus 2 --slots 1", "--slots 2", "--data-dir=/d --http=:1", "--cpus=2"),
            ("--config=/c --replicas 2 --insecure", "--slots 2", "--config=/c --replicas=2", "--insecure"),
            ("--cpus 2 --insecure --cluster a", "", "--cpus=2 --insecure --cluster=a", ""),
            ("--cpus 2 --insecure", "--insecure", "--cpus=2", ""),
            ("--data-dir /d --http 10.0.0.1:1", "--insecure", "--data-dir=/d", "--http=10.0.0.1:1"),
            ("--data-dir /d --seed a:1", "--reset-options", "--data-dir=/d", "--seed=a:1"),
            ("--listen :1 --advertise a", "--listen :2", "", "--advertise=a"),
            ("--name a --cpus 2", "--data-dir /e", "--cpus=2", "--name=a"),
            ("--label a=1,2 --label b=1", "--label b=2", "", "--label=a=1,2"),
            ("--inherit-env A,B", "--inherit-env B", "", "--inherit-env=A"),
            ("--cluster a --reset-options", "--slots 2", "", ""),
        ] {
            let merged = MergedOptions::of(&words(earlier), &words(given), &["cluster".to_owned()].into());
            assert_eq!(merged.options, parse(&words(&format!("{given} {kept}"))), "{earlier}, then {given}");
            assert_eq!(shell_text(&merged.dropped), dropped, "{earlier}, then {given}");
        }
    }

    #[test]
    fn options_of_the_user_replace_defaults() {
        let defaults = words("--cluster=a --replicas=3 --data-dir=/x");
        let all = with_defaults(&defaults, &words("--replicas 2 --data-dir=/y"));
        assert_eq!(all, words("--cluster=a --replicas 2 --data-dir=/y"));
    }
}
