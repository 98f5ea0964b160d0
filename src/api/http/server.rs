//! Accepts the connections of clients, limits their number, and closes them when the node stops.
//!
//! - Each connection is one task.
//! - HTTPS and HTTP have the same port. The first byte of a connection says which of them the client speaks.
//! - A connection closes if its client sends its headers too slowly, or stays idle for too long between two requests.
//! - When the node stops, it accepts no new connections. Open requests can finish within `shutdown_grace`. Streams and
//!   long polls see the same `stop` token and end on their own.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use flockwork_io::log::{debug, warn};
use flockwork_views::ErrorBody;
use futures_util::FutureExt;
use futures_util::future::select_all;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::address_moves::AddressMoves;
use super::errors::ApiError;
use super::timeout_stream::TimeoutStream;
use crate::app::App;
use crate::auth::access::{Client, Connection};
use crate::limits::client_shares::{Remotes, Share};
use crate::limits::open_connections::OpenConnections;
use crate::limits::processor_turns::ProcessorTurns;
use flockwork_io::FIRST_TLS_BYTE;
use flockwork_io::http_connection::{self, HeaderLimits, Stream};
use flockwork_io::https::Https;
use flockwork_io::isolated_users::{JobConnections, is_isolated_user};

/// Largest size of the headers of a request.
pub(super) const MAX_HEADER_BYTES: usize = 64 << 10;

/// How many connections the kernel keeps until they are accepted. Further clients repeat their request after a second.
const ACCEPT_QUEUE_LENGTH: i32 = 4_096;

/// Delay after a failed `accept`. The usual reason is that no file descriptor is free.
pub(super) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Idle time after which the kernel checks whether the client still exists (TCP keepalive).
const KEEPALIVE_DELAY: Duration = Duration::from_secs(60);

/// This part of the connections is for the user of the node and root.
const RESERVED_SHARE: usize = 16;

/// All isolated jobs together get this part of the connections.
const JOBS_SHARE: usize = 4;

/// The jobs of one person get this part of the connections for jobs.
const PERSON_SHARE: usize = 2;

/// Isolated users without a running attempt on this node together get this part of the connections for jobs.
const UNKNOWN_JOBS_SHARE: usize = 16;

/// Serves clients until `stop` is cancelled. Open connections then have `shutdown_grace` to end.
pub(crate) async fn run(
    mut listeners: Vec<TcpListener>,
    router: Router,
    app: App,
    stop: CancellationToken,
) -> io::Result<()> {
    let names: Vec<String> =
        listeners.iter().filter_map(|listener| Some(listener.local_addr().ok()?.ip().to_string())).collect();
    let names = [names, app.config().allowed_hosts.clone()].concat();
    let https = app.config().credentials.as_ref().map(|credentials| credentials.https(&names)).transpose()?;
    listeners.iter().try_for_each(|listener| SockRef::from(listener).listen(ACCEPT_QUEUE_LENGTH))?;
    let slots = Arc::new(Semaphore::new(app.config().max_connections));
    let max_of_jobs = app.config().max_connections.div_ceil(JOBS_SHARE);
    let slots_of_jobs = Arc::new(Semaphore::new(max_of_jobs));
    let slots_of_owners =
        JobConnections::new(max_of_jobs.div_ceil(PERSON_SHARE), max_of_jobs.div_ceil(UNKNOWN_JOBS_SHARE));
    let reserve_for_job =
        |user| slots_of_owners.try_reserve(user).zip(Arc::clone(&slots_of_jobs).try_acquire_owned().ok());
    let mut moves = AddressMoves::new(app.handle().snapshots(), &listeners);
    let own_user = rustix::process::geteuid().as_raw();
    let (mut connections, mut limited) = (JoinSet::new(), OpenConnections::default());
    loop {
        let slot = tokio::select! {
            () = stop.cancelled() => break,
            slot = Arc::clone(&slots).acquire_owned() => slot.map_err(io::Error::other)?,
        };
        let accepted = loop {
            tokio::select! {
                () = stop.cancelled() => break None,
                Some(ended) = connections.join_next_with_id() => {
                    limited.remove(ended.as_ref().map_or_else(JoinError::id, |(id, ())| *id));
                    note_panic(&app, ended.map(drop));
                }
                address = moves.next() => moves.listen(address, &mut listeners).await,
                accepted = select_all(listeners.iter().map(|listener| Box::pin(listener.accept()))).map(|(first, ..)| first) => break Some(accepted),
            }
        };
        match accepted {
            None => break,
            Some(Ok((socket, remote))) => {
                let client = Client::of(&socket);
                // An insecure node trusts everyone on this machine.
                let is_trusted = client.is_trusted(own_user) || (app.config().insecure && remote.ip().is_loopback());
                let user = if let Client::User(user) = client { Some(user) } else { None };
                let share = if is_trusted { Remotes::unlimited() } else { app.remotes().share_of(remote.ip(), user) };
                // The last connections are for the user of the node and root.
                let is_full = !is_trusted && slots.available_permits() < app.config().max_connections / RESERVED_SHARE;
                let slot_of_address = Arc::clone(&share.connections).try_acquire_owned();
                let job = user.filter(|user| is_isolated_user(*user));
                let slot_of_jobs = job.map(|user| reserve_for_job(user).ok_or(())).transpose();
                let own_slots = slot_of_address.ok().zip(slot_of_jobs.ok());
                let Some(own_slots) = own_slots.filter(|_| !is_full || limited.make_room_for(&share)) else {
                    refuse(socket);
                    continue;
                };
                let turns = ProcessorTurns::new((!is_trusted).then(|| Arc::clone(&share)));
                let server = Server {
                    turns: turns.clone(),
                    router: router.clone(),
                    https: https.clone(),
                    header_timeout: app.config().header_timeout,
                    stop: stop.clone(),
                };
                let serving = server.serve(socket, client, Arc::clone(&share));
                let task = connections.spawn(async move {
                    turns.run(serving).await;
                    drop((slot, own_slots));
                });
                if !is_trusted {
                    limited.add(share, task);
                }
            }
            Some(Err(error)) => {
                warn!(%error, "cannot accept a connection of a client; trying again");
                tokio::select! {
                    () = stop.cancelled() => break,
                    () = sleep(ACCEPT_RETRY_DELAY) => {}
                }
            }
        }
    }
    drop(listeners);
    let all_closed = async {
        while let Some(ended) = connections.join_next().await {
            note_panic(&app, ended);
        }
    };
    if timeout(app.config().shutdown_grace, all_closed).await.is_err() {
        warn!(
            connections = connections.len(),
            "closed the remaining connections of clients: they did not end within the grace period"
        );
        connections.shutdown().await;
    }
    Ok(())
}

