//! Reads the script of the calling shell, to tell a pipe for this command from one that feeds a `while read` loop.
//!
//! The descriptors look the same in both cases. This is a heuristic, so it leads only to a refusal, and never to a read.

use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;

use flockwork_io::procfs;
use rustix::process::Pid;

const SHELLS: [&str; 8] = ["sh", "bash", "dash", "zsh", "ksh", "mksh", "fish", "busybox"];

/// The words with which a script reads its input, or loads further lines that may do so.
const READERS: [&str; 5] = ["read", "readarray", "mapfile", "source", "eval"];

const MAX_SCRIPT_BYTES: u64 = 1 << 20;

/// A script gives its own name to its process, so only the program tells a shell.
pub(super) fn is_shell(process: Pid) -> bool {
    let program = fs::read_link(format!("/proc/{process}/exe")).unwrap_or_default();
    SHELLS.iter().any(|shell| program.ends_with(shell))
}

/// Whether the pipe of the shell `caller` is probably for this command, as in `seq 3 | ./script`, or a here-document of dash.
pub(super) fn may_hand_on_input(caller: Pid, shares_input: impl Fn(Pid) -> bool) -> bool {
    let (mut process, mut topmost) = (caller, caller);
    while shares_input(process) {
        let Some(script) = script_of(process) else { return false };
        if process == caller && script.replace("\\\n", " ").lines().any(gives_here_document) {
            return true;
        }
        let parent = procfs::Stat::of(process).and_then(|stat| procfs::pid(stat.parent()?));
        match parent {
            Some(parent) if !reads_input(&script) => (topmost, process) = (process, parent),
            Some(_) | None => return false,
        }
    }
    // In `a | b $(flockwork submit ...)`, a subshell has the pipe only because it is about to start `b`.
    let is_subshell = procfs::read(topmost, "cmdline") == procfs::read(process, "cmdline");
    let may_be_substituted = fs::metadata("/proc/self/fd/1").is_ok_and(|output| output.file_type().is_fifo());
    // Other programs pipe data that nobody has asked for, as Git does for its hooks.
    is_shell(process) && !(is_subshell && may_be_substituted)
}

/// Returns the text after `-c`, or that of the script file. `None` for a shell that reads its commands from its input.
fn script_of(shell: Pid) -> Option<String> {
    let line = procfs::read(shell, "cmdline").filter(|_| is_shell(shell))?;
    let (options, operands): (Vec<&str>, Vec<&str>) = line.split('\0').skip(1).partition(|word| word.starts_with('-'));
    let first = operands.first()?;
    if options.iter().any(|option| !option.starts_with("--") && option.contains('c')) {
        return Some(line.replace('\0', "\n"));
    }
    // After a `cd`, only its descriptor leads to the file. Shells keep that above 9.
    let open = procfs::descriptors(shell).filter(|link| link.file_name().is_some_and(|number| number.len() > 1));
    let name = PathBuf::from(first).file_name()?.to_owned();
    let open = open.filter(|link| link.read_link().is_ok_and(|path| path.file_name() == Some(&name)));
    let mut files = open.chain([PathBuf::from(format!("/proc/{shell}/cwd")).join(first)]);
    let file = files.find(|file| file.metadata().is_ok_and(|found| found.is_file() && found.len() <= MAX_SCRIPT_BYTES));
    fs::read_to_string(file?).ok()
}

fn gives_here_document(line: &str) -> bool {
    let before = line.split_once("<<").map_or("", |(before, _)| before);
    before.split_whitespace().any(|word| ["run", "submit"].contains(&word)) && !before.trim_end().ends_with("done")
}

fn reads_input(script: &str) -> bool {
    script.split(|character: char| !character.is_alphanumeric()).any(|word| READERS.contains(&word))
        || script.split(['\n', ';']).any(|command| command.trim_start().starts_with(". "))
}
