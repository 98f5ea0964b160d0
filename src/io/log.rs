//! Writes log events for all layers, with targets that name the public path of a layer and not its crate.
//!
//! Users filter by these targets: an event of `flockwork_io::store` has the target `flockwork::io::store`. The macros take
//! the arguments of those in `tracing`. The compiler computes each target, so the subscriber of any program sees it.

#[doc(hidden)]
pub use tracing;

/// The beginnings of module paths, each with the beginning of its targets. The first match counts.
const PREFIXES: &[(&str, &str)] = &[
    ("flockwork_executor::pod_api", "flockwork::io::pod_api"),
    ("flockwork_executor", "flockwork::io::executor"),
    ("flockwork::node_command", "flockwork::cli::node"),
    ("flockwork_", "flockwork::"),
];

/// The target under which a node traces the messages and effects of its protocol.
pub const PROTOCOL_TARGET: &str = "flockwork::protocol";

#[inline]
pub fn is_protocol_traced() -> bool {
    tracing::event_enabled!(target: PROTOCOL_TARGET, tracing::Level::TRACE)
}

/// The target of the events of one module. A longer path than the buffer holds does not compile.
#[derive(Debug)]
pub struct Target {
    buffer: [u8; 96],
    length: usize,
}

impl Target {
    pub const fn of_module(path: &str) -> Self {
        let empty = Self { buffer: [0; _], length: 0 };
        let mut prefixes = PREFIXES;
        while let [(module, target), others @ ..] = prefixes {
            // `strip_prefix` and `==` are not available in constants.
            if let Some((head, tail)) = path.split_at_checked(module.len())
                && head.eq_ignore_ascii_case(module)
            {
                return empty.append(target).append(tail);
            }
            prefixes = others;
        }
        empty.append(path)
    }

    const fn append(mut self, text: &str) -> Self {
        let (_, free) = self.buffer.split_at_mut(self.length);
        free.split_at_mut(text.len()).0.copy_from_slice(text.as_bytes());
        self.length += text.len();
        self
    }

    pub const fn as_str(&self) -> &str {
        match str::from_utf8(self.buffer.split_at(self.length).0) {
            Ok(text) => text,
            Err(_) => panic!("the buffer has only whole strings"),
        }
    }
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_event {
    ($level:ident, target: $target:expr, $($event:tt)+) => {
        $crate::log::tracing::event!(target: $target, $crate::log::tracing::Level::$level, $($event)+)
    };
    ($level:ident, $($event:tt)+) => {{
        const TARGET: &$crate::log::Target = &$crate::log::Target::of_module(module_path!());
        $crate::log_event!($level, target: TARGET.as_str(), $($event)+)
    }};
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_error {
    ($($event:tt)+) => { $crate::log_event!(ERROR, $($event)+) };
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_warn {
    ($($event:tt)+) => { $crate::log_event!(WARN, $($event)+) };
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_info {
    ($($event:tt)+) => { $crate::log_event!(INFO, $($event)+) };
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_debug {
    ($($event:tt)+) => { $crate::log_event!(DEBUG, $($event)+) };
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_trace {
    ($($event:tt)+) => { $crate::log_event!(TRACE, $($event)+) };
}

pub use crate::{log_debug as debug, log_error as error, log_info as info, log_trace as trace, log_warn as warn};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_are_the_public_paths() {
        for (module, target) in [
            ("flockwork_io::net::gossip", "flockwork::io::net::gossip"),
            ("flockwork_node", "flockwork::node"),
            ("flockwork_executor::drivers::process", "flockwork::io::executor::drivers::process"),
            ("flockwork_executor::pod_api", "flockwork::io::pod_api"),
            ("flockwork::node_command::serve", "flockwork::cli::node::serve"),
            ("other", "other"),
        ] {
            assert_eq!(Target::of_module(module).as_str(), target);
        }
    }
}
