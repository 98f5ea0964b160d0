//! Copies the files of `--return` to this machine when their task has ended, and removes them for `--cleanup`.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::rc::Rc;

use flockwork_model::file::listed;
use flockwork_model::id::ObjectId;
use flockwork_model::job::JobState;
use futures_util::future::{FutureExt, LocalBoxFuture};
use futures_util::stream::{self, FuturesUnordered, StreamExt};

use crate::client::Client;
use crate::client::watcher::wait_once;
use crate::compat::parallel::task::Task;
use crate::jobs::fetch::named::copy_named;
use crate::jobs::with_spinner;
use crate::output::error::{Failure, Kind};
use crate::output::render::note;
use crate::submit::input_files::WrittenInParts;

/// The number of tasks whose files are copied at once, and of arrays whose files are removed at once.
const MAX_AT_ONCE: usize = 16;

/// The number of a task, and the size of its copied files.
pub(crate) type Returned = (u32, Result<u64, Failure>);

/// The downloads of one command. They are stored futures, so the caller may stop waiting at any time.
pub(in crate::compat::parallel) struct Returns<'a> {
    client: &'a Client,
    most: usize,
    written: Rc<RefCell<WrittenInParts>>,
    /// The tasks by their numbers, with their arrays.
    waiting: BTreeMap<u32, (ObjectId, Rc<Task>)>,
    copying: FuturesUnordered<LocalBoxFuture<'a, Returned>>,
    /// The downloads that have ended [`during`](Self::during) other work.
    ended: VecDeque<Returned>,
}

impl<'a> Returns<'a> {
    /// With `is_serial`, the file of a later task replaces that of an earlier one.
    pub(crate) fn new(client: &'a Client, is_serial: bool) -> Self {
        let most = if is_serial { 1 } else { MAX_AT_ONCE };
        Self {
            client,
            most,
            written: Rc::default(),
            waiting: BTreeMap::new(),
            copying: FuturesUnordered::new(),
            ended: VecDeque::new(),
        }
    }

    pub(crate) fn add(&mut self, array: ObjectId, task: Rc<Task>) {
        self.waiting.insert(task.number, (array, task));
    }

    /// Returns `None` if no task is left.
    pub(crate) async fn next(&mut self) -> Option<Returned> {
        match self.ended.pop_front() {
            None => self.copy_next().await,
            ended => ended,
        }
    }

    /// Runs `work`, and continues the downloads meanwhile.
    pub(crate) async fn during<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return done,
                Some(returned) = self.copy_next() => self.ended.push_back(returned),
            }
        }
    }

    async fn copy_next(&mut self) -> Option<Returned> {
        while self.copying.len() < self.most
            && let Some((number, (array, task))) = self.waiting.pop_first()
        {
            let client = self.client;
            let written = Rc::clone(&self.written);
            let copying = async move {
                let copied = copy(client, array.of_task(number), &task, &written).await;
                let message = |why| format!("--return of task {number}: {why}");
                (number, copied.map_err(|failure| Failure { message: message(failure.message), ..failure }))
            };
            self.copying.push(copying.boxed_local());
        }
        self.copying.next().await
    }
}

/// A file that the task has not written is no failure, as in GNU parallel.
async fn copy(client: &Client, id: ObjectId, task: &Task, written: &RefCell<WrittenInParts>) -> Result<u64, Failure> {
    let (job, _) = wait_once(client, id, None).await?;
    let attempt = job.representative_attempt();
    let paths: Vec<(&Path, &str)> = task.returns.iter().map(|path| (path.root.as_path(), path.name.as_str())).collect();
    let copied = copy_named(client, &job, &paths, written).await.map_err(|failure| match failure.hint {
        None => failure.with_hint(format!("`flockwork fetch {} --to DIR` copies its files", job.short_id())),
        Some(_) => failure,
    })?;
    if job.state == JobState::Succeeded {
        if let Some(names) = listed(copied.missing.iter().cloned(), copied.missing.len()) {
            note(&format!("warning: --return: task {} has not left {names}", task.number));
        } else if let Some(remark) = attempt.and_then(|attempt| attempt.remark.as_ref()) {
            note(&format!("warning: task {}: {}", task.number, remark.replace("--out ", "--return ")));
        }
    } else if copied.is_rescued || job.exit_code == Some(0) && !job.timed_out {
        // The node could not store the files.
        let reason = attempt.map(|attempt| attempt.reason.clone()).unwrap_or_default();
        let rescue = format!("`flockwork fetch {} --running` copies the readable files from its node", job.short_id());
        let hint = if copied.is_rescued { format!("{rescue}; these have returned already") } else { rescue };
        return Err(Failure::new(Kind::Failed, reason).with_hint(hint));
    }
    Ok(copied.bytes)
}

/// Removes the stored files of arrays whose tasks have ended.
pub(crate) async fn clean_up(client: &Client, arrays: &[ObjectId]) {
    let removing = stream::iter(arrays).for_each_concurrent(MAX_AT_ONCE, async |array| {
        let removal = async {
            wait_once(client, *array, None).await?;
            client.remove_files(&array.to_string()).await
        };
        if let Err(failure) = removal.await {
            note(&format!("warning: --cleanup leaves the files of {array}: {}", failure.message));
        }
    });
    with_spinner("removing the files from the cluster", removing).await;
}
