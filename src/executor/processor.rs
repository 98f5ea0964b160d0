//! Names the processor of this machine, and recognizes the failure of a program for another one.
//!
//! If a shell starts such a program, only the output tells the cause. So the advice is a guess, and decides nothing.

use flockwork_model::attempt::Exit;
use flockwork_model::pod::OutputTails;

/// The words of shells, Python and container runtimes for `ENOEXEC`. The last is a binary's header, run as a command.
const FORMAT_ERRORS: [&str; 4] = ["Exec format error", "exec format error", "cannot execute binary file", ": \x7fELF"];

/// The architecture of this machine, as `uname -m` prints it.
pub fn architecture() -> String {
    rustix::system::uname().machine().to_string_lossy().into_owned()
}

pub(crate) fn advice() -> String {
    let own = architecture();
    let other = if own == "x86_64" { "aarch64" } else { "x86_64" };
    format!("if the program is not for {own}, select its nodes, as in `--require arch={other}`")
}

/// Whether a job has failed, and its last output says that the kernel has refused the format of a program.
pub(crate) fn has_format_error(exit: Exit, tails: &OutputTails) -> bool {
    let Exit::Code(code @ 1..) = exit else { return false };
    let mut outputs = [&tails.stderr, &tails.stdout].into_iter().flatten();
    outputs.any(|(_, tail)| reports_format_error(code, &String::from_utf8_lossy(tail.bytes())))
}

fn reports_format_error(code: i32, output: &str) -> bool {
    // After `ENOEXEC`, `execvp` gives the file to `sh`, and dash tries to parse it. Line 1 of a real script is a comment.
    let is_parsed_binary = |line: &str| {
        line.split_once(": 1: Syntax error: ").is_some_and(|(file, _)| file.contains('/') && !file.ends_with("sh"))
    };
    FORMAT_ERRORS.iter().any(|words| output.contains(words)) || code == 2 && output.lines().any(is_parsed_binary)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_errors_of_shells_are_no_format_errors() {
        for (code, output, expected) in [
            (1, "OSError: [Errno 8] Exec format error: './solve'", true),
            (255, "exec /solve: exec format error", true),
            (2, "./solve: 1: Syntax error: \"(\" unexpected", true),
            (2, "/bin/sh: 1: Syntax error: \"(\" unexpected", false),
            (2, "./solve: 11: Syntax error: \"(\" unexpected", false),
            (126, "sh: 1: ./solve: Permission denied", false),
        ] {
            assert_eq!(reports_format_error(code, output), expected, "{output}");
        }
    }
}
