//! Finds a node that can be reached, by connecting to several at once.
//!
//! - Only connections race. They carry neither the request nor the token, so the race sends no request twice.
//! - The first address has a head start. While its node is there, no other node is called.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{CONNECT_TIMEOUT, Client, NO_FREE_PORT, root_cause};

/// How long the first address is tried alone.
const HEAD_START: Duration = Duration::from_millis(200);

/// The result of a race. The numbers are indexes of the client's addresses.
#[derive(Debug, Default)]
pub(super) struct Race {
    pub(super) winner: Option<usize>,
    /// The addresses that have failed before the end of the race, with the reasons.
    pub(super) failed: Vec<(usize, String)>,
}

impl Client {
    /// Returns the first of `candidates` that accepts a connection. A single candidate wins without one.
    pub(super) async fn race(&self, candidates: &[usize]) -> Race {
        let (first, others) = match candidates {
            [] | [_] => return Race { winner: candidates.first().copied(), failed: Vec::new() },
            [first, others @ ..] => (*first, others),
        };
        let connect = async |at: usize| (at, self.connect(&self.bases[at]).await);
        let mut running = FuturesUnordered::new();
        running.push(connect(first));
        let mut race = Race::default();
        let mut ended = timeout(HEAD_START, running.next()).await.ok().flatten();
        running.extend(others.iter().map(|at| connect(*at)));
        loop {
            match ended {
                Some((at, Ok(()))) => return Race { winner: Some(at), ..race },
                Some((at, Err(why))) => race.failed.push((at, why)),
                None => {}
            }
            ended = running.next().await;
            if ended.is_none() {
                return race;
            }
        }
    }

    /// Fails if a request could not be sent to `base`.
    async fn connect(&self, base: &str) -> Result<(), String> {
        let Some(address) = base.strip_prefix("http://") else {
            // The handshake proves that a node of the cluster answers. The request then uses the same connection.
            return match self.http.get(format!("{base}/livez")).timeout(CONNECT_TIMEOUT * 2).send().await {
                Ok(answer) => {
                    let _ = answer.bytes().await;
                    Ok(())
                }
                Err(error) if error.is_connect() && root_cause(&error) != NO_FREE_PORT => Err(root_cause(&error)),
                // The request has more patience, and a reserved port.
                Err(_) => Ok(()),
            };
        };
        // This machine accepts or refuses at once.
        if address.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback()) {
            return Ok(());
        }
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Err(error)) if error.kind() != std::io::ErrorKind::AddrNotAvailable => {
                Err(error.to_string().split(" (os error").next().unwrap_or_default().to_lowercase())
            }
            Ok(_) => Ok(()),
            Err(_) => Err("no answer in time".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use flockwork_model::id::KeyId;
    use flockwork_model::invite::{Secret, Token};
    use tokio::net::TcpListener;

    use super::*;
    use crate::settings::login::Login;

    #[tokio::test]
    async fn next_address_wins_before_a_silent_one_has_failed() {
        // The kernel accepts the connection, and the handshake gets no answer.
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let token = Token { cluster: KeyId(1), secret: Secret([0; 16]), addresses: Vec::new() };
        let addresses = [format!("https://{}", silent.local_addr().unwrap()), "http://127.0.0.1:9".to_owned()];
        let client = Client::new(&addresses, Some(&Login { token, is_from_environment: true })).unwrap();
        let race = client.race(&[0, 1]).await;
        assert_eq!((race.winner, race.failed), (Some(1), Vec::new()));
    }
}
