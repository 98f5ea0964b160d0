//! `Peer` sends, receives, compares and finally deletes the copies of records.

mod blobs;
pub(crate) mod comparing;
mod convergence;
mod freeing;
mod pushes;
pub(crate) mod quarantine;
mod replica_roles;
mod retention;
mod verifying;
