//! Defines the values that `protocol` exchanges with the store and the executor.

pub mod commit;
pub mod pod;
pub mod previous_run;
