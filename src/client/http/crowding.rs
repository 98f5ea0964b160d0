//! Tells a crowded node from one that is gone. A slow node gets more time, and not more connections.
//!
//! - Each new connection costs a node a TLS handshake. Commands that give up early and call again keep it slow.
//! - The commands of a user share what they have learned, because `make -j` starts a new one for each target.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flockwork_views::ErrorView;
use futures_util::future::join_all;
use reqwest::StatusCode;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{AddressError, Breakdown, CONNECT_TIMEOUT};
use crate::settings::state::StateFolder;

/// A first answer after this time means that the nodes are slow.
pub(super) const SLOW_ANSWER: Duration = Duration::from_secs(2);
/// The limits for slow nodes are so many times the usual ones.
pub(super) const PATIENCE_FACTOR: u32 = 10;
/// How long later commands expect slow nodes too.
const MEMORY: Duration = Duration::from_mins(1);

static ARE_SLOW: LazyLock<AtomicBool> =
    LazyLock::new(|| StateFolder::of_user().time_since_slow_nodes().is_some_and(|time| time < MEMORY).into());

/// Only HTTPS counts. Without it, the kernel accepts a connection however busy the node is.
pub(super) fn is_slow(base: &str) -> bool {
    base.starts_with("https://") && ARE_SLOW.load(Ordering::Relaxed)
}

pub(super) fn limit_for(base: &str, usual: Duration) -> Duration {
    if is_slow(base) { usual * PATIENCE_FACTOR } else { usual }
}

pub(super) fn handle_slow_answer() {
    ARE_SLOW.store(true, Ordering::Relaxed);
    StateFolder::of_user().remember_slow_nodes();
}

/// Returns whether another try has more time: a handshake has timed out, although its machine accepts connections.
pub(super) async fn learns_from(errors: &[(&str, AddressError)]) -> bool {
    let is_late = |error: &AddressError| matches!(error, AddressError::Unsent(Breakdown::TimedOut));
    let late = errors.iter().filter(|(base, error)| is_late(error) && !is_slow(base));
    let calls = late.filter_map(|(base, _)| base.strip_prefix("https://")).map(TcpStream::connect);
    let answers = join_all(calls.map(|call| timeout(CONNECT_TIMEOUT / 6, call))).await;
    let is_there = answers.iter().any(|answer| matches!(answer, Ok(Ok(_))));
    if is_there {
        handle_slow_answer();
    }
    is_there
}

/// Explains a plain answer to a TLS handshake. A node sends one if it has `--insecure`, or too many connections.
pub(super) async fn explain_plain_answer(address: &str) -> AddressError {
    let ask = async {
        let (mut socket, mut status) = (TcpStream::connect(address).await.ok()?, [0; 12]);
        socket.write_all(&[flockwork_io::FIRST_TLS_BYTE, 0, 0, 0, 1, 0]).await.ok()?;
        socket.read_exact(&mut status).await.ok().map(|_| status)
    };
    match timeout(CONNECT_TIMEOUT, ask).await {
        Ok(Some(status)) if status.starts_with(b"HTTP/") && !status.ends_with(b"429") => {
            AddressError::Unsent(Breakdown::NoHttps)
        }
        // The node is still full, or has room again.
        Ok(_) | Err(_) => AddressError::Busy(
            StatusCode::TOO_MANY_REQUESTS,
            Some(ErrorView {
                code: "slow_down".into(),
                cause: None,
                message: format!("{address} has too many open connections, or too many from this machine"),
                hint: Some("a node takes 256 connections from one address: run fewer commands at once".to_owned()),
                field: None,
            }),
        ),
    }
}
