//! Commands that reach into a running job: `exec`, `port-forward`, and the terminal of `run -it`.

pub mod exec;
pub mod port_forward;
pub(crate) mod remote_process;
pub(crate) mod terminal;
