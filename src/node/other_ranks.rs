//! Gives the executor the logs, pods and files of the ranks on other nodes.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::files::ClusterFiles;
use super::handle::Handle;
use crate::io::executor::OtherRanks;
use crate::io::http_connection::Stream;
use crate::model::file::{FileRef, Tree};
use crate::model::id::NodeId;
use crate::model::request::{ErrorCode, RequestError};
use crate::model::tunnel::TunnelRequest;
use crate::model::wire::{LogChunk, LogRequest};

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
