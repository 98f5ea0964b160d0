//! Commands that reach into a running job: `exec`, `port-forward`, and the terminal of `run -it`.

pub(super) mod exec;
pub(super) mod port_forward;
pub(super) mod remote_process;
pub(super) mod terminal;