fn note_panic(app: &App, ended: Result<(), JoinError>) {
    if ended.is_err_and(|error| error.is_panic()) {
        app.counts().count_panic();
    }
}

/// Answers 429 because there are too many connections, and closes this one. The client cannot wait for a free
/// slot, because connections are accepted in their order: all other clients would wait as well.
fn refuse(socket: TcpStream) {
    let error = ApiError::slow_down("this node has too many open connections, or too many of them are yours");
    let body = serde_json::to_string(&ErrorBody { error: error.view }).unwrap_or_default();
    let answer = format!(
        "HTTP/1.1 429 Too Many Requests\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\
         retry-after: 1\r\nconnection: close\r\n\r\n{body}",
        body.len()
    );
    // The socket does not block. If the request has arrived, it must be read first. Otherwise the kernel resets the
    // connection, and the client may lose the answer.
    let result = socket.into_std().and_then(|mut socket| {
        let _ = socket.read(&mut [0; 16 << 10]);
        socket.write_all(answer.as_bytes())
    });
    debug!(?result, "refused a connection: there are too many, or too many from its address");
}

/// Serves one connection.
struct Server {
    turns: ProcessorTurns,
    router: Router,
    https: Option<Https>,
    header_timeout: Duration,
    stop: CancellationToken,
}

impl Server {
    async fn serve(self, socket: TcpStream, client: Client, share: Arc<Share>) {
        let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_DELAY);
        if let Err(error) = socket.set_nodelay(true).and_then(|()| SockRef::from(&socket).set_tcp_keepalive(&keepalive))
        {
            debug!(%error, "cannot set the options of a client's socket");
        }
        let plain = Connection { client, is_encrypted: false };
        let Some(https) = self.https.clone() else {
            return self.serve_http(Box::new(TimeoutStream::new(socket)), plain, share).await;
        };
        let opened = async {
            let mut first = [0];
            socket.peek(&mut first).await?;
            let stream = TimeoutStream::new(socket);
            if first == [FIRST_TLS_BYTE] { https.accept(stream).await.map(Ok) } else { Ok(Err(stream)) }
        };
        let opened = tokio::select! {
            () = self.stop.cancelled() => return,
            opened = timeout(self.header_timeout, opened) => opened,
        };
        match opened {
            Ok(Ok(Ok(encrypted))) => {
                self.serve_http(Box::new(encrypted), Connection { is_encrypted: true, ..plain }, share).await;
            }
            Ok(Ok(Err(stream))) => self.serve_http(Box::new(stream), plain, share).await,
            Ok(Err(error)) => debug!(%error, "a client did not complete the TLS handshake"),
            Err(_) => debug!("a client sent nothing, or did not complete the TLS handshake in time"),
        }
    }

    async fn serve_http(self, stream: Box<dyn Stream>, from: Connection, share: Arc<Share>) {
        let Self { turns, router, header_timeout, stop, .. } = self;
        let handler = move |mut request: Request| {
            request.extensions_mut().insert(from);
            request.extensions_mut().insert(Arc::clone(&share));
            request.extensions_mut().insert(turns.clone());
            if let Some(uri) = super::file_paths::encode_slashes(request.uri()) {
                *request.uri_mut() = uri;
            }
            router.clone().oneshot(request).boxed()
        };
        let limits = HeaderLimits { timeout: header_timeout, max_bytes: MAX_HEADER_BYTES };
        if let Err(error) = http_connection::serve(stream, limits, Box::new(handler), &stop).await {
            debug!(%error, "the connection of a client ended with an error");
        }
    }
}
