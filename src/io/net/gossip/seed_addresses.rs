//! Keeps the addresses of the seeds current, for the calls of gossip.
//!
//! - Each name has at most one lookup at a time. A slow lookup delays no other name and no call.
//! - A name that cannot be resolved keeps its previous addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;

use crate::limits::throttle::Throttle;
use crate::log::warn;
use crate::names::look_up;

/// The shortest time between an answer and the next lookup of that name.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(3);

/// A seed with the result of its lookup.
type Answer = (String, io::Result<Vec<SocketAddr>>);

#[derive(Default)]
pub(super) struct SeedAddresses {
    found: BTreeMap<String, BTreeSet<SocketAddr>>,
    /// The names without a running lookup, with the earliest time of the next one.
    due_at: BTreeMap<String, Instant>,
    lookups: FuturesUnordered<BoxFuture<'static, Answer>>,
    warnings: Throttle,
}

impl SeedAddresses {
    pub(super) fn new(seeds: &[String]) -> Self {
        let mut this = Self::default();
        for seed in seeds {
            if let Ok(address) = seed.parse::<SocketAddr>() {
                this.found.insert(seed.clone(), BTreeSet::from([address]));
            } else {
                this.due_at.insert(seed.clone(), Instant::now());
            }
        }
        this
    }

    pub(super) fn all(&self) -> BTreeSet<SocketAddr> {
        self.found.values().flatten().copied().collect()
    }

    /// Begins the lookups that are due, and returns when an answer changes the addresses. Lookups outlast a cancelled call.
    pub(super) async fn until_changed(&mut self) {
        self.begin_due_lookups();
        while let Some((seed, answer)) = self.lookups.next().await {
            self.due_at.insert(seed.clone(), Instant::now() + LOOKUP_INTERVAL);
            match answer {
                Ok(addresses) => {
                    let before = self.all();
                    self.found.insert(seed, addresses.into_iter().collect());
                    if self.all() != before {
                        return;
                    }
                }
                Err(error) => {
                    if let Some(left_out) = self.warnings.admit() {
                        warn!(seed, %error, left_out, "cannot resolve the name of a seed address");
                    }
                }
            }
        }
        std::future::pending::<()>().await;
    }

    fn begin_due_lookups(&mut self) {
        for (seed, due_at) in std::mem::take(&mut self.due_at) {
            if due_at > Instant::now() {
                self.due_at.insert(seed, due_at);
                continue;
            }
            self.lookups.push(Box::pin(async move {
                let answer = look_up(&seed).await;
                (seed, answer)
            }));
        }
    }
}
