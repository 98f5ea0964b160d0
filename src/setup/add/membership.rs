//! Finds the cluster of this host for `flockwork add --new-cluster`.

use std::path::Path;

use flockwork_client::output::error::Failure;
use flockwork_io::credentials::{Credentials, CredentialsError};
use flockwork_io::keys::found_cluster;
use flockwork_io::store::LastAddresses;
use flockwork_model::id::NodeId;

use super::launcher::parse_invite;
use super::messages::Membership;
use super::service_files::ServiceSettings;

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
