//! Defines the timeouts that depend on each other, for all layers and for the simulator.
//!
//! - An exclusive job ends on one side of a network partition before it starts on the other.
//! - A check of a path outlasts the search for a relay.
//! - A caller drops an idle connection before the called node closes it.
//! - A client tries for longer than a node needs to refuse.
//!
//! `src/model/tests/timeouts.rs` checks these orders for each profile and size. The previous release relies on the values for
//! exclusive jobs, so a lease or a stop must not become longer, and the wait of an owner not shorter.

use std::time::Duration;

use super::config::Timing;
use super::scale::Scale;

// Exclusive jobs.

/// The time between two renewals of the leases of a node's exclusive pods.
pub const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time from the decision to start an exclusive job until its pod starts. If the disk or the process was
/// frozen for longer, other nodes may have decided differently, so the attempt is returned.
pub const EXCLUSIVE_START_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the guard lets an exclusive pod run without a renewal. A higher value spares the pods of a node that is slow
/// for a moment.
pub const LEASE_TIMEOUT: Duration = Duration::from_secs(4);
/// The longest `stop_grace` of an exclusive job.
pub const MAX_EXCLUSIVE_STOP_GRACE: Duration = Duration::from_secs(5);
/// The longest time in which an exclusive pod ends after it was told to, including the time to kill it.
pub const POD_STOP_TIMEOUT: Duration = Duration::from_secs(6);

/// How long an owner waits until an executor on the other side of a network partition has ended its exclusive jobs.
///
/// In the worst case that executor probes each member once before it suspects the others, waits for the longest grace
/// period, and then stops its pods. `timing` is the result of [`Scale::timing`](super::scale::Scale::timing).
pub fn exclusive_start_delay(timing: &Timing, members: u32) -> Duration {
    timing.suspicion_max + timing.probe_interval.saturating_mul(members) + POD_STOP_TIMEOUT
}

// Links between nodes.

/// How long opening a TCP connection to a member may take.
pub const LINK_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the handshake on that connection may take.
pub const LINK_HELLO_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a write may make no progress before its connection is closed.
pub const LINK_WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a link that loses all packets takes to ask for a relay: a write fails, and then a call.
pub const RELAY_SEARCH_TIME: Duration = LINK_WRITE_TIMEOUT.saturating_add(LINK_CONNECT_TIMEOUT);
/// After so many rounds without an answer, the first node gives up its path to a member.
pub const PATH_CHECK_ROUNDS: u32 = 8;
pub const MIN_PATH_CHECK_ROUND: Duration = Duration::from_millis(1_500);

/// The time between two checks of one path.
pub fn path_check_round(timing: &Timing, scale: Scale) -> Duration {
    scale.for_calls(MIN_PATH_CHECK_ROUND.max(timing.suspicion_max / 4))
}

// Connections for calls.

/// How long either end waits for the next call or reply.
pub const CALL_SILENCE_TIMEOUT: Duration = Duration::from_secs(15);
/// The time between two replies that the answer is not ready yet.
pub const CALL_WORKING_INTERVAL: Duration = Duration::from_secs(3);
/// How long a caller keeps an unused connection.
pub const CALL_IDLE_TIMEOUT: Duration = Duration::from_secs(8);

// Members that go away.

/// How long a leaving node may take to hand off its records, in addition to the `stop_grace` of its pods.
pub const LEAVE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long gossip remembers a node that it considers down. After half of this time, it no longer sends the keys of that
/// node. Each remembered run takes space in every digest, so this time is short. The membership remembers members that
/// are down for longer.
pub const FORGET_NODE_DELAY: Duration = Duration::from_secs(180);

// Requests of clients.

/// How long a node waits for the answers of several nodes, or of a certain node.
pub const GATHER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a node works on a request about one job, in addition to the patience of the request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a node works on a submit, including the time until enough copies exist.
pub const SUBMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for a piece of a file, whose bytes each replica copies.
pub const FILE_TIMEOUT: Duration = Duration::from_secs(30);
/// With this header, a client lets a request wait so many seconds for replicas that are slow but alive.
pub const WAIT_HEADER: &str = "Flockwork-Wait";
/// The longest wait that a client can ask for.
pub const MAX_REPLICA_WAIT: Duration = Duration::from_secs(60);
/// How long a client waits for one answer, unless the request has its own timeout.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// How much longer than requested a client waits for the answer to a long poll.
pub const LONG_POLL_EXTRA_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client retries if a node is busy or not ready, or if an answer was lost. The first refusal always gets a
/// retry.
pub const BUSY_RETRY_TIMEOUT: Duration = Duration::from_secs(10);
