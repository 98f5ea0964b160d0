//! Keeps the `Command` of version 0.3.0, and the methods of `Handle` whose signatures name released enums.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{broadcast, mpsc, watch};

use crate::handle::{self, Handle, ReplySender};
use flockwork_model::activity::NodeActivity;
use flockwork_model::blob::{Blob, BlobRef};
use flockwork_model::file::FileContent;
use flockwork_model::id::{NodeId, ObjectId};
use flockwork_model::invite::{Invite, Token};
use flockwork_model::released::Request;
use flockwork_model::request::{Event, JobDraft, RequestError, Response};
use flockwork_model::roster::Permission;
use flockwork_model::time::Timestamp;
use flockwork_model::wire::{LogChunk, LogRequest};
use flockwork_protocol::membership::MembershipReport;
use flockwork_protocol::snapshot::Snapshot;

/// A request to the node's loop.
#[doc(hidden)]
#[derive(Debug)]
pub enum Command {
    Submit(Vec<JobDraft>, ReplySender<Response>),
    StoreFile(FileContent, Option<Blob>, ReplySender<Response>),
    Ask(Request, Option<NodeId>, ReplySender<Response>),
    ReadLog(NodeId, LogRequest, ReplySender<LogChunk>),
    ReadActivity(NodeId, Option<ObjectId>, ReplySender<NodeActivity>),
    ReadBlob(BlobRef, Vec<NodeId>, ReplySender<Blob>),
    Drain(bool, ReplySender<()>),
    DrainNow(ReplySender<()>),
    SetOpen(bool, ReplySender<()>),
    Forget(NodeId, ReplySender<()>),
    Invite(Duration, ReplySender<(Invite, Timestamp)>),
    Revoke(Option<NodeId>, ReplySender<()>),
    CreateToken(Permission, Vec<String>, ReplySender<Token>),
    RevokeToken(String, bool, ReplySender<()>),
    SetSecret(String, Option<Vec<u8>>, ReplySender<()>),
    Snapshot(ReplySender<Arc<Snapshot>>),
    Members(ReplySender<Box<MembershipReport>>),
}

impl handle::Command {
    fn into_released(self) -> Option<Command> {
        Some(match self {
            Self::Ask(request, to, _, answer) => Command::Ask(request.into_released()?, to, answer),
            Self::Submit(first, _, answer) => Command::Submit(first, answer),
            Self::StoreFile(first, second, answer) => Command::StoreFile(first, second, answer),
            Self::ReadLog(first, second, answer) => Command::ReadLog(first, second, answer),
            Self::ReadActivity(first, second, answer) => Command::ReadActivity(first, second, answer),
            Self::ReadBlob(first, second, answer) => Command::ReadBlob(first, second, answer),
            Self::Drain(first, answer) => Command::Drain(first, answer),
            Self::DrainNow(answer) => Command::DrainNow(answer),
            Self::SetOpen(first, answer) => Command::SetOpen(first, answer),
            Self::Forget(first, answer) => Command::Forget(first, answer),
            Self::Invite(first, answer) => Command::Invite(first, answer),
            Self::Revoke(first, answer) => Command::Revoke(first, answer),
            Self::CreateToken(first, second, answer) => Command::CreateToken(first, second, answer),
            Self::RevokeToken(first, second, answer) => Command::RevokeToken(first, second, answer),
            Self::SetSecret(first, second, answer) => Command::SetSecret(first, second, answer),
            Self::Snapshot(answer) => Command::Snapshot(answer),
            Self::Members(answer) => Command::Members(answer),
            Self::NoteScalingRequest { .. } | Self::ReadMerges(..) => return None,
        })
    }
}

/// The receiver of a handle's commands.
#[derive(Debug, Clone)]
pub(crate) enum CommandSender {
    Loop(mpsc::Sender<handle::Command>),
    /// A program that answers in the place of a node. See [`Handle::new`].
    Program(mpsc::Sender<Command>),
}

impl CommandSender {
    pub(crate) fn try_send(&self, command: handle::Command) -> Result<(), TrySendError<()>> {
        match self {
            Self::Loop(sender) => sender.try_reserve()?.send(command),
            Self::Program(sender) => {
                sender.try_reserve()?.send(command.into_released().ok_or(TrySendError::Closed(()))?);
            }
        }
        Ok(())
    }

    pub(crate) fn is_closed(&self) -> bool {
        match self {
            Self::Loop(sender) => sender.is_closed(),
            Self::Program(sender) => sender.is_closed(),
        }
    }
}

impl Handle {
    /// Creates a handle whose commands the caller answers.
    #[doc(hidden)]
    pub fn new(
        commands: mpsc::Sender<Command>,
        snapshots: watch::Receiver<Arc<Snapshot>>,
        events: broadcast::Sender<(NodeId, Event)>,
    ) -> Self {
        Self::with_channels(CommandSender::Program(commands), snapshots, events)
    }

    /// Sends a request to the nodes that can answer it. The other methods do this for single requests.
    ///
    /// # Errors
    /// A node refused the request, or no node that can answer was reached in time.
    pub async fn ask(&self, request: Request) -> Result<Response, RequestError> {
        self.request(request.into()).await
    }

    /// Sends a request to one node.
    ///
    /// # Errors
    /// The node refused the request, is not live, or did not answer in time.
    pub async fn ask_node(&self, node: NodeId, request: Request) -> Result<Response, RequestError> {
        self.request_from(node, request.into()).await
    }
}
