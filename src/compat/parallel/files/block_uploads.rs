//! Stores the blocks of `--pipe` while earlier tasks run, so that a free slot need not wait for an upload.
//!
//! - Tasks leave in the order in which they came.
//! - A block stays in memory until its task is submitted. If its upload has failed or expired, the submit repeats it.

use std::pin::pin;
use std::sync::Arc;
use std::time::SystemTime;

use flockwork_client::http::Client;
use flockwork_client::output::error::Failure;
use flockwork_model::file::FileRef;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::uploads::{SENT_PIECES, on_thread};
use crate::parallel::input::TaskInput;
use crate::parallel::queue::{InputQueue, InputSender};
use crate::parallel::specs::MAX_BLOCK_BYTES_IN_SPEC;

/// The size of the blocks that wait for their submit. A larger block waits alone.
const WINDOW_BYTES: usize = 32 << 20;

/// A smaller block counts with this size, which limits the number of waiting blocks.
const MIN_COUNTED_BYTES: usize = 1 << 20;

/// The upload of a block that has waited for its submit.
#[derive(Debug)]
pub(crate) struct BlockUpload {
    /// The stored block, and when its upload began.
    pub(crate) stored: Option<(FileRef, SystemTime)>,
    _room: Option<OwnedSemaphorePermit>,
}

/// Returns a queue in which the inputs arrive when their blocks are stored.
pub(in crate::parallel) fn start(inputs: InputQueue, client: Arc<Client>) -> InputQueue {
    let (stored, queue) = InputQueue::channel(false);
    let sender = stored.clone();
    let passing = on_thread(async move || pass_on(inputs, &client, &sender).await);
    tokio::spawn(async move {
        tokio::select! {
            () = stored.closed() => {}
            passed = passing => if let Err(failure) = passed {
                let _ = stored.send(Err(failure)).await;
            }
        }
    });
    queue
}

async fn pass_on(inputs: InputQueue, client: &Client, stored: &InputSender) -> Result<(), Failure> {
    let window = Arc::new(Semaphore::new(WINDOW_BYTES));
    let admitted = stream::try_unfold(inputs, |inputs| admit_next(inputs, Arc::clone(&window)));
    // A failure keeps its place in the order, so the tasks before it still run.
    let uploads = admitted.map(|next| async move {
        let (input, room) = next?;
        Ok::<_, Failure>(store(client, input, room).await)
    });
    let mut uploads = pin!(uploads.buffered(SENT_PIECES));
    while let Some(input) = uploads.try_next().await? {
        if stored.send(Ok(input)).await.is_err() {
            break;
        }
    }
    Ok(())
}

type Admitted = (TaskInput, Option<OwnedSemaphorePermit>);

/// Waits for the next input, and for its room in the window.
async fn admit_next(mut inputs: InputQueue, window: Arc<Semaphore>) -> Result<Option<(Admitted, InputQueue)>, Failure> {
    while inputs.len() == 0 && !inputs.is_complete() {
        inputs.receive().await;
    }
    let Some(input) = inputs.take(1).pop() else { return inputs.finish().map(|()| None) };
    let bytes = input.block.as_ref().map_or(0, Vec::len).clamp(MIN_COUNTED_BYTES, WINDOW_BYTES);
    let room = window.acquire_many_owned(bytes as u32).await.ok();
    Ok(Some(((input, room), inputs)))
}

async fn store(client: &Client, input: TaskInput, room: Option<OwnedSemaphorePermit>) -> TaskInput {
    let mut upload = BlockUpload { stored: None, _room: room };
    if let Some(block) = &input.block
        && block.len() > MAX_BLOCK_BYTES_IN_SPEC
        && input.earlier.is_none()
    {
        let since = SystemTime::now();
        upload.stored = client.store_bytes(block.clone()).await.ok().map(|file| (file, since));
    }
    TaskInput { block_upload: Some(upload), ..input }
}
