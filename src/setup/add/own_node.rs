//! Sends requests to the node of a host, for its installer. The node knows this process by its OS user.

use std::net::{Ipv4Addr, SocketAddr};

use flockwork_client::http::Client;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::session::Session;
use flockwork_io::routes::has_address;
use flockwork_model::roster::Role;

use super::installer::is_service_running;
use super::service_files::ServiceFiles;
use crate::cluster::restart::restart_answering_node;

/// Asks the node of the service, or else the one that `flockwork token create` would ask here.
pub(super) fn admin_token(name: &str, session: &dyn Fn() -> Result<Session, Failure>) -> Result<String, Failure> {
    block_on(async {
        let client = client_of_service()?.map_or_else(|| session()?.client(), Ok)?;
        match client.create_token(name, Some(Role::Admin), None, None).await {
            Err(failure) if failure.kind == Kind::Unreachable => Err(Failure::new(Kind::Failed, "no node runs there")
                .with_hint("name another host, or start the nodes with `flockwork add --new-cluster HOST...`")),
            answer => Ok(answer?.login),
        }
    })
}

pub(super) fn restart() -> Result<(), Failure> {
    block_on(async {
        let client = client_of_service()?.ok_or_else(|| Failure::new(Kind::Failed, "the node has ended"))?;
        restart_answering_node(&client.persistent()).await
    })
}

fn client_of_service() -> Result<Option<Client>, Failure> {
    let files = ServiceFiles::of_user()?;
    let announced = files.read_announcement().filter(|_| is_service_running(&files));
    let Some(mut address) = announced.and_then(|node| node.http_addr.parse::<SocketAddr>().ok()) else {
        return Ok(None);
    };
    // With `--advertise`, the address can be that of a router.
    if address.ip().is_unspecified() || !has_address(address) {
        address.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    Ok(Some(Client::new(&[address.to_string()], None)?.with_guessed_addresses()))
}

fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| Failure::internal(format!("cannot start the runtime: {error}")))?.block_on(work)
}
