//! `UsageStore` writes the usage ledger of a node to one file for each day, and compares it with other members.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::calls::Calls;
use crate::handle::Handle;
use flockwork_io::log::warn;
use flockwork_io::private::{self, Access};
use flockwork_model::daily_usage::{DailyUsage, MAX_PAGES, PageBytes, UsageExchange};
use flockwork_model::id::NodeId;
use flockwork_model::member::{ClusterView, MemberState, NodeInfo};
use flockwork_model::request::{ErrorCode, RequestError};
use flockwork_model::time::Timestamp;
use flockwork_protocol::usage::{SAVE_INTERVAL, UsageLedger};

const DIR_NAME: &str = "usage";

/// How long a client waits for a comparison. The next one continues where this one has ended.
const PATIENCE: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct UsageStore {
    /// Locked while files are written, so that no page replaces a newer one.
    dir: Mutex<PathBuf>,
    ledger: Mutex<UsageLedger>,
    /// Has a lock of its own, so that the node loop waits for no merge.
    readings: Mutex<Readings>,
}

#[derive(Debug, Default)]
struct Readings {
    days: BTreeMap<Timestamp, DailyUsage>,
    first_day: Timestamp,
}

impl UsageStore {
    pub(crate) async fn load(data_dir: &Path) -> Arc<Self> {
        let dir = data_dir.join(DIR_NAME);
        let mut ledger = UsageLedger::default();
        if let Err(error) = read_pages(&dir, &mut ledger).await
            && error.kind() != io::ErrorKind::NotFound
        {
            warn!(%error, "cannot read the usage counters: only the copies of other nodes count");
        }
        Arc::new(Self { dir: Mutex::new(dir), ledger: Mutex::new(ledger), readings: Mutex::default() })
    }

    /// Takes the changed days of this node's meter, and the first day to keep.
    pub(crate) fn note(&self, days: Vec<DailyUsage>, first_day: Timestamp) {
        let mut readings = self.readings.lock();
        readings.days.extend(days.into_iter().map(|usage| (usage.day, usage)));
        readings.first_day = first_day;
    }

    fn with_ledger<T>(&self, work: impl FnOnce(&mut UsageLedger) -> T) -> T {
        let mut ledger = self.ledger.lock();
        ledger.expire_before(self.readings.lock().first_day);
        let days = std::mem::take(&mut self.readings.lock().days);
        for usage in days.into_values() {
            ledger.handle_counted(usage);
        }
        work(&mut ledger)
    }

    pub(crate) fn answer(&self, theirs: &UsageExchange) -> Result<UsageExchange, RequestError> {
        self.with_ledger(|ledger| ledger.handle_exchange(theirs))
            .ok_or_else(|| RequestError::new(ErrorCode::Internal, "a page of usage counters is damaged"))
    }

    /// Returns the members that need a copy, and the newest pages for them.
    pub(crate) fn last_copy(&self, me: NodeId, view: &ClusterView) -> (Vec<NodeId>, UsageExchange) {
        self.with_ledger(|ledger| {
            let pages = ledger.pages().into_iter().rev().take(MAX_PAGES).collect();
            (ledger.poll_partners(me, view), UsageExchange { pages, ..ledger.opening() })
        })
    }

    /// Writes the changed days, and blocks meanwhile. Returns whether all are on the disk.
    pub(crate) fn save(&self) -> bool {
        let dir = self.dir.lock();
        let mut failure = None;
        for (day, page) in self.with_ledger(UsageLedger::poll_unsaved) {
            if let Err(error) = write_page(&dir, day, page.as_deref()) {
                self.ledger.lock().handle_failed_save(day);
                failure = Some(error);
            }
        }
        let Some(error) = failure else { return true };
        warn!(%error, "cannot write the usage counters: a restart would forget the recent ones");
        false
    }
}

async fn read_pages(dir: &Path, ledger: &mut UsageLedger) -> io::Result<()> {
    let mut files = tokio::fs::read_dir(dir).await?;
    while let Some(file) = files.next_entry().await? {
        let path = file.path();
        // A file with an extension is left from an interrupted write.
        if path.extension().is_none() && !tokio::fs::read(&path).await.is_ok_and(|page| ledger.load(page.into())) {
            warn!(file = %path.display(), "usage counters are damaged: only the copies of other nodes count");
        }
    }
    Ok(())
}

