//! Sends the requests of a client through SSH when no node answers directly.
//!
//! - A request begins with the [`Way`] that has worked last. It takes the other one if it could be sent to no node.
//! - A node is reached through its own host, on loopback. If the login lacks that host, another host connects to the node.
//! - Hosts are tried one after the other, because a login may ask the user.
//! - A command that uses SSH also calls the nodes directly, without waiting for them. If one answers, later commands go there.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Once};

use flockwork_model::id::KeyId;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::known_nodes::is_loopback;
use super::race::HEAD_START;
use super::shared_ssh::{SharedSsh, is_listening};
use super::{AddressError, Breakdown, CONNECT_TIMEOUT, Client, Pools, address_in, http_builder};
use crate::settings::ssh_hosts::{SshHost, SshHosts, Way};

/// The limits for a node behind SSH are so many times the usual ones, because a question queues behind the uploads.
pub(super) const PATIENCE_FACTOR: u32 = 3;

/// What the clients of one command know about the SSH hosts of a cluster.
#[derive(Debug)]
pub(super) struct SshRoutes {
    cluster: KeyId,
    stored: Mutex<SshHosts>,
    way: Mutex<Way>,
    /// By base URL.
    forwards: Mutex<BTreeMap<String, Forward>>,
    /// The hosts whose last login has failed.
    failed: Mutex<BTreeSet<String>>,
    direct_search: Once,
}

#[derive(Debug, Clone)]
struct Forward {
    ssh: SharedSsh,
    target: String,
    pool: reqwest::Client,
}

impl SshRoutes {
    /// Returns `None` if this machine knows no host of the cluster.
    pub(super) fn of(cluster: KeyId) -> Option<Arc<Self>> {
        let stored = SshHosts::read(cluster);
        if stored.hosts.is_empty() {
            return None;
        }
        Some(Arc::new(Self {
            cluster,
            way: Mutex::new(stored.way),
            stored: Mutex::new(stored),
            forwards: Mutex::default(),
            failed: Mutex::default(),
            direct_search: Once::new(),
        }))
    }

    fn own_host(&self, base: &str) -> Option<SshHost> {
        let stored = self.stored.lock();
        stored.hosts.iter().find(|(address, _)| address == address_in(base)).map(|(_, host)| host.clone())
    }

    /// Without TLS, no request may take SSH. An unknown loopback address means this machine.
    fn can_reach(&self, base: &str) -> bool {
        base.starts_with("https://") && (!is_loopback(base) || self.own_host(base).is_some())
    }

    /// Chooses the forward for a node, without opening it.
    fn choose(&self, base: &str, tls: &rustls::ClientConfig) -> io::Result<Forward> {
        let (host, target) = if let Some(host) = self.own_host(base) {
            (host, format!("127.0.0.1:{}", base.rsplit(':').next().unwrap_or_default()))
        } else {
            let stored = self.stored.lock();
            let working = stored.hosts.iter().find(|(_, host)| !self.failed.lock().contains(&host.name));
            (working.ok_or_else(|| io::Error::other("no host is in reach"))?.1.clone(), address_in(base).to_owned())
        };
        let mut forwards = self.forwards.lock();
        if let Some(known) = forwards.get(base).filter(|known| known.ssh.host == host) {
            return Ok(known.clone());
        }
        let ssh = SharedSsh::to(&host)?;
        let builder = http_builder(tls.clone()).connect_timeout(CONNECT_TIMEOUT * PATIENCE_FACTOR);
        let pool = builder.unix_socket(ssh.socket_for(&target)).build().map_err(io::Error::other)?;
        let forward = Forward { ssh, target, pool };
        forwards.insert(base.to_owned(), forward.clone());
        Ok(forward)
    }

    async fn open(&self, forward: &Forward) -> io::Result<()> {
        let name = &forward.ssh.host.name;
        if let Err(error) = forward.ssh.forward(&forward.target).await {
            self.failed.lock().insert(name.clone());
            return Err(io::Error::other(format!("{name}: {error}")));
        }
        self.failed.lock().remove(name);
        Ok(())
    }
}

fn unsent(reason: impl std::fmt::Display) -> AddressError {
    AddressError::Unsent(Breakdown::Other(format!("through SSH: {reason}")))
}

impl Client {
    /// Returns the same client without the way through SSH.
    pub fn only_direct(self) -> Self {
        Self { http: Pools { ssh: None, ..self.http }, ..self }
    }

    pub fn knows_ssh_hosts(&self) -> bool {
        self.routes().is_some()
    }

    /// The socket through which the node that has answered last is reached, with its base URL.
    pub fn ssh_socket(&self) -> Option<(&str, PathBuf)> {
        let base = self.bases[self.preferred.load(std::sync::atomic::Ordering::Relaxed)].as_str();
        self.forward_to(base).map(|forward| (base, forward.ssh.socket_for(&forward.target)))
    }

    /// The pool for a node, if requests now go there through SSH.
    pub(super) fn ssh_pool(&self, base: &str) -> Option<reqwest::Client> {
        self.forward_to(base).map(|forward| forward.pool)
    }

    fn forward_to(&self, base: &str) -> Option<Forward> {
        let routes = self.http.ssh.as_ref().filter(|routes| *routes.way.lock() == Way::Ssh)?;
        routes.forwards.lock().get(base).cloned()
    }

