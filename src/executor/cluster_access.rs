//! Defines what the executor needs from other nodes, beside stored files.

use std::fmt::Debug;
use std::sync::Arc;

use futures_util::future::BoxFuture;

use flockwork_io::http_connection::Stream;
use flockwork_model::file::FileRef;
use flockwork_model::id::{AttemptKey, NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::request::RequestError;
use flockwork_model::stored::Contents;
use flockwork_model::tunnel::{FilesFor, StoredFiles, TunnelRequest};
use flockwork_model::wire::{LogChunk, LogRequest};

/// Reaches the other ranks of a round, and the records of jobs. The node provides it, because this needs other nodes.
pub trait ClusterAccess: Debug + Send + Sync {
    /// Reads a part of the log that `node` has.
    fn read_log(&self, node: NodeId, request: LogRequest) -> BoxFuture<'_, Result<LogChunk, RequestError>>;

    /// Opens a tunnel into the pod on `node`.
    fn open_tunnel(&self, node: NodeId, request: TunnelRequest)
    -> BoxFuture<'_, Result<Box<dyn Stream>, RequestError>>;

    /// Reads the list of a stored directory.
    fn read_tree(&self, directory: FileRef) -> BoxFuture<'_, Result<Arc<Contents>, RequestError>>;

    /// Has `node` store the files of its running pod.
    fn store_live_files(
        &self,
        node: NodeId,
        key: AttemptKey,
        purpose: FilesFor,
    ) -> BoxFuture<'_, Result<StoredFiles, RequestError>>;

    fn read_job(&self, job: ObjectId) -> BoxFuture<'_, Result<Arc<Job>, RequestError>>;
}
