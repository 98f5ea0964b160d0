//! Checks whether the network services of a running pod are healthy, and reports every change to the node loop.
//!
//! - A service is checked at the address that other nodes use for this node. So a program that listens only on loopback
//!   is not healthy, unless the whole cluster runs on loopback.
//! - The first report says which services the pod offers. It comes as soon as the pod runs.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{sleep, timeout};

use crate::launch::account::Identity;
use crate::pod::Pod;
use flockwork_model::id::AttemptKey;
use flockwork_model::pod::PodReport;
use flockwork_model::service::{Check, Service, ServiceInstance};

/// Interval between two checks. It is also the longest time that a check may take.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// First interval between the checks of a pod whose services are not all healthy yet. It grows by a quarter each time.
const START_INTERVAL: Duration = Duration::from_millis(200);

/// Checks the services until it is dropped.
pub(crate) async fn keep_checking(
    pod: &Pod,
    key: AttemptKey,
    host: IpAddr,
    services: &[Service],
    report: impl Fn(PodReport),
) -> ! {
    if services.is_empty() {
        std::future::pending::<!>().await;
    }
    let (mut reported, mut interval) = (Vec::new(), START_INTERVAL);
    loop {
        if !pod.session.has_started() {
            // The user of the pod is not known yet.
            sleep(interval).await;
            continue;
        }
        let checks = services.iter().map(async |service| {
            let address = SocketAddr::new(host, service.port);
            let check = is_healthy(pod.sandbox.os_user(), address, &service.check);
            ServiceInstance {
                name: service.name.clone(),
                port: service.port,
                job: key.job,
                is_healthy: timeout(CHECK_INTERVAL, check).await.is_ok_and(|checked| checked.unwrap_or(false)),
            }
        });
        let instances = join_all(checks).await;
        let are_healthy = instances.iter().all(|instance| instance.is_healthy);
        // A hung program still has its port open, so only an answer over HTTP shows that it works.
        if are_healthy && services.iter().any(|service| service.check != Check::Tcp) {
            pod.session.handle_passed_check();
        }
        interval = if are_healthy { CHECK_INTERVAL } else { CHECK_INTERVAL.min(interval * 5 / 4) };
        if instances != reported {
            report(PodReport::Services(instances.clone()));
            reported = instances;
        }
        sleep(interval).await;
    }
}

/// Connects to a service with the rights of its job. Otherwise a job could send requests as the user of the node, for example
/// to the node itself.
pub(crate) async fn connect_as(user: Option<Identity>, address: SocketAddr) -> io::Result<TcpStream> {
    let make = move || if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() };
    let socket = match user {
        // The kernel remembers who has created a socket.
        Some(user) => tokio::task::spawn_blocking(move || user.look_up(make)).await???,
        None => make()?,
    };
    socket.connect(address).await
}

async fn is_healthy(user: Option<Identity>, address: SocketAddr, check: &Check) -> io::Result<bool> {
    let mut stream = connect_as(user, address).await?;
    let Check::Http(path) = check else { return Ok(true) };
    let request = format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    // The answer begins with `HTTP/1.1 200`.
    let mut answer = [0; 12];
    stream.read_exact(&mut answer).await?;
    let status =
        answer.strip_prefix(b"HTTP/1.").and_then(|rest| std::str::from_utf8(rest.get(2..)?).ok()?.parse().ok());
    Ok(status.is_some_and(|status: u16| (100..400).contains(&status)))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use flockwork_io::socket_user::user_of_peer;

    #[tokio::test]
    async fn service_is_checked_with_the_rights_of_its_job() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let check = Check::Http("/healthz".to_owned());
        let checking = is_healthy(Some(Identity::NOBODY), listener.local_addr().unwrap(), &check);
        let accepting = async {
            let (mut accepted, _) = listener.accept().await.unwrap();
            let user = user_of_peer(&accepted).unwrap();
            accepted.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
            user
        };
        let (is_healthy, user) = tokio::join!(checking, accepting);
        // Only root can use the rights of others.
        let node = rustix::process::geteuid();
        let expected = if node.is_root() { Identity::NOBODY.uid } else { node.as_raw() };
        assert_eq!((is_healthy.unwrap(), user), (true, Some(expected)));
    }
}
