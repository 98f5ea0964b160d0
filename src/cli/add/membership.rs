//! Finds the cluster of this host, and gets a token of it, for `flockwork add --new-cluster`.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use flockwork_io::credentials::{Credentials, CredentialsError};
use flockwork_io::keys::found_cluster;
use flockwork_io::routes::has_address;
use flockwork_io::store::LastAddresses;
use flockwork_model::id::NodeId;
use flockwork_model::roster::Role;

use super::launcher::parse_invite;
use super::messages::Membership;
use super::service_files::{ServiceFiles, ServiceSettings};
use crate::client::Client;
use crate::output::error::{Failure, Kind};

/// Returns the cluster of the service, or else that of a node that has run in `data_dir`.
pub(super) fn read(service: Option<&ServiceSettings>, data_dir: &Path) -> Result<Membership, Failure> {
    if let Some(service) = service
        && let Some(invite) = parse_invite(&service.invite)?
    {
        return Ok(Membership::Of(invite.cluster));
    }
    if data_dir.join("roster").exists() {
        // The refusal of an unrelated invite names the cluster. The address is never dialled.
        let unrelated = found_cluster(vec![String::new()]);
        return Ok(match Credentials::open(data_dir, NodeId(0), Some(&unrelated)) {
            Err(CredentialsError::OtherCluster { own, .. }) => Membership::Of(own),
            Ok(_) | Err(_) => Membership::Unidentified,
        });
    }
    let has_run = LastAddresses::read(data_dir).is_some_and(|last| last.own.is_some() || !last.members.is_empty());
    Ok(if service.is_some() || has_run { Membership::Unidentified } else { Membership::Free })
}

/// Asks the node of the service for a token. The node knows this process by its OS user.
pub(super) fn admin_token(files: &ServiceFiles, name: &str) -> Result<String, Failure> {
    let address = files.read_announcement().and_then(|node| node.http_addr.parse::<SocketAddr>().ok());
    let mut address = address.ok_or_else(|| Failure::new(Kind::Failed, "the node has ended"))?;
    // With `--advertise`, the address can be that of a router.
    if address.ip().is_unspecified() || !has_address(address) {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| Failure::internal(format!("cannot start the runtime: {error}")))?.block_on(async {
        let client = Client::new(&[address.to_string()], None)?.with_guessed_addresses();
        Ok(client.create_token(name, Role::Admin, None, None).await?.login)
    })
}
