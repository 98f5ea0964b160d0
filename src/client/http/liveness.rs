//! Tells a frozen node from a slow answer. A frozen machine keeps its connections open.
//!
//! Requests that wait at the same time share one question. On a full line, many new connections would time out, and the uploads
//! would begin again with another node.

use std::collections::BTreeMap;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{CONNECT_TIMEOUT, Client, STALL_TIMEOUT, crowding, ssh_routes};

/// The signs of life of the nodes, by their base URLs.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    answered_at: Mutex<BTreeMap<String, Instant>>,
    questions: Mutex<BTreeMap<String, Question>>,
}

#[derive(Debug, Clone)]
struct Question {
    asked_at: Instant,
    is_alive: Shared<BoxFuture<'static, bool>>,
}

impl Liveness {
    pub(super) fn handle_response(&self, base: &str) {
        self.answered_at.lock().insert(base.to_owned(), Instant::now());
    }
}

impl Client {
    /// Returns when the node has been asked whether it is alive, and has answered no request since then.
    pub(super) async fn until_stalled(&self, base: &str) {
        loop {
            sleep(crowding::limit_for(base, STALL_TIMEOUT)).await;
            let Question { asked_at, is_alive } = self.recent_question(base);
            if !is_alive.await && self.liveness.answered_at.lock().get(base).is_none_or(|at| *at < asked_at) {
                return;
            }
        }
    }

    fn recent_question(&self, base: &str) -> Question {
        let mut questions = self.liveness.questions.lock();
        questions.retain(|_, question| question.asked_at.elapsed() < STALL_TIMEOUT / 2);
        let ask = || Question { asked_at: Instant::now(), is_alive: self.is_alive(base).shared() };
        questions.entry(base.to_owned()).or_insert_with(ask).clone()
    }

    pub(super) fn is_alive(&self, base: &str) -> BoxFuture<'static, bool> {
        let asking = self.pool_for(base).get(format!("{base}/livez"));
        let factor = if self.ssh_pool(base).is_some() { ssh_routes::PATIENCE_FACTOR } else { 1 };
        let asking = asking.timeout(crowding::limit_for(base, CONNECT_TIMEOUT) * factor).send();
        asking.map(|asked| asked.is_ok_and(|answer| answer.status().is_success())).boxed()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    #[ignore = ".ci/run"]
    async fn waiting_requests_share_one_question() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = Client::new(&[silent.local_addr().unwrap().to_string()], None).unwrap();
        join_all((0..32).map(|_| client.until_stalled(&client.bases[0]))).await;
        silent.set_nonblocking(true).unwrap();
        assert_eq!(silent.incoming().take_while(Result::is_ok).count(), 1);
    }
}
