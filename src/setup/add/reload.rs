//! Runs `flockwork restart` for the node of a unit, as its `systemctl reload`.
//!
//! A signal would be simpler, but it could not report a refusal.

use std::net::{Ipv4Addr, SocketAddr};

use flockwork_client::output::error::{Failure, Outcome};
use flockwork_client::session::Session;
use flockwork_client::settings::config::{Setting, Source};

use super::service_files::ServiceFiles;
use crate::cluster::restart;
use crate::node::options::NodePlan;

/// `plan` reads the settings, from which the unit of a package takes its address.
pub(super) async fn reload(session: Session, plan: impl FnOnce() -> Result<NodePlan, Failure>) -> Outcome {
    let pid = std::env::var("MAINPID").map_err(|_| Failure::usage("MAINPID is not set: use `flockwork restart`"))?;
    let announced = ServiceFiles::of_user()?.read_announcement().filter(|node| node.pid.to_string() == pid);
    let mut address: SocketAddr = match announced.as_ref().and_then(|node| node.http_addr.parse().ok()) {
        Some(address) => address,
        None if std::env::var_os("FLOCKWORK_CONFIG").is_some() => plan()?.http.value,
        None => return Err(Failure::usage("the node is not ready yet").with_hint("try again when it has started")),
    };
    // On loopback, the node's OS user needs no token. A stored one may belong to another cluster.
    if !address.ip().is_loopback() {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    let addresses = Setting { value: vec![address.to_string()], source: Source::Flag };
    let session = Session { addresses, login: None, ..session };
    let node = match announced {
        Some(announced) => announced.node,
        None => session.client()?.membership().await?.node.to_string(),
    };
    restart::run(&session, &[node], false, None).await
}
