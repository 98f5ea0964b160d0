//! Adds the options from `PARALLEL` and from the profiles of GNU parallel to a command line.

use std::path::PathBuf;

use clap::{ArgMatches, Args, Command, FromArgMatches};
use flockwork_client::output::error::Failure;
use flockwork_client::settings::text;

use super::options::ParallelArgs;
use super::refusals::refusal;

/// The options of the program that may stand before the command, with their value as the next word.
const GLOBAL_OPTIONS: [&str; 4] = ["--addr", "--config", "--output", "-o"];

/// Returns the arguments of the program with the default options before those of the user, or `None` if there are none.
pub fn with_defaults(matches: &ArgMatches, arguments: &[String]) -> Result<Option<Vec<String>>, Failure> {
    let Some(("parallel", matches)) = matches.subcommand() else { return Ok(None) };
    let args = ParallelArgs::from_arg_matches(matches).ok();
    let Some(args) = args.filter(|args| !args.plain) else { return Ok(None) };
    let mut defaults = Vec::new();
    for file in profiles(&args.profile)? {
        let file = file.display().to_string();
        defaults.extend(options_in(&file, &text::read(&file, text::SMALL)?.text()?)?);
    }
    if let Some(text) = std::env::var_os("PARALLEL") {
        defaults.extend(options_in("the variable PARALLEL", &text.to_string_lossy())?);
    }
    let is_command = |pair: &[String]| pair[1] == "parallel" && !GLOBAL_OPTIONS.contains(&pair[0].as_str());
    let at = arguments.windows(2).position(is_command).filter(|_| !defaults.is_empty());
    Ok(at.map(|at| [&arguments[..at + 2], &defaults, &arguments[at + 2..]].concat()))
}

/// Returns the files with options, in the order in which they apply.
fn profiles(names: &[String]) -> Result<Vec<PathBuf>, Failure> {
    let dir = |name: &str| std::env::var_os(name).filter(|dir| !dir.is_empty()).map(PathBuf::from);
    let of_system = dir("XDG_CONFIG_DIRS").unwrap_or_default();
    let of_system = std::env::split_paths(&of_system).filter(|dir| dir.is_absolute());
    let of_desktop = dir("XDG_CONFIG_HOME").into_iter().chain(of_system).map(|dir| dir.join("parallel"));
    let dirs = dir("PARALLEL_HOME").into_iter().chain(of_desktop).chain(dir("HOME").map(|home| home.join(".parallel")));
    let dirs: Vec<PathBuf> = dirs.collect();
    if names.is_empty() {
        let files = ["/etc/parallel/config".into()].into_iter().chain(dirs.iter().map(|dir| dir.join("config")));
        return Ok(files
            .chain(dir("HOME").map(|home| home.join(".parallelrc")))
            .filter(|file| file.is_file())
            .collect());
    }
    let mut files = Vec::new();
    for name in names {
        let known = files.len();
        if name.starts_with('/') || name.starts_with("./") {
            files.push(name.into());
        } else {
            files.extend(dirs.iter().map(|dir| dir.join(name)).filter(|file| file.is_file()));
        }
        if files.len() == known {
            return Err(Failure::usage(format!("--profile {name}: ~/.parallel has no such file")));
        }
    }
    Ok(files)
}

/// Splits a text into words as a shell does, and checks that they are options.
fn options_in(source: &str, text: &str) -> Result<Vec<String>, Failure> {
    let wrong = |why: &str| Failure::usage(format!("{source}: {why}")).with_hint("--plain ignores these options");
    let words = shlex::split(text).ok_or_else(|| wrong("a quote is not closed"))?;
    let parser = ParallelArgs::augment_args(Command::new("parallel").no_binary_name(true).disable_help_flag(true));
    let matches = parser.try_get_matches_from(&words).map_err(|error| {
        let first_line = || error.to_string().lines().next().unwrap_or_default().replacen("error: ", "", 1);
        wrong(&refusal(&error).unwrap_or_else(first_line))
    })?;
    match matches.get_one::<String>("words") {
        Some(word) => Err(wrong(&format!("`{word}` is no option; write the command on the command line"))),
        None if matches.contains_id("profile") => Err(wrong("--profile works only on the command line")),
        None => Ok(words),
    }
}
