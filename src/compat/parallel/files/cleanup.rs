//! Removes the stored files and logs of tasks for `--cleanup`, while later tasks still run.
//!
//! - A task is removed only after it has *arrived*: its files and its output are complete and synced on this machine.
//! - The removal of an array takes all its tasks along, so all of them must have arrived. Only then are its inputs freed.
//! - An array stays while further arrays will name its inputs.
//! - A command with little data removes it at its end, with one request for each array.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;

use flockwork_client::http::Client;
use flockwork_client::jobs::watcher::wait_once;
use flockwork_client::output::error::{Failure, Kind};
use flockwork_client::output::render::{joined, note, warn};
use flockwork_io::written;
use flockwork_model::id::ObjectId;
use futures_util::stream::{self, StreamExt};
use tokio::sync::mpsc::UnboundedReceiver;

use super::batch::BATCH_BYTES;
use crate::parallel::journal::{Journal, Line};

const MAX_REMOVALS_AT_ONCE: usize = 16;

/// A task that has left fewer bytes is not worth a request, and waits for its array.
const MIN_SINGLE_BYTES: u64 = 16 << 10;

#[derive(Debug)]
pub(in crate::parallel) enum Event {
    /// `tasks` have not arrived yet. The array keeps its inputs stored until the task `kept_until` is submitted.
    Submitted { array: ObjectId, tasks: Vec<u32>, kept_until: u32 },
    /// An earlier command has submitted the array, and so many of its tasks have not arrived.
    Inherited { array: ObjectId, awaited: usize },
    /// `--resume` collects the task from an earlier array.
    Collected { array: ObjectId, task: u32 },
    /// `results` are the files to which the output was written.
    Arrived { task: u32, input_bytes: u64, left_bytes: u64, results: Vec<PathBuf> },
    /// `--halt` has cancelled the task.
    Halted(u32),
    /// All tasks have ended.
    End,
}

#[derive(Debug, Default)]
struct Array {
    awaited: usize,
    halted: usize,
    kept_until: u32,
    /// The arrived tasks that are not removed, with the bytes that they have left.
    arrived: Vec<(u32, u64)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Removal {
    Array(ObjectId),
    Task(ObjectId),
}

/// Decides what may be removed.
#[derive(Debug, Default)]
struct Cleanup {
    arrays: BTreeMap<ObjectId, Array>,
    awaited: BTreeMap<u32, ObjectId>,
    last_submitted: u32,
    /// The bytes of the tasks that have arrived since the last removal.
    new_bytes: u64,
    unsynced_tasks: Vec<u32>,
    unsynced: Vec<PathBuf>,
    has_ended: bool,
}

impl Cleanup {
    fn handle(&mut self, event: Event) {
        match event {
            Event::Submitted { array, tasks, kept_until } => {
                self.arrays.insert(array, Array { awaited: tasks.len(), kept_until, ..Array::default() });
                self.last_submitted = tasks.last().copied().unwrap_or(self.last_submitted);
                self.awaited.extend(tasks.into_iter().map(|task| (task, array)));
            }
            Event::Arrived { task, input_bytes, left_bytes, results } => {
                self.new_bytes += input_bytes + left_bytes;
                self.unsynced_tasks.push(task);
                self.unsynced.extend(results);
                if let Some(array) = self.take_array_of(task) {
                    array.awaited -= 1;
                    array.arrived.push((task, left_bytes));
                }
            }
            Event::Inherited { array, awaited } => self.arrays.entry(array).or_default().awaited += awaited,
            Event::Collected { array, task } => _ = self.awaited.insert(task, array),
            Event::Halted(task) => {
                if let Some(array) = self.take_array_of(task) {
                    array.halted += 1;
                }
            }
            Event::End => self.has_ended = true,
        }
    }

    fn take_array_of(&mut self, task: u32) -> Option<&mut Array> {
        self.arrays.get_mut(&self.awaited.remove(&task)?)
    }

