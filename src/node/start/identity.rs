//! Finds out who a starting node is for the others: its id, name and address, and its proof of membership.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use super::{DataDir, Sockets, Start};
use crate::naming::Naming;
use crate::{StartError, address, joining};
use flockwork_io::credentials::Credentials;
use flockwork_io::machine::hostname;
use flockwork_io::transport::{Listener, TransportConfig, ask_who_listens};
use flockwork_model::config::Config;
use flockwork_model::features::FEATURE_LEVEL;
use flockwork_model::id::Incarnation;
use flockwork_model::member::{Fingerprint, Load, NodeInfo, PartitionSet, Status, WIRE_VERSION};
use flockwork_model::reach::{Reach, alias, node_of_alias};
use flockwork_model::wire::Hello;

/// How long to wait for an answer from the address of the last start. The answer tells whether a process with this
/// node's id still runs there.
const LAST_ADDRESS_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Identity {
    /// With the `Hello` and the credentials of this node.
    pub(super) transport: TransportConfig,
    pub(super) naming: Naming,
    pub(super) dialled_at: SocketAddr,
    /// Present if other nodes cannot dial this one.
    pub(super) reach: Option<Reach>,
    /// The address at which the previous start was dialled.
    pub(super) last_address: Option<SocketAddr>,
}

impl Identity {
    /// Makes sure that no other process is this node and that the cluster admits it. Then stores the result.
    pub(super) async fn prove(start: &Start, sockets: &Sockets, data: &DataDir) -> Result<Self, StartError> {
        let (options, stored) = (&start.options, &data.loaded.identity);
        let mut identity = Self::read(start, sockets, data)?;
        if options.advertise.is_none() {
            identity.set_reach(address::check(sockets.bound, &options.seeds, &data.loaded).await);
        }
        if start.inheritance.is_none() {
            identity.refuse_duplicate().await?;
        }
        joining::join(&identity.transport, &options.seeds, options.waits_for_seed, &start.wait_cause).await?;
        if stored.last_cluster_addr.is_none() && options.advertise.is_none() {
            identity.set_reach(address::check_local_seeds(&identity.transport, &options.seeds).await);
        }
        if let Some(credentials) = &identity.transport.credentials {
            credentials.store()?;
        }
        if stored.name.is_none() {
            data.store.set_name(identity.naming.name().get().to_owned());
        }
        data.store.set_cluster_addr(identity.transport.hello.cluster_addr);
        Ok(identity)
    }

    fn read(Start { options, .. }: &Start, sockets: &Sockets, data: &DataDir) -> Result<Self, StartError> {
        let stored = &data.loaded.identity;
        let hello = Hello {
            cluster: options.config.cluster.name.clone(),
            wire_version: WIRE_VERSION,
            node: stored.node,
            generation: stored.generation,
            cluster_addr: sockets.dialled_at,
        };
        let credentials = if options.insecure {
            None
        } else {
            let may_move = data.loaded.records.is_empty();
            Some(Arc::new(Credentials::open_or_move(
                &options.data_dir,
                stored.node,
                options.invite.as_ref(),
                may_move,
            )?))
        };
        Ok(Self {
            transport: TransportConfig { faults: options.faults.clone(), credentials, ..TransportConfig::new(hello) },
            naming: Naming::new(&data.loaded, options.name.is_some(), hostname().as_deref()),
            dialled_at: sockets.dialled_at,
            reach: None,
            last_address: stored.last_cluster_addr.filter(|addr| node_of_alias(*addr).is_none()),
        })
    }

    /// A node with a reach announces an alias instead of its address.
    fn set_reach(&mut self, found: Option<Reach>) {
        if found.is_some() {
            self.reach = found;
            self.transport.hello.cluster_addr = alias(self.transport.hello.node, self.dialled_at.port());
        }
    }

    /// This check comes before all services. Otherwise peers and pods would treat this process as a restart of the
    /// other process, which still runs.
    async fn refuse_duplicate(&self) -> Result<(), StartError> {
        if let Some(addr) = self.last_address.filter(|addr| *addr != self.dialled_at)
            && ask_who_listens(&self.transport, addr, LAST_ADDRESS_TIMEOUT).await == Listener::Duplicate
        {
            return Err(StartError::Duplicate { node: self.transport.hello.node, addr });
        }
        Ok(())
    }

    pub(super) fn first_node_info(&self, start: &Start, config: &Config, data: &DataDir) -> NodeInfo {
        let Hello { node, generation, cluster_addr, .. } = self.transport.hello;
        let http = start.options.http_addr;
        let http_addr = SocketAddr::new(client_ip(self.dialled_at.ip(), http.ip()), http.port());
        let mut info = NodeInfo {
            node,
            name: self.naming.name().get().to_owned(),
            generation,
            incarnation: Incarnation(0),
            cluster_addr,
            http_addr,
            status: Status::Joining,
            revision: 0,
            capacity: config.capacity.clone(),
            gpus: config.gpus.clone().unwrap_or_default(),
            weight: config.weight,
            load: Load { sharing: data.earlier_shares.clone(), ..Load::default() },
            idle_since: None,
            leaves_when_idle: config.leaves_when_idle,
            lacks_root: !flockwork_io::private::runs_as_root(),
            waiting: Vec::new(),
            services: Vec::new(),
            labels: config.labels.clone(),
            drivers: config.drivers.clone(),
            held_partitions: PartitionSet::default(),
            ring: Fingerprint::default(),
            cluster: config.cluster.clone(),
            wire_version: WIRE_VERSION,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level: FEATURE_LEVEL,
            suspicions: BTreeMap::new(),
            departed: BTreeMap::new(),
            dismissed: BTreeMap::new(),
            awaited: None,
            hides_alias: false,
        };
        if let Some(inheritance) = &start.inheritance {
            inheritance.node.peer.announce_in(&mut info);
        }
        info
    }
}

/// The IP address for clients. If the HTTP listener uses all interfaces, this is the cluster address.
fn client_ip(cluster: IpAddr, http: IpAddr) -> IpAddr {
    if http.is_unspecified() { cluster } else { http }
}
