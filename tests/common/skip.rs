//! `skip` reports a test that this machine cannot run, for the summary of `.ci/run`.

use std::fmt::Display;
use std::io::Write;

/// Prints that the current test, or a part of it, does not run, and why. The caller then leaves that part out.
pub(crate) fn skip(reason: impl Display) {
    // The test runner names each thread after its test.
    let thread = std::thread::current();
    let reason = reason.to_string().trim().replace('\n', " ");
    let line = format!("\nskipped: {}: {reason} (.ci/run runs it as root)\n", thread.name().unwrap_or("unnamed test"));
    // The test runner hides what a passing test prints with `eprintln!`, but not this. One write keeps the line whole.
    std::io::stderr().write_all(line.as_bytes()).expect("standard error is writable");
}
