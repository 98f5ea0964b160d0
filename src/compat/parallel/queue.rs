//! Holds the inputs of the tasks that are not submitted yet. A thread reads them, because a pipe can block.

use std::collections::VecDeque;
use std::time::Duration;

use flockwork_client::output::error::Failure;
use flockwork_model::array::MAX_TASKS;
use tokio::sync::mpsc::{self, Receiver};
use tokio::time::Instant;

use super::input::TaskInput;
use super::sources::Items;

/// How long the first input of a pipe waits for the end of the pipe. A complete list can be submitted at once.
const STREAM_END_TIMEOUT: Duration = Duration::from_secs(1);

/// How many inputs the thread reads ahead. It reads only one block of `--pipe` ahead, because blocks are large.
const READ_AHEAD: usize = 1_000;

pub(super) type InputSender = mpsc::Sender<Result<TaskInput, Failure>>;

/// The inputs that wait.
#[derive(Debug)]
pub(super) struct InputQueue {
    waiting: VecDeque<TaskInput>,
    /// `None` after the last input.
    receiver: Option<Receiver<Result<TaskInput, Failure>>>,
    /// The reason why the inputs have ended early.
    failure: Option<Failure>,
}

impl InputQueue {
    pub(super) fn new(mut inputs: Items<TaskInput>, has_blocks: bool) -> Self {
        let (sender, queue) = Self::channel(has_blocks);
        std::thread::spawn(move || {
            inputs.try_for_each(|input| {
                let is_valid = input.is_ok();
                (sender.blocking_send(input).is_ok() && is_valid).then_some(())
            })
        });
        queue
    }

    /// Returns an empty queue. It is complete when the sender is dropped.
    pub(super) fn channel(has_blocks: bool) -> (InputSender, Self) {
        let (sender, receiver) = mpsc::channel(if has_blocks { 1 } else { READ_AHEAD });
        (sender, Self { waiting: VecDeque::new(), receiver: Some(receiver), failure: None })
    }

    /// Waits for further inputs, or for their end.
    pub(super) async fn receive(&mut self) {
        let (Some(receiver), mut inputs) = (&mut self.receiver, Vec::new()) else { return };
        if receiver.recv_many(&mut inputs, MAX_TASKS).await == 0 {
            self.receiver = None;
        }
        for input in inputs {
            match input {
                Ok(input) => self.waiting.push_back(input),
                Err(failure) => (self.receiver, self.failure) = (None, Some(failure)),
            }
        }
    }

    /// Waits for all inputs. If `is_stream`, only for the first one and those that follow it soon.
    pub(super) async fn collect(&mut self, is_stream: bool) -> Result<(), Failure> {
        self.receive().await;
        let deadline = Instant::now() + STREAM_END_TIMEOUT;
        while !self.is_complete() && (!is_stream || Instant::now() < deadline) {
            tokio::select! {
                () = self.receive() => {}
                () = tokio::time::sleep_until(deadline), if is_stream => {}
            }
        }
        self.failure.take().map_or(Ok(()), Err)
    }

    /// Whether no further input arrives.
    pub(super) fn is_complete(&self) -> bool {
        self.receiver.is_none()
    }

    /// Whether no input is left, and no failure has cut them short.
    pub(super) fn is_exhausted(&self) -> bool {
        self.is_complete() && self.waiting.is_empty() && self.failure.is_none()
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &TaskInput> {
        self.waiting.iter()
    }

    /// Removes the first inputs, at most `count`.
    pub(super) fn take(&mut self, count: usize) -> Vec<TaskInput> {
        self.waiting.drain(..count.min(self.waiting.len())).collect()
    }

    /// Drops all further inputs.
    pub(super) fn clear(&mut self) {
        self.receiver = None;
        self.waiting = VecDeque::new();
    }

    /// Drops all further inputs, because a task could not be submitted.
    pub(super) fn fail(&mut self, failure: Failure) {
        *self = Self { waiting: VecDeque::new(), receiver: None, failure: Some(failure) };
    }

    /// Returns the reason why the inputs have ended early.
    pub(super) fn finish(self) -> Result<(), Failure> {
        self.failure.map_or(Ok(()), Err)
    }
}
