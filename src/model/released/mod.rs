//! Keeps the enums that releases have documented, with the shapes that programs rely on.
//!
//! - The layers use enums of the same names that can grow. Only the edges of the crate `flockwork` convert.
//! - A conversion to a released enum returns `None` for a variant that it lacks.

mod frame;
mod message;
mod pod_event;
mod request;

pub use frame::{Frame, UnknownFrame, UnreadableFrame};
pub use message::Message;
pub use pod_event::PodEvent;
pub use request::Request;
