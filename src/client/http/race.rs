//! Finds a node that can be reached, by connecting to several at once.
//!
//! - Only connections race. They carry neither the request nor the token.
//! - The first address has a head start. While its node is there, no other node is called.
//! - A race costs a round trip. So a request that may be repeated goes to the first address at once, and the race begins only
//!   if the answer is late. The request is given up if another address wins.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::{Fuse, FusedFuture};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::{AddressError, Breakdown, CONNECT_TIMEOUT, Client, Request, RetrySafety, crowding};

/// How long the first address is tried alone.
pub(super) const HEAD_START: Duration = Duration::from_millis(200);

/// The result of a race. The numbers are indexes of the client's addresses.
#[derive(Debug, Default)]
struct Race {
    winner: Option<usize>,
    /// The addresses that have failed before the end of the race, with the reasons.
    failed: Vec<(usize, Breakdown)>,
}

impl Client {
    /// Takes the next address out of `untried`, and returns it with the outcome of its attempt. That address is `proven`, or else
    /// the winner of a race. Moves those that have failed in the race to `errors`.
    pub(super) async fn try_next<'a, T>(
        &'a self,
        request: &Request,
        proven: Option<usize>,
        untried: &mut Vec<usize>,
        errors: &mut Vec<(&'a str, AddressError)>,
        attempt: &impl AsyncFn(&str) -> Result<T, AddressError>,
    ) -> Option<(usize, Result<T, AddressError>)> {
        if let Some(tried) = Box::pin(self.try_next_host(proven, untried, errors, attempt)).await {
            return Some(tried);
        }
        let candidates = if proven.is_some() { proven.as_slice() } else { untried.as_slice() };
        let first = *candidates.first()?;
        let start = |at: usize| Box::pin(attempt(&self.bases[at])).fuse();
        // A file can be a pipe, which gives its bytes only once.
        let sends_early = candidates.len() > 1 && request.repeat == RetrySafety::Freely && request.file.is_none();
        let mut sending = Fuse::terminated();
        let mut outcome = None;
        if sends_early {
            sending = start(first);
            // The answer needs the time of a connection, and that of the node's work.
            outcome = timeout(2 * self.head_start(first), &mut sending).await.ok();
        }
        let mut race = Race { winner: Some(first), failed: Vec::new() };
        if outcome.is_none() {
            let mut racing = self.race(candidates).boxed_local();
            tokio::select! {
                biased;
                ended = &mut sending, if sends_early => match ended {
                    // The race goes on, so that the timeouts of silent addresses do not add up.
                    Err(AddressError::Unsent(_)) => race = racing.await,
                    ended => outcome = Some(ended),
                },
                ended = &mut racing => race = ended,
            }
        }
        if race.winner.is_none() && !sending.is_terminated() {
            // The node may have the request, although it accepts no further connection.
            race.failed.retain(|(at, _)| *at != first);
            race.winner = Some(first);
        }
        untried.retain(|at| Some(*at) != race.winner && race.failed.iter().all(|(failed, _)| failed != at));
        errors.extend(race.failed.into_iter().map(|(at, why)| (self.bases[at].as_str(), AddressError::Unsent(why))));
        let winner = race.winner?;
        if let Some(outcome) = outcome {
            return Some((winner, outcome));
        }
        if winner != first || sending.is_terminated() {
            sending = start(winner);
        }
        Some((winner, sending.await))
    }

    fn head_start(&self, at: usize) -> Duration {
        if crowding::is_slow(&self.bases[at]) { crowding::SLOW_ANSWER * 2 } else { HEAD_START }
    }

    /// Returns the first of `candidates` that accepts a connection. A single candidate wins without one.
    async fn race(&self, candidates: &[usize]) -> Race {
        let (first, others) = match candidates {
            [] | [_] => return Race { winner: candidates.first().copied(), failed: Vec::new() },
            [first, others @ ..] => (*first, others),
        };
        let connect = async |at: usize| (at, self.connect(&self.bases[at]).await);
        let mut running = FuturesUnordered::new();
        running.push(connect(first));
        let mut race = Race::default();
        let mut ended = timeout(self.head_start(first), running.next()).await.ok().flatten();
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
    async fn connect(&self, base: &str) -> Result<(), Breakdown> {
        let Some(address) = base.strip_prefix("http://") else {
            // The handshake proves that a node of the cluster answers. The request then uses the same connection.
            let (begun, limit) = (Instant::now(), crowding::limit_for(base, CONNECT_TIMEOUT * 2));
            return match self.pool_for(base).get(format!("{base}/livez")).timeout(limit).send().await {
                Ok(answer) => {
                    if begun.elapsed() > crowding::SLOW_ANSWER {
                        crowding::handle_slow_answer();
                    }
                    let _ = answer.bytes().await;
                    Ok(())
                }
                Err(error)
                    if error.is_connect()
                        && !matches!(Breakdown::of(&error), Breakdown::NoFreePort | Breakdown::NoHttps) =>
                {
                    Err(Breakdown::of(&error))
                }
                // The request has more patience and a reserved port, and explains a refusal.
                Err(_) => Ok(()),
            };
        };
        // This machine accepts or refuses at once.
        if address.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback()) {
            return Ok(());
        }
        match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Err(error)) if error.kind() != std::io::ErrorKind::AddrNotAvailable => Err(Breakdown::of_root(&error)),
            Ok(_) => Ok(()),
            Err(_) => Err(Breakdown::TimedOut),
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

    fn client_beginning_with(silent: &TcpListener) -> Client {
        let token = Token { cluster: KeyId(1), secret: Secret([0; 16]), addresses: Vec::new() };
        let addresses = [format!("https://{}", silent.local_addr().unwrap()), "http://127.0.0.1:9".to_owned()];
        Client::new(&addresses, Some(&Login { token, is_from_environment: true })).unwrap()
    }

    #[tokio::test]
    async fn only_a_repeatable_request_is_sent_before_the_race() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = client_beginning_with(&silent);
        for (repeat, expected) in [(RetrySafety::Freely, 2), (RetrySafety::OnlyIfUnsent, 1)] {
            let attempts = std::cell::Cell::new(0);
            let attempt = async |base: &str| -> Result<(), AddressError> {
                attempts.set(attempts.get() + 1);
                if base.starts_with("https") { std::future::pending().await } else { Ok(()) }
            };
            let request = Request::post("/v1/jobs", repeat);
            let tried = client.try_next(&request, None, &mut vec![0, 1], &mut Vec::new(), &attempt).await;
            assert!(matches!(tried, Some((1, Ok(())))));
            assert_eq!(attempts.get(), expected);
        }
    }

    #[tokio::test]
    async fn next_address_wins_before_a_silent_one_has_failed() {
        // The kernel accepts the connection, and the handshake gets no answer.
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = client_beginning_with(&silent);
        let race = client.race(&[0, 1]).await;
        assert_eq!((race.winner, race.failed), (Some(1), Vec::new()));
    }
}
