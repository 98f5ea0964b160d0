//! `CallServer` answers the calls to this node, whichever way they have come.

use std::io;
use std::sync::{Arc, Weak};

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::restarts::Order;
use crate::transfers::Transfers;
use crate::usage::UsageStore;
use flockwork_executor::Executor;
use flockwork_io::blob_parts::PartReader;
use flockwork_io::calls::CallConnection;
use flockwork_io::http_connection::Stream;
use flockwork_io::log::debug;
use flockwork_io::transport::TunnelServer;
use flockwork_io::tunnel::Tunnel;
use flockwork_model::call::{Answer, Call, ListLongLogs, ReadLogCopy};
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::restart::{RestartOrder, RestartState};
use flockwork_model::wire::{LogChunk, LogRequest};

/// The maximum number of logs that are read at the same time.
const MAX_LOG_READERS: usize = 256;
/// The maximum number of open calls for logs. Most of them wait for new output, and take little memory.
const MAX_LOG_CALLS: usize = 65_536;
const MAX_LOG_CHUNK_BYTES: u32 = 4 << 20;
/// The search for long logs ends after so many, because each costs a read of its record.
const MAX_LISTED_LOGS: usize = 100;
/// The maximum number of open calls for the activity of this node.
const MAX_ACTIVITY_CALLS: usize = 64;
/// The maximum number of threads that look for a directory. A network file system can block each of them for ever.
const MAX_DIRECTORY_CHECKS: usize = 32;

/// Clones share their limits.
#[derive(Debug, Clone)]
pub(crate) struct CallServer {
    executor: Executor,
    parts: PartReader,
    /// The transport owns a server, and the transfers own the transport.
    transfers: Weak<Transfers>,
    restart_orders: Option<mpsc::Sender<Order>>,
    places: Arc<Places>,
    usage: Arc<UsageStore>,
}

#[derive(Debug)]
struct Places {
    log_calls: Semaphore,
    log_readers: Semaphore,
    activity_calls: Semaphore,
    directory_checks: Arc<Semaphore>,
}

impl CallServer {
    pub(crate) fn new(
        executor: Executor,
        transfers: &Arc<Transfers>,
        restart_orders: Option<mpsc::Sender<Order>>,
        usage: Arc<UsageStore>,
    ) -> Self {
        let places = Arc::new(Places {
            log_calls: Semaphore::new(MAX_LOG_CALLS),
            log_readers: Semaphore::new(MAX_LOG_READERS),
            activity_calls: Semaphore::new(MAX_ACTIVITY_CALLS),
            directory_checks: Arc::new(Semaphore::new(MAX_DIRECTORY_CHECKS)),
        });
        let parts = PartReader::new(transfers.reader.clone());
        Self { executor, parts, transfers: Arc::downgrade(transfers), restart_orders, places, usage }
    }

    pub(crate) fn executor(&self) -> &Executor {
        &self.executor
    }

    pub(crate) fn usage(&self) -> &Arc<UsageStore> {
        &self.usage
    }

