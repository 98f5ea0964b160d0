//! Reads the settings that this process has got from its caller.

use rustix::fs::Mode;

/// Returns the value of an environment variable. An empty one counts as not set.
pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the umask, in octal. No other thread may create a file meanwhile.
pub fn umask() -> String {
    // The only call that returns the umask also sets it.
    let mask = rustix::process::umask(Mode::RWXG | Mode::RWXO);
    rustix::process::umask(mask);
    format!("{:03o}", mask.bits())
}
