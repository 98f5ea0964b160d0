//! Tells the work of a job that its shell has not waited for from processes that the job has only left behind.
//!
//! The node kills both. But `sh -c 'work &'` has no result, whereas a test that leaves its server running has one.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use rustix::fs::{Mode, OFlags};

use crate::files::access::with_rights_of;
use crate::pod::Pod;
use flockwork_model::shell::{is_common_shell, name_of, scripts_in, tokens};

const MAX_SCRIPT_BYTES: u64 = 1 << 20;

/// Ends the search in a script that runs itself.
const MAX_NESTING: usize = 16;

/// For a pod that has left processes: whether its last command was one of them.
pub(super) async fn was_last_command_killed(pod: &Pod) -> bool {
    let command = pod.spec().command.clone();
    let dir = pod.facts.cwd.get().cloned().unwrap_or_default();
    with_rights_of(pod.sandbox.rights(), move || Ok(ends_in_background(&command, &dir))).await.unwrap_or(false)
}

/// Judges the shell lines in `command`, and the script file that it runs. Blocks.
fn ends_in_background(command: &[String], dir: &Path) -> bool {
    let words: Vec<&str> = command.iter().map(String::as_str).collect();
    file_ends_in_background(&words, dir, MAX_NESTING).unwrap_or(false)
        || scripts_in(command).any(|(shell, at)| script_ends_in_background(&command[at], shell, dir, MAX_NESTING))
}

/// Also judges the script file that the last command runs, and so on for `depth` files.
fn script_ends_in_background(script: &str, shell: &str, dir: &Path, depth: usize) -> bool {
    let tokens = tokens(script);
    let last = tokens.rsplit(|token| [";", "\n", "&&", "&"].contains(token)).find(|words| !words.is_empty());
    is_last_in_background(&tokens, is_dash(name_of(shell)))
        || last.and_then(|words| file_ends_in_background(words, dir, depth)).unwrap_or(false)
}

/// Judges the file of `sh FILE` or `./FILE`. `None` if the words run no shell script.
fn file_ends_in_background(words: &[&str], dir: &Path, depth: usize) -> Option<bool> {
    let mut operands =
        words.iter().copied().filter(|word| *word != "exec" && !word.starts_with('-') && !word.contains('='));
    let program = operands.next()?;
    let name = if is_common_shell(program) { operands.next()? } else { program.contains('/').then_some(program)? };
    let path = dir.join(name.trim_matches(['"', '\'']));
    path.metadata().ok().filter(|found| found.is_file() && found.len() <= MAX_SCRIPT_BYTES)?;
    let file = rustix::fs::open(&path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()).ok()?;
    let script = io::read_to_string(File::from(file).take(MAX_SCRIPT_BYTES)).ok()?;
    let shell = if is_common_shell(program) {
        program
    } else {
        script.strip_prefix("#!")?.lines().next()?.split_whitespace().find(|word| is_common_shell(word))?
    };
    Some(script_ends_in_background(&script, shell, dir, depth.checked_sub(1)?))
}

fn is_dash(shell: &str) -> bool {
    shell == "dash" || Path::new("/bin").join(shell).canonicalize().is_ok_and(|program| program.ends_with("dash"))
}

/// Goes back from the end of a script, past all tokens that start nothing.
fn is_last_in_background(mut tokens: &[&str], is_dash: bool) -> bool {
    loop {
        tokens = match tokens {
            [.., "&"] => return true,
            // Dash reads `&>` as `&` and `>`.
            [.., "&>" | "&>>", _] if is_dash => return true,
            [before @ .., ";" | "\n" | ")" | "}" | "done" | "fi" | "esac"] => before,
            [before @ .., operator, _file] if operator.trim_prefix('&').starts_with(['<', '>']) => before,
            [before @ .., descriptor] if descriptor.parse::<u32>().is_ok() => before,
            _ => return false,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_command_counts() {
        for script in [
            "work &",
            "prepare; nohup work >log 2>&1 & # it's slow\n",
            "(work a &)",
            "for n in 1 2; do work $n & done >all 2>&1",
            "if true; then { work & }; fi",
            "{ work & } 2>&1 >all",
            "work <<END &\nit's text\nEND\n",
        ] {
            assert!(is_last_in_background(&tokens(script), false), "{script}");
        }
        for script in
            ["work & wait", "server & test 2>&1", "a && b", "echo '&' \\& \"\\\"&\"", "test # &", "a |& b", ""]
        {
            assert!(!is_last_in_background(&tokens(script), true), "{script}");
        }
    }

    #[test]
    fn last_command_is_followed_into_nested_scripts() {
        let dir = tempfile::tempdir().unwrap();
        let scripts =
            [("inner", "#!/bin/sh\nwork &"), ("outer", "./inner"), ("test", "./inner; test"), ("own", "sh own")];
        for (name, script) in scripts {
            std::fs::write(dir.path().join(name), script).unwrap();
        }
        let judge = |name: &str| ends_in_background(&["sh".to_owned(), name.to_owned()], dir.path());
        assert_eq!(["outer", "test", "own"].map(judge), [true, false, false]);
    }

    #[test]
    fn redirection_of_bash_starts_the_command_in_the_background_only_in_dash() {
        for script in ["work &> log", "server & work &>>'my log'"] {
            let tokens = tokens(script);
            assert!(is_last_in_background(&tokens, true) && !is_last_in_background(&tokens, false), "{script}");
        }
    }
}