    /// Answers a call that no bytes follow.
    pub(crate) fn answer(&self, call: Call) -> BoxFuture<'_, Result<Answer, RequestError>> {
        Box::pin(async move {
            Ok(match call {
                Call::ReadLog(request) => Answer::ReadLog(self.read_log(request).await),
                Call::ReadLogCopy(ReadLogCopy { request }) => {
                    let _reader = self.places.log_readers.acquire().await;
                    Answer::ReadLogCopy(self.executor.read_log_copy(request).await)
                }
                Call::ListLongLogs(ListLongLogs { node }) => {
                    let jobs = self.executor.long_logs(node).map(|log| log.attempt.job);
                    Answer::ListLongLogs(jobs.take(MAX_LISTED_LOGS).collect().await)
                }
                Call::StoreLogPart(part) => {
                    let refusal = |error: io::Error| RequestError::new(ErrorCode::Unavailable, error.to_string());
                    self.executor.store_log_part(part).await.map_err(refusal)?;
                    Answer::StoreLogPart(())
                }
                Call::ReadActivity(wanted) => {
                    let busy = |_| RequestError::new(ErrorCode::SlowDown, "too many clients ask what its jobs use");
                    let _place = self.places.activity_calls.try_acquire().map_err(busy)?;
                    Answer::ReadActivity(self.executor.activity(wanted.job).await)
                }
                Call::ReadBlobPart(wanted) => Answer::ReadBlobPart(self.parts.read(wanted).await),
                Call::ReadLinkLoad(_) => {
                    Answer::ReadLinkLoad(self.transfers.upgrade().map(|transfers| transfers.load()).unwrap_or_default())
                }
                Call::StoreLiveFiles(files) => {
                    Answer::StoreLiveFiles(self.executor.store_live_files(files.attempt, files.purpose).await?)
                }
                Call::ListUnstored(page) => {
                    Answer::ListUnstored(self.executor.list_unstored(page).await.map_err(unreadable)?)
                }
                Call::ReadUnstored(part) => {
                    Answer::ReadUnstored(self.executor.read_unstored(part).await.map_err(unreadable)?)
                }
                Call::EndWorkers(workers) => {
                    self.executor.end_workers(workers.spec).await;
                    Answer::EndWorkers(())
                }
                Call::ExchangeUsage(theirs) => Answer::ExchangeUsage(self.usage.answer(&theirs)?),
                Call::LacksDirectory(wanted) => Answer::LacksDirectory(self.lacks_directory(wanted).await),
                Call::Restart(order) => Answer::Restart(self.pass_order(order).await?),
                Call::ReadMerges(_) => return Err(RequestError::new(ErrorCode::Internal, "this call needs a link")),
                Call::ReadBlob(_) | Call::StorePiece(_) | Call::OpenTunnel(_) => {
                    return Err(RequestError::new(ErrorCode::Internal, "this call needs a connection of its own"));
                }
            })
        })
    }

    /// Answers the calls on a connection, until it is closed, is idle, or becomes a tunnel.
    #[expect(clippy::wildcard_enum_match_arm, reason = "`answer` lists all calls")]
    async fn answer_all(&self, mut connection: CallConnection) -> io::Result<()> {
        let transfers = || self.transfers.upgrade().ok_or_else(|| io::Error::other("this node has stopped"));
        loop {
            let call = match connection.receive_call().await {
                Ok(call) => call,
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    return connection.send_answer(Err(unsupported("the called node"))).await;
                }
                Err(_) => return Ok(()),
            };
            match call {
                Call::ReadBlob(wanted) => transfers()?.send_blob(&mut connection, wanted).await?,
                Call::StorePiece(offered) => transfers()?.receive_piece(&mut connection, offered).await?,
                Call::OpenTunnel(request) => match self.executor.open_tunnel(request).await {
                    Ok(opened) => {
                        connection.send_answer(Ok(Answer::OpenTunnel(()))).await?;
                        opened.serve(Tunnel::over(connection.into_stream())).await;
                        return Ok(());
                    }
                    Err(refusal) => connection.send_answer(Err(refusal)).await?,
                },
                call => connection.answer_with(call.route(), self.answer(call)).await?,
            }
        }
    }

    async fn read_log(&self, request: LogRequest) -> Result<LogChunk, String> {
        let Ok(_place) = self.places.log_calls.try_acquire() else {
            return Err("this node already reads the maximum number of logs; try again later".to_owned());
        };
        if request.wait_ms > 0 {
            // Only waits for new output. The followers of one silent job would otherwise be all readers.
            let first = self.executor.read_log(LogRequest { limit: request.limit.min(1), ..request }).await?;
            if first.end {
                return Ok(first);
            }
        }
        let _reader = self.places.log_readers.acquire().await;
        self.executor
            .read_log(LogRequest { wait_ms: 0, limit: request.limit.min(MAX_LOG_CHUNK_BYTES), ..request })
            .await
    }

    pub(super) async fn lacks_directory(&self, question: flockwork_model::call::LacksDirectory) -> bool {
        let Ok(place) = Arc::clone(&self.places.directory_checks).try_acquire_owned() else { return false };
        let checking = tokio::task::spawn_blocking(move || {
            let _place = place;
            flockwork_executor::lacks_directory(&question)
        });
        checking.await.unwrap_or(false)
    }

    async fn pass_order(&self, order: RestartOrder) -> Result<RestartState, RequestError> {
        let Some(orders) = &self.restart_orders else {
            let refusal = RequestError::new(ErrorCode::Conflict, "it is a part of another program");
            return Err(refusal.with_hint("restart that program"));
        };
        let (answer, answered) = oneshot::channel();
        // A program that has ended drops the way for the answer.
        let _ = orders.send((order, answer)).await;
        answered.await.map_err(|_| RequestError::new(ErrorCode::Unavailable, "the node is stopping"))?
    }
}

impl TunnelServer for CallServer {
    fn serve(&self, stream: Box<dyn Stream>) -> BoxFuture<'static, ()> {
        let server = self.clone();
        Box::pin(async move {
            if let Err(error) = server.answer_all(CallConnection::new(stream)).await {
                debug!(%error, "a call was not answered");
            }
        })
    }
}

fn unreadable(error: io::Error) -> RequestError {
    RequestError::new(ErrorCode::Conflict, format!("the node of the job cannot read its files: {error}"))
}

/// Returns the refusal of a call or a request that only a newer version knows. `subject` names this node.
pub(crate) fn unsupported(subject: &str) -> RequestError {
    let message = format!("{subject} runs {}, which does not support this request", env!("CARGO_PKG_VERSION"));
    RequestError::new(ErrorCode::Unavailable, message).with_hint("upgrade this node first")
}
