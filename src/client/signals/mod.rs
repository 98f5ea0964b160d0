//! Handles the signals that interrupt a command.

pub mod caught;
pub mod ctrl_c;
pub mod interrupts;
pub mod sigterm;
pub mod termination;
