//! Connects a tunnel to a port on which its pod listens.
//!
//! A job can declare any port, also that of its node. So the listening socket must belong to a process of the pod, and the
//! connection comes from the user of the job.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::Pid;
use tokio::net::TcpStream;

use super::entrance::Inside;
use crate::context::Core;
use crate::pod::Pod;
use crate::reaping::pod_marker::{self, PodMarker};
use crate::supervision::service_checks::connect_as;
use flockwork_io::procfs::{self, Stat};
use flockwork_io::socket_user::inode_of_listener;
use flockwork_model::id::AttemptKey;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How many parents are searched for the first process of the pod.
const MAX_ANCESTORS: usize = 64;

pub(super) async fn connect(
    core: &Core,
    pod: &Pod,
    key: AttemptKey,
    inside: &Inside,
    port: u16,
) -> Result<TcpStream, String> {
    let (node, marker) = (core.node_name(), PodMarker { origin: core.origin.clone(), key });
    let mut refusal = format!("the job does not listen on port {port} of node {node}");
    for host in [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into(), core.config.address] {
        let address = SocketAddr::new(host, port);
        let Some(inode) = inode_of_listener(address) else { continue };
        if !belongs_to_pod(inode, pod, inside, marker.clone()).await {
            refusal = format!("port {port} of node {node} belongs to a process outside of the job");
            continue;
        }
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, connect_as(pod.sandbox.os_user(), address)).await;
        match connected.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            // A server for one client has closed its socket by now. Another program may have taken the port.
            Ok(socket) if inode_of_listener(address).is_none_or(|now| now == inode) => return Ok(socket),
            Ok(_) => {}
            Err(error) => refusal = format!("cannot connect to port {port} of node {node}: {error}"),
        }
    }
    Err(refusal)
}

async fn belongs_to_pod(inode: u32, pod: &Pod, inside: &Inside, marker: PodMarker) -> bool {
    if *pod.entrance.own_listener.lock() == Some(inode) {
        return true;
    }
    let first = match inside {
        Inside::Process(leader) => Some(*leader),
        Inside::Container(container) => container.first_process().await,
    };
    // Servers that set their title lose the marker, and daemons lose their parent.
    let is_of_pod =
        move |process| ancestors(process).any(|it| Some(it) == first) || pod_marker::has_marker(process, &marker);
    let search = move || procfs::processes().any(|(process, _)| has_socket(process, inode) && is_of_pod(process));
    let is_found = tokio::task::spawn_blocking(search).await.unwrap_or(false);
    if is_found {
        *pod.entrance.own_listener.lock() = Some(inode);
    }
    is_found
}

/// The process, its parent, and so on.
fn ancestors(process: Pid) -> impl Iterator<Item = Pid> {
    let parent = |child: &Pid| Pid::from_raw(Stat::of(*child)?.parent()?.cast_signed());
    std::iter::successors(Some(process), parent).take(MAX_ANCESTORS)
}

fn has_socket(process: Pid, inode: u32) -> bool {
    let socket = PathBuf::from(format!("socket:[{inode}]"));
    procfs::descriptors(process).any(|link| std::fs::read_link(link).is_ok_and(|target| target == socket))
}
