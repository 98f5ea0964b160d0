//! Gives the executor the logs, pods and files of the ranks on other nodes.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::files::ClusterFiles;
use super::handle::Handle;
use flockwork_executor::OtherRanks;
use flockwork_io::http_connection::Stream;
use flockwork_model::file::{FileRef, Tree};
use flockwork_model::id::NodeId;
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::tunnel::TunnelRequest;
use flockwork_model::wire::{LogChunk, LogRequest};

impl OtherRanks for Handle {
    fn read_log(&self, node: NodeId, request: LogRequest) -> BoxFuture<'_, Result<LogChunk, RequestError>> {
        self.read_log_of_executor(node, request).boxed()
    }

    fn open_tunnel(
        &self,
        node: NodeId,
        request: TunnelRequest,
    ) -> BoxFuture<'_, Result<Box<dyn Stream>, RequestError>> {
        async move { self.tunnels()?.open(node, &request).await }.boxed()
    }

    fn read_tree(&self, directory: FileRef) -> BoxFuture<'_, Result<Arc<Tree>, RequestError>> {
        let no_directory = || RequestError::new(ErrorCode::Conflict, "they are no directory");
        async move { ClusterFiles::new(self.clone()).tree(directory).await?.ok_or_else(no_directory) }.boxed()
    }
}
