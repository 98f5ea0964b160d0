//! Gives the executor the logs, pods and files of the ranks on other nodes, and the records of jobs.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::files::ClusterFiles;
use super::handle::Handle;
use flockwork_executor::ClusterAccess;
use flockwork_io::http_connection::Stream;
use flockwork_model::file::FileRef;
use flockwork_model::id::{AttemptKey, NodeId, ObjectId};
use flockwork_model::job::Job;
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::stored::Contents;
use flockwork_model::tunnel::{FilesFor, StoredFiles, TunnelRequest};
use flockwork_model::wire::{LogChunk, LogRequest};

impl ClusterAccess for Handle {
    fn read_log(&self, node: NodeId, request: LogRequest) -> BoxFuture<'_, Result<LogChunk, RequestError>> {
        self.read_log_of_executor(node, request).boxed()
    }

    fn open_tunnel(
        &self,
        node: NodeId,
        request: TunnelRequest,
    ) -> BoxFuture<'_, Result<Box<dyn Stream>, RequestError>> {
        async move { self.calls()?.open_tunnel(node, request).await }.boxed()
    }

    fn store_live_files(
        &self,
        node: NodeId,
        key: AttemptKey,
        purpose: FilesFor,
    ) -> BoxFuture<'_, Result<StoredFiles, RequestError>> {
        async move { self.calls()?.store_live_files(node, key, purpose).await }.boxed()
    }

    fn read_job(&self, job: ObjectId) -> BoxFuture<'_, Result<Arc<Job>, RequestError>> {
        async move { Ok(self.job(job.into()).await?.record) }.boxed()
    }

    fn read_tree(&self, directory: FileRef) -> BoxFuture<'_, Result<Arc<Contents>, RequestError>> {
        let no_directory = || RequestError::new(ErrorCode::Conflict, "they are no directory");
        async move { ClusterFiles::new(self.clone()).contents(directory).await?.ok_or_else(no_directory) }.boxed()
    }
}
