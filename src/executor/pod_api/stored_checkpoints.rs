//! Saves checkpoints that are directories, or too large for a job's record, as stored files of the cluster.
//!
//! - A body streams through the node, which holds only a few pieces in memory.
//! - The checkpoint is reported after all its pieces are stored. So a failed upload leaves the earlier checkpoint in place.
//! - A checkpoint without space is abandoned, so that its pieces do not block the next one.
//! - These uploads can take long, so their memory is separate from that of other reports.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::{BodyDataStream, Bytes};
use axum::http::StatusCode;
use futures_util::{StreamExt, stream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;
use tokio_util::io::StreamReader;

use super::{ErrorResponse, PodSession, ReportError, UploadedBody};
use crate::FileStore;
use crate::files::saving::NotStored;
use flockwork_io::clock;
use flockwork_io::per_client::Semaphores;
use flockwork_model::blob::MAX_CHECKPOINT_BYTES;
use flockwork_model::file::{FileRef, MAX_FILE_BYTES, PIECE_BYTES, check_path};
use flockwork_model::pod::{PodEvent, PodReport};
use flockwork_model::report::StoredCheckpoint;
use flockwork_model::request::{ErrorCode, Receipt, RequestError};
use flockwork_model::stored::{DirectoryBody, Purpose, Save, SaveKind};

/// The memory of one upload in KiB: the pieces that are being stored, and the one that is being read.
const MAX_UPLOAD_KIB: u64 = 5 * (PIECE_BYTES as u64 >> 10);

/// A smaller upload counts with this size.
const MIN_UPLOAD_KIB: u64 = 256;

/// The memory of all uploads in KiB. The jobs of one person with a token can use half of it.
const MAX_TOTAL_KIB: usize = 4 * MAX_UPLOAD_KIB as usize;

/// The longest pause within a body.
const PART_TIMEOUT: Duration = Duration::from_secs(60);

/// The store for large checkpoints, and the memory of their uploads.
#[derive(Debug)]
pub(super) struct Uploads {
    /// Without a store, checkpoints must fit into the record.
    pub(super) files: OnceLock<Arc<dyn FileStore>>,
    memory: Arc<Semaphore>,
    shares: Semaphores<String>,
}

impl Uploads {
    pub(super) fn new() -> Self {
        Self { files: OnceLock::new(), memory: Arc::new(Semaphore::new(MAX_TOTAL_KIB)), shares: Semaphores::default() }
    }

    fn store(&self, purpose: Purpose) -> Result<Arc<dyn FileStore>, ErrorResponse> {
        let too_large = ReportError::TooLarge { what: "checkpoint", limit_bytes: MAX_CHECKPOINT_BYTES };
        let store = self.files.get().ok_or(too_large)?;
        Ok(store.for_purpose(purpose, Arc::default()))
    }

    async fn reserve(&self, person: Option<&str>, bytes: Option<u64>) -> Vec<OwnedSemaphorePermit> {
        let kib = bytes.map_or(MAX_UPLOAD_KIB, |bytes| bytes.div_ceil(1 << 10).clamp(MIN_UPLOAD_KIB, MAX_UPLOAD_KIB));
        let share = person.map(|name| self.shares.get(name.to_owned(), MAX_TOTAL_KIB / 2));
        let mut reserved = Vec::new();
        for memory in share.into_iter().chain([Arc::clone(&self.memory)]) {
            reserved.extend(memory.acquire_many_owned(kib as u32).await);
        }
        reserved
    }
}

/// A body that is stored while it arrives.
pub(super) struct StreamedBody {
    /// The bytes that were read already.
    pub(super) head: Option<UploadedBody>,
    pub(super) rest: BodyDataStream,
    /// The whole length, if it is known.
    pub(super) bytes: Option<u64>,
    /// Whether the file goes with its checkpoint. Otherwise any later checkpoint may name it, until it expires.
    pub(super) is_replaceable: bool,
}

impl PodSession {
    /// Has the user warned if a piece that went through `store` has too few copies.
    pub(crate) fn check_copies(&self, store: &dyn FileStore) {
        if store.lacks_copies() {
            self.send_event(PodEvent::FewCopies { key: self.key });
        }
    }

    /// Stores a file of a directory. After a failure other than a lack of space, the client may send only this file again.
    pub(super) async fn store_file(&self, body: StreamedBody) -> Result<FileRef, ErrorResponse> {
        if !body.is_replaceable {
            return self.store_stream(body, Purpose::Save(Save::last(self.key.claim, SaveKind::Checkpoint))).await;
        }
        let save = self.saves.open(self.key);
        let stored = self.store_stream(body, save.purpose()).await;
        if stored.as_ref().is_err_and(|error| error.status == StatusCode::INSUFFICIENT_STORAGE) {
            save.abandon_unless(|| self.upload_slot.available_permits() == 0);
        }
        stored
    }

    async fn store_stream(&self, body: StreamedBody, purpose: Purpose) -> Result<FileRef, ErrorResponse> {
        let StreamedBody { head, mut rest, bytes, .. } = body;
        if bytes.is_some_and(|bytes| bytes > MAX_FILE_BYTES) {
            return Err(ReportError::TooLarge { what: "checkpoint", limit_bytes: MAX_FILE_BYTES }.into());
        }
        let (parts_to, mut parts) = mpsc::channel::<io::Result<Bytes>>(1);
        // After a refusal the rest is read too, because a client that is still sending may not read the error.
        let receiving = async move {
            let mut seen = 0;
            loop {
                let part = match timeout(PART_TIMEOUT, rest.next()).await {
                    Ok(None) => return,
                    Ok(Some(_)) if seen > MAX_FILE_BYTES => Err(io::ErrorKind::FileTooLarge.into()),
                    Ok(Some(part)) => part.map_err(io::Error::other),
                    Err(_) => Err(io::ErrorKind::TimedOut.into()),
                };
                let length = part.as_ref().ok().map(Bytes::len);
                let _ = parts_to.send(part).await;
                let Some(length) = length else { return };
                seen += length as u64;
            }
        };
        let storing = async move {
            let uploads = &self.shared.uploads;
            let store = uploads.store(purpose)?;
            let _memory = uploads.reserve(self.person.as_deref(), bytes).await;
            let head = stream::iter(head.map(|head| Ok(head.bytes)));
            let content = head.chain(stream::poll_fn(move |context| parts.poll_recv(context)));
            let stored = store.store(Box::new(StreamReader::new(content))).await?;
            self.check_copies(&*store);
            Ok(stored)
        };
        let both = self.revoked.run_until_cancelled(async { tokio::join!(storing, receiving).0 });
        both.await.ok_or(ReportError::Stale)?
    }

    /// Saves a large file as the checkpoint.
    pub(super) async fn save_file(&self, body: StreamedBody) -> Result<Receipt, ErrorResponse> {
        let save = self.saves.open(self.key);
        let content = self.store_stream(body, save.purpose()).await.inspect_err(|_| save.abandon_unless(|| false))?;
        self.save_stored(StoredCheckpoint { content, is_directory: false }, None).await
    }

    /// Saves a directory of stored files as the checkpoint.
    pub(super) async fn save_directory(&self, body: Bytes) -> Result<Receipt, ErrorResponse> {
        let save = self.saves.open(self.key);
        let store = self.shared.uploads.store(save.purpose())?;
        let read = tokio::task::spawn_blocking(move || serde_json::from_slice(&body));
        let body: DirectoryBody = read.await.map_err(|_| ReportError::Unavailable)?.map_err(|error| {
            let example = r#"{"files": {"PATH": {"id": "…", "size": 5}}}"#;
            ErrorResponse::invalid("body", format!("the body must be like {example}: {error}"))
        })?;
        let checked = body.files.keys().try_for_each(|path| check_path("files", path));
        checked.map_err(|invalid| ErrorResponse::invalid("files", invalid.message))?;
        let content = store.store_body(body).await.inspect_err(|error| {
            if error.code == ErrorCode::Full {
                save.abandon_unless(|| false);
            }
        })?;
        self.check_copies(&*store);
        self.save_stored(StoredCheckpoint { content, is_directory: true }, None).await
    }

    /// Saves the checkpoint that `store` writes, with the directory that belongs to it. The error is for people.
    pub(crate) async fn save_for_pod<F>(&self, store: impl FnOnce(Arc<dyn FileStore>) -> F) -> Result<(), NotStored>
    where
        F: Future<Output = Result<(StoredCheckpoint, Option<(FileRef, Save)>), NotStored>>,
    {
        let saving = async {
            let save = self.saves.open(self.key);
            let files = self.shared.uploads.store(save.purpose()).map_err(|error| NotStored::lasting(error.message))?;
            let (stored, directory) = store(Arc::clone(&files)).await.inspect_err(|_| save.abandon_unless(|| false))?;
            self.check_copies(&*files);
            self.save_stored(stored, directory).await.map(drop).map_err(|error| NotStored::lasting(error.message))
        };
        self.revoked.run_until_cancelled(saving).await.unwrap_or_else(|| Err(NotStored::lasting(ReportError::Stale)))
    }

    async fn save_stored(
        &self,
        stored: StoredCheckpoint,
        directory: Option<(FileRef, Save)>,
    ) -> Result<Receipt, ErrorResponse> {
        // A directory may name files of the checkpoint before it.
        let purpose = self.saves.open(self.key).purpose();
        let mut has_copies = self.shared.uploads.store(purpose)?.hold(stored.content, purpose).await?;
        if let Some((directory, save)) = directory {
            let purpose = Purpose::Save(save);
            has_copies &= self.shared.uploads.store(purpose)?.hold(directory, purpose).await?;
            self.saves.note_recorded_files(save);
        }
        let directory = directory.map(|(directory, _)| directory);
        let report = |answer, serial| PodReport::StoredCheckpoint {
            answer,
            serial,
            at: clock::wall(),
            stored,
            directory,
            tails: self.tails(),
        };
        Ok(self.upload(None, has_copies, report).await?)
    }
}

impl From<RequestError> for ErrorResponse {
    fn from(error: RequestError) -> Self {
        let answers = [
            (ErrorCode::Conflict, StatusCode::CONFLICT, "conflict"),
            (ErrorCode::Full, StatusCode::INSUFFICIENT_STORAGE, "full"),
            (ErrorCode::Invalid, StatusCode::UNPROCESSABLE_ENTITY, "invalid"),
            (ErrorCode::Malformed, StatusCode::BAD_REQUEST, "malformed"),
            (ErrorCode::NotFound, StatusCode::UNPROCESSABLE_ENTITY, "invalid"),
            (ErrorCode::SlowDown, StatusCode::TOO_MANY_REQUESTS, "slow_down"),
            (ErrorCode::TooLarge, StatusCode::PAYLOAD_TOO_LARGE, "too_large"),
        ];
        let found = answers.into_iter().find(|(code, ..)| *code == error.code).map(|(_, status, code)| (status, code));
        let (status, code) = found.unwrap_or((StatusCode::SERVICE_UNAVAILABLE, "unavailable"));
        Self::new(status, code, format!("the checkpoint cannot be stored: {}", error.message))
    }
}
