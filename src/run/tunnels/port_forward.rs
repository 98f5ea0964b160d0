//! `flockwork port-forward` makes a port of a running job reachable on this machine, with a tunnel for each connection.

use std::net::Ipv4Addr;

use clap::Args;
use flockwork_client::http::Client;
use flockwork_client::jobs::facts::exit_code_for_shell;
use flockwork_client::jobs::names::Intent;
use flockwork_client::jobs::watcher::wait_once;
use flockwork_client::output::error::{Failure, Kind, Outcome, print_failure};
use flockwork_client::output::render::note;
use flockwork_client::session::Session;
use flockwork_io::socket_user::user_of_sender;
use flockwork_model::id::ObjectId;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};

/// Further connections wait to be accepted. A job has no more tunnels than this.
const MAX_CONNECTIONS: usize = 64;

/// `flockwork port-forward`.
#[derive(Debug, Args)]
pub struct PortForwardArgs {
    /// The job: its id or the first digits, ID.N for a task, or `last`
    #[arg(value_name = "ID")]
    job: String,
    /// A port that the job has declared with --serve. LOCAL is the port on this machine [default: a free one]
    #[arg(value_name = "[LOCAL:]PORT", value_parser = ports)]
    ports: (Option<u16>, u16),
}

fn ports(text: &str) -> Result<(Option<u16>, u16), String> {
    let read = |port: &str| port.parse().map_err(|_| "write PORT or LOCAL:PORT, with numbers up to 65535".to_owned());
    match text.split_once(':') {
        Some((local, port)) => Ok((Some(read(local)?), read(port)?)),
        None => Ok((None, read(text)?)),
    }
}

/// Prints the local address, and forwards connections until the job has ended.
pub async fn port_forward(session: &Session, args: &PortForwardArgs) -> Outcome {
    let (client, (local, port)) = (session.client()?.persistent(), args.ports);
    let job = client.job(&session.find_one(&client, &args.job, Intent::Read).await?).await?;
    client.check_tunnel(job.id, &json!({"port": port})).await?;
    // The job may run on this machine and not listen yet, so its own port is not the default.
    let bound = TcpListener::bind((Ipv4Addr::LOCALHOST, local.unwrap_or(0))).await;
    let cannot_listen =
        |error| Failure::new(Kind::Failed, format!("cannot listen on port {} here: {error}", local.unwrap_or(0)));
    let listener = bound.map_err(cannot_listen)?;
    let address = listener.local_addr()?;
    if session.printer.is_for_people() {
        session.printer.line(&format!("{address} leads to port {port} of job {}; Ctrl-C ends this", job.short_id()))?;
    } else {
        session.printer.json(&json!({"address": address, "job": job.id, "port": port}))?;
    }
    let (mut connections, mut ended) = (FuturesUnordered::new(), Box::pin(wait_once(&client, job.id, None)));
    let ended = loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                connections.push(forward(&client, job.id, port, accepted.map_err(cannot_listen)?.0));
            }
            Some(()) = connections.next() => {}
            ended = &mut ended => break ended?.0,
        }
    };
    drop(listener);
    note(&format!("job {} has ended: {}", ended.short_id(), ended.state.as_str()));
    connections.count().await;
    Ok(exit_code_for_shell(&ended))
}

async fn forward(client: &Client, job: ObjectId, port: u16, socket: TcpStream) {
    // Other users of this machine would get the rights of this user's token.
    if !user_of_sender(&socket)
        .ok()
        .flatten()
        .is_some_and(|user| [0, rustix::process::geteuid().as_raw()].contains(&user))
    {
        return note("refused a connection that no program of this OS user holds open");
    }
    match client.tunnel(job, &json!({"port": port})).await {
        Ok(tunnel) => tunnel.forward(socket).await,
        Err(failure) => print_failure(&failure),
    }
}
