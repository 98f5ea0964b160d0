//! Translates between today's frames, requests and calls, and the bytes of versions up to 0.4.0.
//!
//! | today | up to 0.4.0 |
//! |---|---|
//! | the messages about stored files | frames of their own |
//! | calls on a link | a pair of frames for each kind |
//! | `Keep`, `Remove`, `StoreFile`, `UseFile` | submits with a mark |
//! | calls on a connection | three kinds of first messages |
//!
//! - A node reads both forms. It writes the older one unless it knows that the receiver has [`CALLS_LEVEL`].
//! - Anything without an older form is written as it is. Its sender must check the feature level.
//! - No other module knows these forms, and none decodes by trial.

mod calls;
mod frames;
mod submits;
#[cfg(test)]
mod tests;

pub use calls::CallCodec;
pub(crate) use frames::{OlderFrame, read_frame, write_frame};
pub(crate) use submits::{as_submit, read_submit};

/// The lowest feature level of nodes that read today's forms.
const CALLS_LEVEL: u16 = 4;
