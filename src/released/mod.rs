//! Keeps types of earlier releases whose insides have changed. Only the programs of users need them.

/// Defines methods that call those of the same name on the field `inner`.
macro_rules! delegate {
    ($(fn $name:ident(self: $receiver:ty $(, $argument:ident: $kind:ty)*) $(-> $result:ty)?;)*) => {$(
        pub fn $name(self: $receiver $(, $argument: $kind)*) $(-> $result)? {
            self.inner.$name($($argument),*)
        }
    )*};
}

pub mod agreement;
#[cfg(feature = "node")]
pub mod blob_exchange;
pub mod client_requests;
pub mod comparison;
pub mod dependencies;
pub mod effect;
pub mod event_follower;
pub mod long_polls;
pub mod peer;
pub mod replication;
pub mod reservations;
pub mod sabotage;
pub mod scheduler;
pub mod storage_queue;

use flockwork_model::{released, request, wire};

fn released_message<T>((to, message): (T, wire::Message)) -> Option<(T, released::Message)> {
    Some((to, message.into_released()?))
}

fn released_request<T>((to, request): (T, request::Request)) -> Option<(T, released::Request)> {
    Some((to, request.into_released()?))
}
