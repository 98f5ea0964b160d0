//! Starts the links, the datagrams and the gossip of a node. From then on, other nodes see this start.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use tokio::sync::mpsc;

use super::{Identity, Sockets, Start};
use crate::followed_addresses::FollowedAddresses;
use crate::handle::Handle;
use crate::seeds::Seeds;
use crate::{StartError, address};
use flockwork_io::datagram::Datagrams;
use flockwork_io::gossip::{Gossip, GossipConfig};
use flockwork_io::transport::{Incoming, Transport};
use flockwork_model::member::NodeInfo;
use flockwork_model::wire::Probe;

/// The maximum number of frames and link events that wait for the loop.
const MAX_WAITING_INCOMING: usize = 4_096;

/// The maximum number of probes that wait for the loop.
const MAX_WAITING_PROBES: usize = 1_024;

pub(super) struct Network {
    pub(super) transport: Transport,
    pub(super) incoming: mpsc::Receiver<Incoming>,
    pub(super) datagrams: Datagrams,
    pub(super) probes: mpsc::Receiver<(SocketAddr, Probe)>,
    pub(super) gossip: Gossip,
    pub(super) seeds: Seeds,
    pub(super) socket_copies: [OwnedFd; 2],
    /// The bound address, if the node finds its address by the routes of the machine.
    pub(super) found_address: Option<SocketAddr>,
}

impl Network {
    /// `members` are those that the node knew when it last ran.
    pub(super) async fn start(
        Start { options, clock, tracker, stop, .. }: &Start,
        Sockets { tcp, udp, copies, bound, .. }: Sockets,
        identity: &Identity,
        node_info: &NodeInfo,
        members: &[NodeInfo],
    ) -> Result<Self, StartError> {
        let (links, timing) = (&identity.transport, &options.config.timing);
        let (incoming_to, incoming) = mpsc::channel(MAX_WAITING_INCOMING);
        let (transport, frames) = Transport::listen(tcp, links.clone(), incoming_to, tracker.clone(), stop.clone());
        transport.change_own_reach(|own| own.clone_from(&identity.reach));

        let (probes_to, probes) = mpsc::channel(MAX_WAITING_PROBES);
        let (faults, credentials) = (options.faults.clone(), links.credentials.clone());
        let (datagrams, packets) =
            Datagrams::start(udp, probes_to, clock.clone(), faults, credentials, tracker, stop.clone())
                .map_err(|error| StartError::Listen { addr: bound, error })?;

        let config = GossipConfig { interval: timing.gossip_interval, seeds: options.seeds.clone() };
        let (by_datagram, by_link) = ((datagrams.clone(), packets), (transport.clone(), frames));
        let gossip = Gossip::start(node_info, config, by_datagram, by_link, tracker, stop.clone()).await?;
        gossip.contact(members.iter().filter(|member| member.node != node_info.node).map(|member| member.cluster_addr));
        let followed = FollowedAddresses::load(&options.data_dir, members).await;
        gossip.contact(followed.addresses());
        tracker.spawn(stop.clone().run_until_cancelled_owned(followed.keep_saved(gossip.clone(), transport.clone())));

        let infos = gossip.node_infos();
        let seeds = Seeds::watch(options.seeds.clone(), links.clone(), infos, timing.join_grace, tracker, stop.clone());
        let found_address = (options.advertise.is_none() && !bound.ip().is_loopback()).then_some(bound);
        Ok(Self { transport, incoming, datagrams, probes, gossip, seeds, socket_copies: copies, found_address })
    }

    /// Lets the node follow its machine into other networks.
    pub(super) fn follow_address(&self, start: &Start, handle: Handle) {
        // Without encryption, the node must not appear in a network that the user has not named.
        if let Some(bound) = self.found_address.filter(|_| !start.options.insecure) {
            let following = address::follow(bound, self.transport.clone(), self.gossip.clone(), handle);
            start.tracker.spawn(start.stop.clone().run_until_cancelled_owned(following));
        }
    }
}
