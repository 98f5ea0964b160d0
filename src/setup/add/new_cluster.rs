//! Runs `flockwork add --new-cluster`: starts a first node, logs in with its token, and then adds the hosts as usual.
//!
//! - No host changes before all have named their cluster, and the user has agreed to lose another login.
//! - The id of the cluster is stored here before its first node starts, so a [`repeat`] finds it after any interruption.
//! - The founding invite never ends, so no machine keeps it: the first host gets an ordinary invite afterwards.

use std::net::{IpAddr, SocketAddr};

use flockwork_client::http::known_nodes::MAX_ADDRESSES;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::note;
use flockwork_client::session::Session;
use flockwork_client::settings::state::FoundedCluster;
use flockwork_io::keys::found_cluster;
use flockwork_model::id::KeyId;
use flockwork_model::invite::Token;
use futures_util::{FutureExt, StreamExt, stream};

use super::command::{AddArgs, Cluster, MAX_INSTALLS, Report, log_in};
use super::host::Host;
use super::messages::{InstallRequest, Membership, RunningNode, Survey};
use super::program::Program;
use super::repeat::{self, NamedHosts};
use super::ssh_login::{reach, remember_host};
use crate::stored_login::{announce, ask_to_replace, client_with, store};

/// A host that has answered, and has no result yet.
struct Candidate {
    host: Host,
    survey: Survey,
    /// Its node, if that was started to get the token.
    started: Option<RunningNode>,
}

/// The values that all steps of the command share.
struct Founding<'a> {
    session: &'a Session,
    args: &'a AddArgs,
    ssh_ips: Vec<IpAddr>,
}

pub(super) async fn found(
    session: &Session,
    args: &AddArgs,
    programs: &[Program],
    report: &mut Report<'_>,
) -> Result<(), Failure> {
    let mut candidates = survey_all(args, programs, report).boxed_local().await?;
    if candidates.is_empty() {
        return Ok(());
    }
    let mut hosts: NamedHosts<'_> = args.hosts.iter().map(|name| (name.as_str(), None)).collect();
    hosts.extend(candidates.iter().map(|found| (found.host.name.as_str(), Some(found.survey.membership))));
    let continued = repeat::continued_cluster(&session.state.founded_clusters(), &hosts);
    refuse_other_clusters(&mut candidates, continued, report)?;
    if let Some(other) = session.state.login().filter(|token| Some(token.cluster) != continued) {
        ask_to_replace(&other).await?;
    }
    let founding =
        Founding { session, args, ssh_ips: candidates.iter().filter_map(|found| found.survey.ssh_ip).collect() };
    let id = match continued {
        Some(id) => {
            note(&format!("continuing cluster {}, which an earlier command has started", id.short()));
            id
        }
        None => founding.start_first_node(&mut candidates, report).boxed_local().await?,
    };
    let mut token = founding.get_token(id, &mut candidates, report).boxed_local().await?;
    let cluster = Cluster::inspect(client_with(&token)?.persistent()).await?;
    store(session, &token, true).await?;
    token.addresses = founding.add_all(candidates, &cluster, &token, report).boxed_local().await?;
    store(session, &token, true).await?;
    announce(session, &token);
    note("`flockwork console` shows the cluster in your browser");
    Ok(())
}

/// Returns the hosts that answer, in the order of the command, and reports the others.
async fn survey_all(args: &AddArgs, programs: &[Program], report: &mut Report<'_>) -> Result<Vec<Candidate>, Failure> {
    let survey = async |name: &str, login| -> Result<Candidate, Failure> {
        let mut host = Host::prepare(name, login, programs).await?;
        Ok(Candidate { survey: host.survey(&args.node_options).await?, host, started: None })
    };
    let logins = args.hosts.iter().zip(log_in(&args.destinations(&args.hosts)).await);
    let mut surveys =
        stream::iter(logins).map(async |(name, login)| (name, survey(name, login).await)).buffered(MAX_INSTALLS);
    let mut candidates = Vec::new();
    while let Some((name, result)) = surveys.next().await {
        match result {
            Ok(candidate) => candidates.push(candidate),
            Err(failure) => report.add(name, &Err(failure))?,
        }
    }
    Ok(candidates)
}

/// Takes out the hosts of other clusters. Such a host prevents a new cluster, because the user may mean that one.
fn refuse_other_clusters(
    candidates: &mut Vec<Candidate>,
    continued: Option<KeyId>,
    report: &mut Report<'_>,
) -> Result<(), Failure> {
    let allowed = [Some(Membership::Free), continued.map(Membership::Of)];
    let refused: Vec<_> =
        candidates.extract_if(.., |found| !allowed.contains(&Some(found.survey.membership))).collect();
    for Candidate { host, survey, .. } in &refused {
        let failure = Failure::new(Kind::Failed, "the host belongs to another cluster").with_hint(format!(
            "`flockwork login --ssh {0}` logs in to that cluster. To free the host, run `flockwork uninstall --purge {0}`, \
             or stop its node and remove {1}",
            host.name, survey.data_dir
        ));
        report.add(&host.name, &Err(failure))?;
    }
    match refused.first() {
        Some(Candidate { host, .. }) if continued.is_none() => {
            Err(Failure::new(Kind::Failed, "no cluster was founded, and no host was changed").with_hint(format!(
                "to use the existing cluster, run `flockwork login --ssh {}`, and add hosts without --new-cluster",
                host.name
            )))
        }
        Some(_) | None => Ok(()),
    }
}

