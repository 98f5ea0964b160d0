//! `flockwork up --max` starts further nodes on this machine while jobs wait, and removes them when they are idle.
//!
//! - The nodes from the start stay. Only added nodes are removed, after they have drained.
//! - Every process counts towards `--max`, whether its node has joined or not.
//! - A node that ends by itself is started again with its data. Otherwise the other nodes would wait for it, and two
//!   nodes of which one is missing have no majority.

use std::collections::BTreeSet;
use std::time::Duration;

use flockwork_client::cluster::members;
use flockwork_client::http::Client;
use flockwork_client::output::error::{Failure, Outcome, exit};
use flockwork_client::output::render::note;
use flockwork_client::signals::interrupts::Interrupts;
use flockwork_views::NodeView;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::node_process::{Launch, NodeProcess};
use super::up::LEAVE_TIMEOUT;
use crate::cluster::autoscale::{GROWTH_DELAY, INTERVAL, LastError, ScalingRule, ScalingStep, drain, next_removal};

/// The nodes of a local cluster whose number changes.
pub(crate) struct ElasticCluster<'a> {
    /// The nodes that run.
    pub(crate) nodes: &'a mut Vec<NodeProcess>,
    /// The number of nodes from the start. They have the label `autoscale=keep`, so they are never removed.
    pub(super) permanent: u16,
    /// The highest number of nodes.
    pub(crate) max: u16,
    /// How long an added node must be idle until it is removed.
    pub(crate) idle: Duration,
    /// Whether each node up to `max` has a GPU of this machine.
    pub(super) has_gpus_for_all: bool,
    /// The settings of the node with this number.
    pub(super) launch: &'a dyn Fn(u16) -> Launch,
}

/// A node whose process has ended by itself.
struct EndedNode {
    launch: Launch,
    restart_at: Instant,
}

impl ElasticCluster<'_> {
    /// Starts and removes nodes until a signal arrives.
    pub(crate) async fn run(mut self, interrupts: &mut Interrupts) -> Outcome {
        let mut rule = ScalingRule::new(self.permanent.into(), self.max.into())?;
        let (mut ended, mut last_error) = (Vec::new(), LastError::default());
        loop {
            let round = async {
                last_error.check(self.act(&mut rule, &mut ended).await);
                tokio::time::sleep(INTERVAL).await;
            };
            tokio::select! {
                () = round => {}
                () = interrupts.next() => return Ok(exit::SUCCESS),
            }
        }
    }

    async fn act(&mut self, rule: &mut ScalingRule, ended: &mut Vec<EndedNode>) -> Result<(), Failure> {
        self.restart_ended(ended).await?;
        if self.nodes.is_empty() {
            return Ok(());
        }
        let addresses: Vec<String> = self.nodes.iter().map(|node| node.announcement.http_addr.clone()).collect();
        // The nodes answer their own user without a token. A token of `flockwork login` may belong to another cluster.
        let client = Client::new(&addresses, None)?.with_guessed_addresses();
        let plan = client.autoscale(self.idle, self.has_gpus_for_all, Some(0)).await?.read()?;
        let step = rule.next_step(Instant::now(), &plan);
        if let ScalingStep::GrowTo(target) = step {
            let missing = target.saturating_sub(plan.nodes + plan.joining + ended.len());
            return self.start(missing, ended, &plan.reason).await;
        }
        let position =
            |node: &NodeView| self.nodes.iter().position(|process| process.announcement.node == node.id.to_string());
        let nodes = members(&client).await?;
        let removal = next_removal(&plan, &nodes, step == ScalingStep::Shrink, |node| position(node).is_some());
        let Some((node, at)) = removal.and_then(|node| Some((node, position(node)?))) else { return Ok(()) };
        if drain(&Client::new(std::slice::from_ref(&node.addresses.http), None)?.with_guessed_addresses(), node).await?
        {
            let mut process = self.nodes.remove(at);
            let stopped = process.stop(LEAVE_TIMEOUT).await;
            stopped.map_err(|error| Failure::internal(format!("cannot stop {}: {error}", process.name())))?;
            note(&format!("removed {}, which was idle", process.name()));
        }
        Ok(())
    }

    /// Starts `missing` nodes, as far as `max` allows.
    async fn start(&mut self, missing: usize, ended: &[EndedNode], reason: &str) -> Result<(), Failure> {
        let running = self.nodes.iter().map(|node| node.name().to_owned());
        let known: BTreeSet<String> = running.chain(ended.iter().map(|node| node.launch.name.clone())).collect();
        let missing = missing.min(usize::from(self.max).saturating_sub(known.len()));
        let new = (1..=self.max).map(self.launch).filter(|launch| !known.contains(&launch.name)).take(missing);
        let launches: Vec<Launch> = new.map(|launch| Launch { seed: self.seed(), ..launch }).collect();
        if launches.is_empty() {
            return Ok(());
        }
        let names: Vec<&str> = launches.iter().map(|launch| launch.name.as_str()).collect();
        note(&format!("starting {}: {reason}", names.join(", ")));
        let mut result = Ok(());
        for started in join_all(launches.into_iter().map(NodeProcess::start)).await {
            match started {
                Ok(node) => self.nodes.push(node),
                Err(failure) => result = Err(failure),
            }
        }
        result
    }

    /// Starts nodes again that have ended by themselves.
    async fn restart_ended(&mut self, ended: &mut Vec<EndedNode>) -> Result<(), Failure> {
        let mut at = 0;
        while at < self.nodes.len() {
            match self.nodes[at].exit_status() {
                None => at += 1,
                Some(how) => {
                    let node = self.nodes.remove(at);
                    let (name, log) = (node.name(), node.log().display().to_string());
                    note(&format!("{name} ended ({how}); it starts again in {GROWTH_DELAY:?}; its log: {log}"));
                    ended.push(EndedNode { launch: node.relaunch(None), restart_at: Instant::now() + GROWTH_DELAY });
                }
            }
        }
        let Some(at) = ended.iter().position(|node| node.restart_at <= Instant::now()) else { return Ok(()) };
        ended[at].restart_at = Instant::now() + GROWTH_DELAY;
        let launch = ended[at].launch.clone();
        let seed = self.seed().or(launch.seed);
        self.nodes.push(NodeProcess::start(Launch { seed, ..launch }).await?);
        ended.remove(at);
        Ok(())
    }

    /// Returns the cluster address of a node that runs.
    fn seed(&self) -> Option<String> {
        self.nodes.first().map(|node| node.announcement.cluster_addr.clone())
    }
}
