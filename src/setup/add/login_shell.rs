//! Reads the variables of a login, which a command over SSH and a service both lack.

use std::collections::BTreeMap;
use std::path::Path;

use super::tools;

/// Returns the variables of the user's login shell. Without its answer, they are those of this process.
pub(super) fn variables() -> BTreeMap<String, String> {
    let shell = std::env::var("SHELL").unwrap_or_else(|_| "/bin/sh".to_owned());
    // The first call separates the variables from what the start files print.
    const PRINT: &str = "env -i -0 _=; env -0";
    // The C shells take `-l` only alone.
    let (options, input) = if shell.ends_with("csh") { (&[][..], PRINT) } else { (&["-c", PRINT][..], "") };
    let words = [&["--signal=KILL", "10", &shell, "-l"], options].concat();
    let printed = tools::run_with_input("timeout", &words, format!("{input}\n").trim_start().as_bytes());
    let printed = String::from_utf8_lossy(&printed.unwrap_or_default()).into_owned();
    let of_login = printed.split('\0').skip(1).filter_map(|entry| entry.split_once('='));
    let own = std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    own.chain(of_login.map(|(name, value)| (name.to_owned(), value.to_owned()))).collect()
}

/// Joins several values of `PATH` in their order. Jobs call `flockwork` too, and must find `program` then.
pub(super) fn path(values: [Option<&String>; 3], program: &Path, home: &Path) -> String {
    let (tools, own_dir) = (home.join(".local/bin"), program.parent().and_then(Path::to_str));
    let mut given: Vec<&str> = values.into_iter().flatten().flat_map(|path| path.split(':')).collect();
    if given.is_empty() {
        given = vec!["/usr/local/bin", "/usr/bin", "/bin"];
    }
    if !given.iter().any(|dir| Some(*dir) == own_dir) {
        let other_program = given.iter().position(|dir| Path::new(dir).join("flockwork").exists());
        given.splice(other_program.map_or(given.len()..given.len(), |at| at..at), own_dir);
    }
    let mut dirs = Vec::new();
    for dir in given.into_iter().chain(tools.to_str()) {
        if dir.starts_with('/') && !dirs.contains(&dir) {
            dirs.push(dir);
        }
    }
    dirs.join(":")
}
