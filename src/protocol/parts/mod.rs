//! The parts of a [`Peer`](crate::peer::Peer). Each has one subject, and private state.

pub(crate) mod agenda;
pub(crate) mod base;
pub(crate) mod clients;
pub(crate) mod cluster;
pub(crate) mod owner;
mod quarantine;
pub(crate) mod repair;
pub(crate) mod replica;
pub(crate) mod retention;
pub(crate) mod runner;
pub(crate) mod successes;
#[cfg(test)]
mod testing;
