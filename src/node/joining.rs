//! Asks the members of a cluster to admit a node, before the node starts there for the first time.
//!
//! - An invite that a member has made is not enough to prove that the node belongs to the cluster. The answer of any
//!   member has the missing statements, so the node starts only after such an answer.
//! - Nodes that found a cluster together have all statements. They start even if no other node answers.
//! - If a member refuses the node, the node does not start. Otherwise a new machine without an invite would silently
//!   serve as a cluster of its own.
//! - For the same reason, such a machine can wait for a seed that is silent.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::sleep;

use super::StartError;
use flockwork_io::log::warn;
use flockwork_io::names::look_up;
use flockwork_io::transport::{Listener, TransportConfig, ask_who_listens};

/// How long a seed may take to answer, for a node that can also start without an answer.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a seed may take to answer, for a node that needs the answer.
const LONG_TIMEOUT: Duration = Duration::from_secs(10);
/// The time between two calls of a node that waits for a seed.
const CALL_INTERVAL: Duration = Duration::from_secs(1);

/// Asks the `seeds` for admission, unless the node has been in the cluster before.
pub(super) async fn join(
    transport: &TransportConfig,
    seeds: &[String],
    waits_for_seed: bool,
    wait_cause: &watch::Sender<String>,
) -> Result<(), StartError> {
    let Some(credentials) = transport.credentials.as_ref().filter(|credentials| credentials.is_new()) else {
        return Ok(());
    };
    let can_start_alone = credentials.is_admitted() && !waits_for_seed;
    let within = if can_start_alone { SHORT_TIMEOUT } else { LONG_TIMEOUT };
    loop {
        match ask_all(transport, seeds, within).await {
            Err(StartError::NoMember(_)) if can_start_alone => return Ok(()),
            Err(StartError::NoMember(reasons)) if waits_for_seed => {
                let cause = format!("waiting for a seed, because this node has no invite: {reasons}");
                if wait_cause.send_replace(cause.clone()) != cause {
                    let seeds = seeds.join(",");
                    warn!(
                        "{cause}. For a new cluster, get one INVITE from \
                         `flockwork invite --new-cluster {seeds}`, and run on every machine: \
                         FLOCKWORK_JOIN=INVITE flockwork node --seed {seeds}"
                    );
                }
                sleep(CALL_INTERVAL).await;
            }
            answer => return answer,
        }
    }
}

/// Calls all `seeds` at once.
async fn ask_all(transport: &TransportConfig, seeds: &[String], within: Duration) -> Result<(), StartError> {
    let answers = join_all(seeds.iter().map(|seed| ask(transport, seed, within))).await;
    let answers: Vec<(&String, Listener)> = seeds.iter().zip(answers).collect();
    if answers.iter().any(|(_, answer)| matches!(answer, Listener::Node(_))) {
        return Ok(());
    }
    for (seed, answer) in &answers {
        if let Listener::NotAdmitted(reason) = answer {
            return Err(StartError::NotAdmitted(format!("{seed}: {reason}")));
        }
    }
    let reasons = answers.iter().map(|(seed, answer)| match answer {
        Listener::NoPeer(reason) => format!("{seed} ({reason})"),
        Listener::Node(_) | Listener::Itself | Listener::Duplicate | Listener::NotAdmitted(_) => {
            format!("{seed} (this is no other node)")
        }
    });
    Err(StartError::NoMember(reasons.collect::<Vec<_>>().join(", ")))
}

/// Calls all addresses of a seed at once, and returns the answer that helps most.
async fn ask(transport: &TransportConfig, seed: &str, within: Duration) -> Listener {
    let mut found = match look_up(seed).await {
        Ok(found) => found,
        Err(error) => return Listener::NoPeer(error.to_string()),
    };
    found.retain(|addr| *addr != transport.hello.cluster_addr);
    let answers = join_all(found.iter().map(|addr| ask_who_listens(transport, *addr, within))).await;
    let best = answers.into_iter().min_by_key(|answer| match answer {
        Listener::Node(_) => 0,
        Listener::NotAdmitted(_) => 1,
        Listener::NoPeer(_) | Listener::Itself | Listener::Duplicate => 2,
    });
    best.unwrap_or(Listener::Itself)
}
