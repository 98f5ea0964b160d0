//! Carries the pod API over a restart of the node, with its port, its tokens and the numbers of reports.
//!
//! Jobs do not repeat their requests. So each accepted request is answered before the restart, and all others wait in the
//! queue of the listener until the node reaches its cluster again.

use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedRwLockWriteGuard;
use tokio::time::Instant;

use super::{PodApi, PodSession, Shared, accept, saves};
use flockwork_io::handover::{Descriptor, Descriptors};
use flockwork_model::report::Progress;

/// The listener, and the secret that signs the tokens.
pub(crate) struct Endpoint {
    pub(super) listener: TcpListener,
    pub(super) secret: [u8; 32],
}

impl Endpoint {
    /// Takes a free port of the loopback interface.
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self { listener: TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?, secret: rand::random() })
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CarriedEndpoint {
    listener: Descriptor,
    secret: [u8; 32],
}

impl CarriedEndpoint {
    pub(crate) fn open(&self, files: &Descriptors) -> io::Result<Endpoint> {
        Ok(Endpoint { listener: files.get(self.listener)?, secret: self.secret })
    }
}

/// The server accepts no connection while this value exists.
#[derive(Debug)]
pub(crate) struct Pause {
    shared: Arc<Shared>,
    _alone: Option<OwnedRwLockWriteGuard<()>>,
}

impl Drop for Pause {
    fn drop(&mut self) {
        self.shared.renew_heartbeats();
    }
}

impl Shared {
    pub(super) fn is_paused(&self) -> bool {
        self.has_begun.get().is_none() || self.connections.try_read().is_err()
    }

    fn renew_heartbeats(&self) {
        self.sessions.lock().values().for_each(|session| session.activity.lock().last_report_at = Instant::now());
    }
}

impl PodApi {
    /// Only the first call has an effect.
    pub(crate) fn begin_to_accept(&self) {
        let shared = &self.shared;
        shared.has_begun.get_or_init(|| {
            shared.renew_heartbeats();
            shared.tracker.spawn_on(accept(Arc::clone(shared)), &shared.runtime);
        });
    }

    /// Accepts no further connection, and waits for the end of the open ones.
    pub(crate) async fn pause(&self) -> Pause {
        let mut pause = Pause { shared: Arc::clone(&self.shared), _alone: None };
        let locking = Arc::clone(&self.shared.connections).write_owned();
        pause._alone = Some(tokio::join!(biased; locking, async { self.shared.pausing.notify_one() }).0);
        pause
    }

    pub(crate) fn hand_over(&self, files: &mut Descriptors) -> io::Result<CarriedEndpoint> {
        Ok(CarriedEndpoint { listener: files.add(&self.shared.listener)?, secret: self.shared.secret })
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CarriedSession {
    serial: u64,
    progress: Option<Progress>,
    result: Option<Bytes>,
    has_sent_checkpoint: bool,
    saves: saves::State,
    time_limit: Option<Duration>,
}

impl PodSession {
    /// Whether a checkpoint or a result is being received or stored.
    pub(crate) fn is_uploading(&self) -> bool {
        self.activity.lock().waiting > 0
    }

    /// `timeout` is that of the spec.
    pub(crate) fn hand_over(&self, timeout: Option<Duration>) -> CarriedSession {
        let activity = self.activity.lock();
        CarriedSession {
            serial: activity.serial,
            progress: activity.progress.clone(),
            result: activity.result.clone(),
            has_sent_checkpoint: activity.has_sent_checkpoint,
            saves: self.saves.state.lock().clone(),
            time_limit: self.time_limit.or(timeout),
        }
    }

    pub(crate) fn adopt(&self, carried: CarriedSession) {
        let CarriedSession { serial, progress, result, has_sent_checkpoint, saves, time_limit } = carried;
        *self.saves.state.lock() = saves;
        self.time_limit.set(time_limit);
        let mut activity = self.activity.lock();
        (activity.serial, activity.progress, activity.result) = (serial, progress, result);
        (activity.has_started, activity.has_sent_checkpoint) = (true, has_sent_checkpoint);
        self.send_progress(&mut activity);
    }
}