    fn poll_removals(&mut self) -> Vec<Removal> {
        let mut removals = Vec::new();
        if self.new_bytes < BATCH_BYTES && !self.has_ended {
            return removals;
        }
        self.arrays.retain(|id, array| {
            let is_done = if self.has_ended {
                array.awaited == array.halted
            } else {
                array.awaited == 0 && self.last_submitted >= array.kept_until
            };
            if is_done {
                removals.push(Removal::Array(*id));
            } else {
                let due = array.arrived.extract_if(.., |(_, bytes)| self.has_ended || *bytes >= MIN_SINGLE_BYTES);
                removals.extend(due.map(|(task, _)| Removal::Task(id.of_task(task))));
            }
            !is_done
        });
        if !removals.is_empty() {
            self.new_bytes = 0;
        }
        removals
    }
}

/// Removes what the events allow, until their sender is dropped.
///
/// # Errors
/// The output cannot be synced. Nothing is removed from then on.
pub(in crate::parallel) async fn run(
    client: &Client,
    mut events: UnboundedReceiver<Event>,
    common_outputs: Vec<PathBuf>,
    journal: &Journal,
) -> Result<(), Failure> {
    let mut cleanup = Cleanup::default();
    let mut received = Vec::new();
    let mut failed: Vec<(Removal, Failure)> = Vec::new();
    while events.recv_many(&mut received, usize::MAX).await > 0 {
        for event in received.drain(..) {
            cleanup.handle(event);
        }
        let mut removals = cleanup.poll_removals();
        if cleanup.has_ended {
            removals.extend(failed.drain(..).map(|(removal, _)| removal));
        }
        // If this command is killed, the next one cannot sync its output.
        let owes_sync = journal.is_kept() && !cleanup.unsynced_tasks.is_empty();
        if removals.is_empty() && !owes_sync {
            continue;
        }
        let paths = [std::mem::take(&mut cleanup.unsynced), common_outputs.clone()].concat();
        sync_output(paths).await.map_err(|error| {
            Failure::internal(format!("cannot write the output of the tasks: {error}"))
                .with_hint("`flockwork logs last` shows the output that --cleanup has not removed")
        })?;
        journal.write(&Line::Synced { tasks: std::mem::take(&mut cleanup.unsynced_tasks) });
        failed.extend(remove_all(client, removals).await);
    }
    if let [(Removal::Array(id) | Removal::Task(id), failure), others @ ..] = &failed[..] {
        let others = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
        note(&format!("warning: --cleanup leaves the files of {id}{others}: {}", failure.message));
    }
    Ok(())
}

async fn sync_output(paths: Vec<PathBuf>) -> io::Result<()> {
    tokio::task::spawn_blocking(move || {
        written::sync(&io::stdout().as_fd().try_clone_to_owned()?.into())?;
        written::sync(&io::stderr().as_fd().try_clone_to_owned()?.into())?;
        written::sync_paths(&paths)
    })
    .await?
}

/// Returns the removals that have failed.
async fn remove_all(client: &Client, removals: Vec<Removal>) -> Vec<(Removal, Failure)> {
    // Without a node, each request would take a minute.
    let is_offline = &Cell::new(false);
    let removing = stream::iter(removals).map(async |removal| {
        if is_offline.get() {
            return Some((removal, Failure::new(Kind::Unreachable, "no node answers")));
        }
        let failure = remove(client, removal).await.err().filter(|failure| failure.kind != Kind::NotFound)?;
        is_offline.set(is_offline.get() || failure.kind == Kind::Unreachable);
        Some((removal, failure))
    });
    removing.buffer_unordered(MAX_REMOVALS_AT_ONCE).filter_map(std::future::ready).collect().await
}

async fn remove(client: &Client, removal: Removal) -> Result<(), Failure> {
    let id = match removal {
        // An array ends a moment after its last task.
        Removal::Array(id) => wait_once(client, id, None).await?.0.id,
        Removal::Task(id) => id,
    };
    let absent = client.remove_files(&id.to_string()).await?.waits_for;
    if !absent.is_empty() {
        warn(format!("--cleanup frees no space while these nodes are away: {}", joined(&absent)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ARRAY: ObjectId = ObjectId(1 << 100);

    fn after(cleanup: &mut Cleanup, event: Event) -> Vec<Removal> {
        cleanup.handle(event);
        cleanup.poll_removals()
    }

    fn two_tasks(kept_until: u32) -> Cleanup {
        let mut cleanup = Cleanup::default();
        cleanup.handle(Event::Submitted { array: ARRAY, tasks: vec![1, 2], kept_until });
        cleanup
    }

    fn arrived(task: u32, left_bytes: u64) -> Event {
        Event::Arrived { task, input_bytes: 0, left_bytes, results: Vec::new() }
    }

    #[test]
    fn array_goes_only_after_all_its_tasks_have_arrived() {
        let mut cleanup = two_tasks(0);
        assert_eq!(after(&mut cleanup, arrived(2, BATCH_BYTES)), [Removal::Task(ARRAY.of_task(2))]);
        assert_eq!(after(&mut cleanup, arrived(1, BATCH_BYTES)), [Removal::Array(ARRAY)]);
    }

    #[test]
    fn end_spares_a_task_that_has_not_arrived_unless_it_was_halted() {
        let mut cleanup = two_tasks(0);
        assert_eq!(after(&mut cleanup, arrived(1, 1)), []);
        assert_eq!(after(&mut cleanup, Event::End), [Removal::Task(ARRAY.of_task(1))]);
        assert_eq!(after(&mut cleanup, Event::Halted(2)), [Removal::Array(ARRAY)]);
    }

    #[test]
    fn shared_inputs_stay_until_their_last_task_is_submitted() {
        let mut cleanup = two_tasks(4);
        cleanup.handle(arrived(1, 1));
        let last = Event::Arrived { task: 2, input_bytes: BATCH_BYTES, left_bytes: 0, results: Vec::new() };
        assert_eq!(after(&mut cleanup, last), []);
        let without_file = Event::Submitted { array: ObjectId(2 << 100), tasks: vec![3], kept_until: 0 };
        assert_eq!(after(&mut cleanup, without_file), []);
        let next = Event::Submitted { array: ObjectId(3 << 100), tasks: vec![4], kept_until: 4 };
        assert_eq!(after(&mut cleanup, next), [Removal::Array(ARRAY)]);
    }
}