impl Founding<'_> {
    fn request_for(&self, host: &Host) -> InstallRequest {
        InstallRequest { new_cluster: Some(self.ssh_ips.clone()), ..self.args.request_for(&host.name) }
    }

    /// Founds the cluster on the first host whose node starts, and returns its id.
    async fn start_first_node(
        &self,
        candidates: &mut Vec<Candidate>,
        report: &mut Report<'_>,
    ) -> Result<KeyId, Failure> {
        let earlier = self.session.state.founded_clusters();
        let remember = |clusters: &[FoundedCluster]| {
            let written = self.session.state.write_founded_clusters(clusters);
            written.map_err(|error| Failure::internal(format!("cannot store the id of the cluster: {error}")))
        };
        while let Some(Candidate { host, survey, started }) = candidates.first_mut() {
            let invite = found_cluster(Vec::new());
            let mut clusters = earlier.clone();
            clusters.insert(
                0,
                FoundedCluster { id: invite.cluster, first_host: host.name.clone(), hosts: self.args.hosts.clone() },
            );
            remember(&clusters)?;
            let progress = host.show_step("starting the first node");
            let node = host.install(InstallRequest { invite: invite.to_string(), ..self.request_for(host) }).await;
            drop(progress);
            if node.is_ok() {
                survey.membership = Membership::Of(invite.cluster);
                *started = node.ok();
                return Ok(invite.cluster);
            }
            report.add(&host.name, &node)?;
            // The installer finishes even if the connection breaks.
            if !host.survey(&self.args.node_options).await.is_ok_and(|now| now.membership == Membership::Free) {
                return Err(Failure::new(Kind::Failed, format!("the first node may still start on {}", host.name))
                    .with_hint("repeat the command to finish"));
            }
            remember(&earlier)?;
            candidates.remove(0).host.close().await;
        }
        Err(Failure::new(Kind::Failed, "no cluster was founded, because no node has started"))
    }

    /// Returns the stored login if it works as an administrator's, and otherwise a token of the first member that gives one.
    async fn get_token(
        &self,
        id: KeyId,
        candidates: &mut Vec<Candidate>,
        report: &mut Report<'_>,
    ) -> Result<Token, Failure> {
        let stored = self.session.state.login().filter(|token| token.cluster == id);
        if let Some(token) = if_administrator(stored.as_ref()).await {
            return Ok(token);
        }
        while let Some(at) = candidates.iter().position(|found| found.survey.membership == Membership::Of(id)) {
            match self.token_from(&mut candidates[at], stored.as_ref()).await {
                Ok(token) => return Ok(token),
                Err(failure) => report.add(&candidates.remove(at).host.name, &Err(failure))?,
            }
        }
        Err(Failure::new(
            Kind::Failed,
            format!("no node of cluster {} is in reach, so the other hosts cannot join", id.short()),
        )
        .with_hint("repair a failed host and repeat the command, or leave those hosts out to start another cluster"))
    }

    async fn token_from(&self, member: &mut Candidate, stored: Option<&Token>) -> Result<Token, Failure> {
        let Candidate { host, started, .. } = member;
        let _progress = host.show_step("logging in");
        let node = match started {
            Some(node) => node,
            None => started.insert(host.install(self.request_for(host)).await?),
        };
        // The stored login has also failed if all nodes were stopped.
        if let Some(token) = if_administrator(stored).await {
            return Ok(token);
        }
        let token = host.admin_token().await?;
        let address = reach((host.name.as_str(), &self.args.ssh_options), http_of(node)?, &token).await?;
        Ok(Token { addresses: vec![address], ..token })
    }

    /// Adds the hosts, and returns the addresses for the login.
    async fn add_all(
        &self,
        candidates: Vec<Candidate>,
        cluster: &Cluster,
        token: &Token,
        report: &mut Report<'_>,
    ) -> Result<Vec<String>, Failure> {
        let installs = stream::iter(candidates).map(async |Candidate { mut host, started, .. }| {
            let name = host.name.clone();
            let request = self.request_for(&host);
            let mut result = cluster.admit(&mut host, request).await.map(|node| started.unwrap_or(node));
            host.close().await;
            let mut address = None;
            if let Ok(node) = &mut result {
                let host = (name.as_str(), self.args.ssh_options.as_slice());
                match async { remember_host(host, http_of(node)?, token).await }.await {
                    Ok(reached) => address = Some(reached),
                    Err(failure) => {
                        node.warnings.push(format!("the login depends on the other hosts: {}", failure.message));
                    }
                }
            }
            (name, result, address)
        });
        let mut installs = installs.buffer_unordered(MAX_INSTALLS);
        let mut reached = Vec::new();
        while let Some((name, result, address)) = installs.next().await {
            report.add(&name, &result)?;
            reached.extend(address);
        }
        reached.sort();
        let mut addresses = Vec::new();
        for address in reached.iter().chain(&token.addresses) {
            if addresses.len() < MAX_ADDRESSES && !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        Ok(addresses)
    }
}

fn http_of(node: &RunningNode) -> Result<SocketAddr, Failure> {
    node.http.ok_or_else(|| Failure::internal("the node has no address for clients"))
}

/// Returns the token if a node answers, and lets it do what only the role `admin` may.
async fn if_administrator(token: Option<&Token>) -> Option<Token> {
    client_with(token?).ok()?.tokens().await.ok()?;
    token.cloned()
}