    fn routes(&self) -> Option<&SshRoutes> {
        self.http.ssh.as_deref().filter(|routes| self.bases.iter().all(|base| routes.can_reach(base)))
    }

    /// Returns the ways for a request, in their order.
    pub(super) fn ways(&self) -> &'static [Way] {
        let Some(routes) = self.routes() else { return &[Way::Direct] };
        if *routes.way.lock() == Way::Direct {
            return &[Way::Direct, Way::Ssh];
        }
        routes.direct_search.call_once(|| {
            let (cluster, search) = (routes.cluster, self.any_answers_directly());
            tokio::spawn(async move {
                if search.await {
                    // Without the change, the next command searches again.
                    let _ = SshHosts::update(cluster, |stored| stored.way = Way::Direct);
                }
            });
        });
        &[Way::Ssh, Way::Direct]
    }

    pub(super) fn take_way(&self, way: Way) {
        if let Some(routes) = self.routes() {
            *routes.way.lock() = way;
        }
    }

    /// Lets later commands begin with the way and the host through which `base` has answered.
    pub(super) fn remember_way(&self, base: &str) {
        let Some(routes) = self.routes() else { return };
        let way = *routes.way.lock();
        let host = self.forward_to(base).map(|forward| forward.ssh.host);
        let change = |stored: &mut SshHosts| {
            stored.way = way;
            stored.hosts.sort_by_key(|(_, known)| Some(known) != host.as_ref());
        };
        let mut stored = routes.stored.lock();
        if stored.way != way || host.as_ref().is_some_and(|host| *host != stored.hosts[0].1) {
            change(&mut stored);
            // Without the change, the next command only takes longer.
            let _ = SshHosts::update(routes.cluster, change);
        }
    }

    fn any_answers_directly(&self) -> impl Future<Output = bool> + Send + use<> {
        let call = |base: &String| self.http.usual.get(format!("{base}/livez")).timeout(CONNECT_TIMEOUT).send();
        let calls: FuturesUnordered<_> = self.bases.iter().map(call).collect();
        calls.any(|answer| std::future::ready(answer.is_ok()))
    }

    /// Like [`try_next`](Self::try_next), for the node that is `proven` or has a host of its own. If no such node is left,
    /// this opens the forwards to the others for their race, and returns `None`.
    pub(super) async fn try_next_host<'a, T>(
        &'a self,
        proven: Option<usize>,
        untried: &mut Vec<usize>,
        errors: &mut Vec<(&'a str, AddressError)>,
        attempt: &impl AsyncFn(&str) -> Result<T, AddressError>,
    ) -> Option<(usize, Result<T, AddressError>)> {
        let routes = self.routes().filter(|routes| *routes.way.lock() == Way::Ssh)?;
        let has_host = |at: &usize| routes.own_host(&self.bases[*at]).is_some();
        if let Some(next) = proven.or_else(|| untried.iter().copied().find(has_host)) {
            untried.retain(|at| *at != next);
            return Some((next, self.try_forward(routes, &self.bases[next], attempt).await));
        }
        for at in std::mem::take(untried) {
            let base = self.bases[at].as_str();
            match async { routes.open(&routes.choose(base, &self.tls)?).await }.await {
                Ok(()) => untried.push(at),
                Err(error) => errors.push((base, unsent(error))),
            }
        }
        None
    }

    /// An open forward costs no call of `ssh`, and no further round trip.
    async fn try_forward<T>(
        &self,
        routes: &SshRoutes,
        base: &str,
        attempt: &impl AsyncFn(&str) -> Result<T, AddressError>,
    ) -> Result<T, AddressError> {
        let forward = routes.choose(base, &self.tls).map_err(unsent)?;
        let mut outcome = Box::pin(attempt(base)).await;
        let is_unsent = matches!(outcome, Err(AddressError::Unsent(_)));
        if is_unsent && !is_listening(&forward.ssh.socket_for(&forward.target)).await {
            // Back in the office, the user should need no password.
            if timeout(2 * HEAD_START, self.any_answers_directly()).await == Ok(true) {
                self.take_way(Way::Direct);
            } else {
                routes.open(&forward).await.map_err(unsent)?;
                self.take_way(Way::Ssh);
            }
            outcome = Box::pin(attempt(base)).await;
        }
        let Err(AddressError::Unsent(why)) = outcome else { return outcome };
        let refusal = forward.ssh.last_refusal().filter(|_| why != Breakdown::TimedOut);
        let guess = || format!("{why}; its node is down, or its sshd forbids forwarding");
        Err(unsent(format!("{}: {}", forward.ssh.host.name, refusal.unwrap_or_else(guess))))
    }
}

/// Joins the errors that both ways have given for the same node. The direct one comes first.
pub(super) fn join_errors(errors: Vec<(&str, AddressError)>, first_way: Way) -> Vec<(&str, AddressError)> {
    let mut joined: Vec<(&str, AddressError)> = Vec::new();
    for (base, error) in errors {
        match (joined.iter().position(|(known, _)| *known == base), error) {
            (None, error) => joined.push((base, error)),
            (Some(at), AddressError::Unsent(second)) => {
                if let AddressError::Unsent(first) = &mut joined[at].1
                    && *first != second
                {
                    *first = Breakdown::Other(match first_way {
                        Way::Direct => format!("{first}; {second}"),
                        Way::Ssh => format!("{second}; {first}"),
                    });
                }
            }
            (Some(at), error) => joined[at].1 = error,
        }
    }
    joined
}
