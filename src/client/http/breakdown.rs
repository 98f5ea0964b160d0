//! `Breakdown` says why a connection to a node has failed or was given up.

use std::error::Error;
use std::{fmt, io};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Breakdown {
    TimedOut,
    /// The node has kept the connection open, but does not even answer whether it is alive.
    Stalled,
    /// The connection has failed with `EADDRNOTAVAIL`.
    NoFreePort,
    /// The answer to the TLS handshake was plain text.
    NoHttps,
    /// A program of this other OS user listens at the address.
    OtherUser(u32),
    Other(String),
}

impl Breakdown {
    /// Finds the root cause. "Connection refused" is more useful than "error sending request".
    pub(super) fn of(error: &reqwest::Error) -> Self {
        if error.is_timeout() {
            return Self::TimedOut;
        }
        let mut cause: &(dyn Error + 'static) = error;
        while let Some(deeper) = cause.source() {
            cause = deeper;
        }
        Self::of_root(cause)
    }

    pub(super) fn of_root(cause: &(dyn Error + 'static)) -> Self {
        if cause.downcast_ref::<io::Error>().is_some_and(|cause| cause.kind() == io::ErrorKind::AddrNotAvailable) {
            return Self::NoFreePort;
        }
        let text = cause.to_string();
        // The error of rustls is hidden within others, which do not return it as their source.
        if text.contains("InvalidContentType") {
            return Self::NoHttps;
        }
        let text = text.trim_start_matches("unexpected error: ").split(" (os error").next().unwrap_or_default();
        Self::Other(text.to_lowercase())
    }
}

impl fmt::Display for Breakdown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TimedOut => f.write_str("no answer in time"),
            Self::Stalled => f.write_str("it no longer answers"),
            Self::NoFreePort => f.write_str("this machine has no free port or no address for the connection"),
            Self::NoHttps => f.write_str("it does not use https; for a node with --insecure, write http://HOST:PORT"),
            Self::OtherUser(user) => {
                write!(f, "a program of the OS user {user} answers there: use --addr if you trust it")
            }
            Self::Other(text) => f.write_str(text),
        }
    }
}