fn write_page(dir: &Path, day: Timestamp, page: Option<&[u8]>) -> io::Result<()> {
    let path = dir.join(day.to_string().split('T').next().unwrap_or_default());
    private::create_dir(dir, Access::Owner)?;
    match page {
        Some(page) => private::replace(&path, page)?,
        None if path.exists() => fs::remove_file(&path)?,
        None => {}
    }
    fs::File::open(dir)?.sync_all()
}

/// Returns whether both nodes now have all that either had before.
async fn compare(calls: &Calls, member: &NodeInfo, patience: Duration) -> bool {
    let store = calls.server.usage();
    let turns = async {
        let mut mine = store.with_ledger(|ledger| ledger.opening());
        loop {
            let has_sent_all = (1..MAX_PAGES).contains(&mine.pages.len());
            let Ok(theirs) = calls.caller.call((member.node, member.cluster_addr), mine).await else { return false };
            let Ok(next) = store.answer(&theirs) else { return false };
            if theirs.pages.len() < MAX_PAGES && (has_sent_all || next.pages.is_empty()) {
                return true;
            }
            mine = next;
        }
    };
    tokio::time::timeout(patience, turns).await.unwrap_or(false)
}

async fn copy_to_partners(calls: &Calls, me: NodeId, view: &ClusterView, patience: Duration) {
    let store = calls.server.usage();
    let mut comparisons = Vec::new();
    for partner in store.with_ledger(|ledger| ledger.poll_partners(me, view)) {
        if let Some(member) = view.get(&partner) {
            comparisons.push(compare(calls, &member.info, patience));
        }
    }
    if join_all(comparisons).await.contains(&false) {
        store.with_ledger(UsageLedger::handle_failed_copy);
    }
}

async fn save_and_copy(handle: &Handle, patience: Duration) -> Result<(), RequestError> {
    let calls = handle.calls()?;
    let store = Arc::clone(calls.server.usage());
    let saving = tokio::task::spawn_blocking(move || store.save());
    let snapshot = handle.snapshot();
    copy_to_partners(&calls, snapshot.node, &snapshot.view, patience).await;
    if saving.await.unwrap_or(false) {
        Ok(())
    } else {
        Err(RequestError::new(ErrorCode::Unavailable, "the node cannot write the usage counters; its log says why"))
    }
}

pub(crate) async fn save_regularly(handle: Handle) {
    let mut pause = tokio::time::sleep(SAVE_INTERVAL);
    loop {
        pause.await;
        pause = tokio::time::sleep(SAVE_INTERVAL);
        // A failure is in the log, and the next round tries again.
        let _ = save_and_copy(&handle, SAVE_INTERVAL / 2).await;
    }
}

/// Compares with all members. Returns the pages, oldest first, and the names of the members that did not answer.
///
/// # Errors
/// The node is too busy, or shutting down.
pub async fn collect(handle: &Handle) -> Result<(Vec<PageBytes>, Vec<String>), RequestError> {
    // The loop reads its meter for a fresh snapshot.
    let snapshot = handle.fresh_snapshot().await?;
    let calls = handle.calls()?;
    let calls = &*calls;
    let mut comparisons = Vec::new();
    for member in snapshot.view.values() {
        let info = &member.info;
        if info.node != snapshot.node && member.state != MemberState::Left {
            comparisons.push(async move {
                if member.is_live() && compare(calls, info, PATIENCE).await { None } else { Some(info.name.clone()) }
            });
        }
    }
    let missing = join_all(comparisons).await.into_iter().flatten().collect();
    Ok((calls.server.usage().with_ledger(|ledger| ledger.pages()), missing))
}

/// Merges the counters of an export.
///
/// # Errors
/// The node cannot write them, or is shutting down.
pub async fn import(handle: &Handle, days: Vec<DailyUsage>) -> Result<(), RequestError> {
    let calls = handle.calls()?;
    for usage in days {
        calls.server.usage().with_ledger(|ledger| ledger.handle_counted(usage));
    }
    save_and_copy(handle, PATIENCE).await
}
