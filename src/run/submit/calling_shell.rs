//! Reads the script of the calling shell, to tell a pipe for this command from one that feeds a `while read` loop.
//!
//! The descriptors look the same in both cases. This is a heuristic, so it leads only to a refusal, and never to a read.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use flockwork_io::procfs;
use rustix::process::Pid;

const SHELLS: [&str; 8] = ["sh", "bash", "dash", "zsh", "ksh", "mksh", "fish", "busybox"];

const READERS: [&str; 3] = ["read", "readarray", "mapfile"];
const LOOPS: [&str; 4] = ["while", "until", "for", "select"];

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
        let script = script_of(process);
        if process == caller
            && script.as_ref().is_some_and(|text| text.replace("\\\n", " ").lines().any(gives_here_document))
        {
            return true;
        }
        let parent = procfs::Stat::of(process).and_then(|stat| procfs::pid(stat.parent()?));
        let is_no_loop = has_read_nothing(process)
            || script.is_some_and(|script| !may_loop_over_input(&script, is_redirected(process, parent)));
        match parent {
            Some(parent) if is_no_loop => (topmost, process) = (process, parent),
            Some(_) | None => return false,
        }
    }
    // In `a | b $(flockwork submit ...)`, a subshell has the pipe only because it is about to start `b`.
    let is_subshell = procfs::read(topmost, "cmdline") == procfs::read(process, "cmdline");
    let is_pipe = |link: &PathBuf| link.metadata().is_ok_and(|found| found.file_type().is_fifo());
    let is_read = |link: &PathBuf| link.symlink_metadata().is_ok_and(|found| found.mode() & 0o200 == 0);
    let may_be_substituted = is_pipe(&PathBuf::from("/proc/self/fd/1"))
        && procfs::descriptors(topmost).any(|link| !link.ends_with("0") && is_pipe(&link) && is_read(&link));
    // Other programs pipe data that nobody has asked for, as Git does for its hooks.
    is_shell(process) && !(is_subshell && may_be_substituted)
}

/// A subshell counts its bytes from 0. So this is true for `seq 3 | function`, and false once a loop has its first line.
fn has_read_nothing(shell: Pid) -> bool {
    let is_zero = |process: Pid| procfs::read(process, "io").is_some_and(|counts| counts.starts_with("rchar: 0\n"));
    // Some sandboxes count nothing.
    is_shell(shell) && is_zero(shell) && !is_zero(rustix::process::getpid())
}

/// Whether the shell may be within `LIST | while ...` or `while ... done <FILE`. The first is a subshell, and for the second
/// it keeps its earlier input in a descriptor above 9, beside that of its script.
fn is_redirected(shell: Pid, parent: Option<Pid>) -> bool {
    let line = procfs::read(shell, "cmdline").unwrap_or_default();
    let is_script = |path: PathBuf| line.split('\0').any(|word| Path::new(word).file_name() == path.file_name());
    let own_link = |link: &Path| Path::new("/proc/self/fd").join(link.file_name()?).read_link().ok();
    let is_inherited = |link: &Path| link.read_link().ok() == own_link(link);
    parent.is_none_or(|parent| procfs::read(parent, "cmdline").is_none_or(|of_parent| of_parent == line))
        || high_descriptors(shell).any(|link| !link.read_link().is_ok_and(is_script) && !is_inherited(&link))
}

fn high_descriptors(shell: Pid) -> impl Iterator<Item = PathBuf> {
    procfs::descriptors(shell).filter(|link| link.file_name().is_some_and(|number| number.len() > 1))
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
    let name = PathBuf::from(first).file_name()?.to_owned();
    let open =
        high_descriptors(shell).filter(|link| link.read_link().is_ok_and(|path| path.file_name() == Some(&name)));
    let mut files = open.chain([PathBuf::from(format!("/proc/{shell}/cwd")).join(first)]);
    let file = files.find(|file| file.metadata().is_ok_and(|found| found.is_file() && found.len() <= MAX_SCRIPT_BYTES));
    fs::read_to_string(file?).ok()
}

fn gives_here_document(line: &str) -> bool {
    let before = line.split_once("<<").map_or("", |(before, _)| before);
    before.split_whitespace().any(|word| ["run", "submit"].contains(&word)) && !before.trim_end().ends_with("done")
}

/// A loop with an input of its own counts only if the shell `is_redirected`.
fn may_loop_over_input(script: &str, is_redirected: bool) -> bool {
    // A script that leaves this command to the files that it loads may have its loop there too.
    let is_caller = script.contains("flockwork");
    let lines = script.lines().filter(|line| !line.trim_start().starts_with('#'));
    let text = lines.collect::<Vec<_>>().join("\n").replace("||", ";");
    // For each open loop, whether it follows a pipe, and whether it reads.
    let (mut loops, mut is_piped) = (Vec::<(bool, bool)>::new(), false);
    for command in text.split_inclusive([';', '&', '|', '\n']).filter(|command| !command.trim().is_empty()) {
        let has =
            |words: &[&str]| command.split(|sign: char| !sign.is_alphanumeric()).any(|word| words.contains(&word));
        let first = command.split([' ', '\t', '<', ';', '&', '|', '\n']).find(|word| !word.is_empty());
        if !is_caller && (first == Some(".") || has(&["source", "eval"])) {
            return true;
        }
        if has(&LOOPS) {
            loops.push((is_piped, false));
        }
        if let Some((_, reads)) = loops.last_mut() {
            *reads |= has(&READERS);
        }
        if first == Some("done")
            && let Some((follows_pipe, true)) = loops.pop()
            && (is_redirected || !follows_pipe && !command.contains('<'))
        {
            return true;
        }
        is_piped = command.ends_with('|');
    }
    loops.iter().any(|(_, reads)| *reads)
}
