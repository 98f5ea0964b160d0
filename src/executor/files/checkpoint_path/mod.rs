//! `Saver` stores the directory of a job with `--checkpoint` at one moment, whenever the program has finished that path.
//!
//! - A save has the path, the other files that the job has written, and its deletions. The next attempt starts with them.
//! - The [`watch`] says when the path is finished. A save then passes through each [`Phase`].
//! - If the [`scratch`] files prevent a save, it is made without them.
//! - The first try copies while the job runs. If a write spoils it, the job rests during the second one.
//! - A copy is sent when the job has outlived it by [`SURVIVAL_TIME`], because a killed writer also closes its file.
//! - After the end of the job, [`last_version`] decides about the last version.

mod copy;
pub(crate) mod earlier_dirs;
mod last_version;
mod listing;
mod restore;
pub(crate) mod scratch;
mod watch;
mod writers;

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::copy::LocalCopy;
use self::listing::{Moment, Place, Version};
use self::watch::Watch;
use self::writers::{Pause, Writers};
use super::FileStore;
use super::access::with_rights_of;
use super::saving::{NotStored, Occasion, Saving, StoredFiles, add_entries};
use crate::context::Core;
use crate::drivers::foreign_files;
use crate::pod::Pod;
use crate::ranks;
use crate::reaping::pod_marker::PodMarker;
use crate::reaping::pod_processes::{PodProcesses, SEARCH_TIMEOUT};
use flockwork_io::clock;
use flockwork_io::index::{Change, Entry};
use flockwork_model::file::{FileRef, RESULT_FILE};
use flockwork_model::id::AttemptKey;
use flockwork_model::notes::NoteKind;
use flockwork_model::pod::{PodEnd, PodEvent};
use flockwork_model::report::StoredCheckpoint;
use flockwork_model::spec::Driver;
use flockwork_model::stored::{Purpose, Save};

pub(super) use restore::{note_first_version, parts_to_fetch, restore};

const LOOK_INTERVAL: Duration = Duration::from_millis(500);
const SURVIVAL_TIME: Duration = Duration::from_secs(1);
/// How long a much smaller version must stay so, because a job can outlive its writer, or write in pieces.
const DOUBT_TIME: Duration = Duration::from_secs(30);
/// How long the program may take for the files that belong to a version, such as `best.pt` after `last.pt`.
const COMPANION_TIME: Duration = Duration::from_secs(60);
/// After this time a paused job runs on, and its copy counts only if it leaves the files alone.
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// After a look or a save, the node waits so many times as long as that has taken.
const WAIT_FACTOR: u32 = 15;
/// The factor after a try that has only listed the directory.
const LOOK_AGAIN_FACTOR: u32 = 3;
/// Each save writes several records, however small it is.
const MIN_SAVE_WAIT: Duration = Duration::from_secs(1);
/// A slow upload causes no longer wait, because the job runs meanwhile.
const MAX_UPLOAD_WAIT: Duration = Duration::from_secs(150);

/// If scratch files have prevented a save, the next try with them follows no sooner than this.
const OMISSION_TIME: Duration = Duration::from_mins(10);

/// The user hears of an obstacle that has lasted this long.
const WARNING_DELAY: Duration = Duration::from_secs(60);

/// Why the path cannot be saved now.
#[derive(Debug)]
enum Obstacle {
    Missing,
    /// The file with this path in the job's directory is open for writing.
    Open(String),
    Changing,
    /// The node's disk lacks space for the copy, or the cluster for the save.
    NoSpace(String),
    Other(String),
    /// The version only has to wait, or the last obstacle has not been tried again.
    Known,
}

impl Obstacle {
    fn describe(&self, path: &str) -> String {
        match self {
            Self::Missing => format!("`{path}` has not appeared in its directory"),
            Self::Open(file) => format!("`{file}` is always open for writing"),
            Self::Changing | Self::Known => {
                format!("`{path}` or the files beside it keep changing: they must rest for some seconds after a save")
            }
            Self::NoSpace(why) | Self::Other(why) => format!("`{path}` cannot be saved: {why}"),
        }
    }
}

impl From<io::Error> for Obstacle {
    #[expect(clippy::wildcard_enum_match_arm, reason = "all other errors are only shown")]
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // A file that was listed a moment ago has been replaced.
            io::ErrorKind::NotFound => Self::Changing,
            io::ErrorKind::StorageFull => Self::NoSpace(error.to_string()),
            _ => Self::Other(error.to_string()),
        }
    }
}

/// The news from the driver of a pod for the [`Saver`].
#[derive(Debug, Default)]
pub(crate) struct CheckpointPath {
    /// The version with which the pod has started.
    restored: OnceLock<Version>,
    exited: CancellationToken,
    /// What the node's SIGTERM has hit, and when, in nanoseconds since 1970.
    at_sigterm: OnceLock<(Writers, i64)>,
    /// A file that was written to the directory of an earlier attempt.
    stray_file: OnceLock<PathBuf>,
    /// The lock that each [`Pause`] holds.
    pause_turn: Arc<tokio::sync::Mutex<()>>,
}

impl CheckpointPath {
    /// Handles the end of the pod's first process.
    pub(crate) fn handle_exit(&self) {
        self.exited.cancel();
    }
}

/// Notes which files the job is writing, and then sends SIGTERM by `terminate`.
pub(crate) async fn note_sigterm(core: &Core, pod: &Pod, key: AttemptKey, terminate: impl Future<Output = ()>) {
    let writers = if pod.spec().checkpoint.is_some() { Some(find_writers(core, pod, key).await) } else { None };
    terminate.await;
    if let Some(writers) = writers.filter(|writers| !writers.is_incomplete) {
        pod.checkpoint_path.at_sigterm.get_or_init(|| (writers, clock::wall().unix_ms().cast_signed() * 1_000_000));
    }
}

fn is_follower(pod: &Pod) -> bool {
    pod.session.rank.get().is_some_and(|rank| rank.number > 0)
}

fn processes_of(core: &Core, pod: &Pod, key: AttemptKey) -> PodProcesses {
    PodProcesses::of(pod.entrance.first_process(), PodMarker { origin: core.origin.clone(), key })
}

async fn find_writers(core: &Core, pod: &Pod, key: AttemptKey) -> Writers {
    let (mut processes, rights) = (processes_of(core, pod, key), pod.sandbox.rights().cloned());
    let finding = spawn_blocking(move || Writers::find(&mut processes, rights.as_ref()));
    let found = timeout(SEARCH_TIMEOUT, finding).await.ok().and_then(Result::ok);
    found.unwrap_or_else(|| Writers { is_incomplete: true, ..Writers::default() })
}

/// Saves `path` while the pod is `running`, and once more at its end.
pub(crate) async fn save_beside(
    core: &Core,
    pod: &Pod,
    key: AttemptKey,
    path: &str,
    running: impl Future<Output = PodEnd>,
) -> PodEnd {
    if is_follower(pod) {
        return running.await;
    }
    let (watch, last, schedule) = Default::default();
    let mut saver = Saver { core, pod, key, path, watch, phase: Phase::Watching, last, schedule, has_ended: false };
    let end = tokio::select! {
        biased;
        end = running => end,
        never = saver.run() => never,
    };
    if pod.session.has_started() {
        core.storing.closed.run_until_cancelled(core.storing.first_tries.track_future(saver.save_last(&end))).await;
    }
    end
}

struct Saver<'a> {
    core: &'a Core,
    pod: &'a Pod,
    key: AttemptKey,
    path: &'a str,
    watch: Watch,
    phase: Phase,
    last: LastSave,
    schedule: Schedule,
    has_ended: bool,
}

/// How far the next save has come.
#[derive(Default)]
enum Phase {
    #[default]
    Watching,
    /// A write has spoiled the first try, which took the time `work`. The second one brings its copy up to date.
    Spoiled { copy: LocalCopy, work: Duration },
    /// A copy counts, and the cluster does not have it yet.
    Unsent(Box<Moment>, LocalCopy),
}

/// What the cluster has of this attempt.
#[derive(Default)]
struct LastSave {
    moment: Option<Moment>,
    files: Arc<StoredFiles>,
    /// The files of the path that were new in that save.
    rewritten: BTreeSet<String>,
    /// Whether files that belong to the saved version have come after its save.
    lacks_companions: bool,
}

/// What delays the next save, and what the user has heard of that.
#[derive(Default)]
struct Schedule {
    next_save_at: Option<Instant>,
    has_failed_save: bool,
    /// Since when the save waits for open files beside the path.
    held_since: Option<Instant>,
    /// When the scratch files may last have prevented a save, while the saves leave them out.
    omitted_at: Option<Instant>,
    obstructed_since: Option<Instant>,
    warning: Option<String>,
}

impl LastSave {
    /// The version that the next attempt would get.
    fn version<'a>(&'a self, pod: &'a Pod) -> Option<&'a Version> {
        self.moment.as_ref().map(|moment| &moment.version).or(pod.checkpoint_path.restored.get())
    }
}

impl Saver<'_> {
    async fn run(&mut self) -> ! {
        let pod = self.pod;
        let stopping = pod.session.stopping.run_until_cancelled(self.keep_saving());
        pod.checkpoint_path.exited.run_until_cancelled(stopping).await;
        std::future::pending().await
    }

    async fn keep_saving(&mut self) -> ! {
        let mut wait = LOOK_INTERVAL;
        loop {
            sleep(wait).await;
            if !self.pod.session.has_started() {
                continue;
            }
            let begun = Instant::now();
            let is_due = self.is_due().await;
            self.watch.looked_at = Some(begun);
            wait = (begun.elapsed() * WAIT_FACTOR).clamp(LOOK_INTERVAL, DOUBT_TIME);
            let outcome = if matches!(is_due, Ok(true)) { self.save().await } else { is_due.map(drop) };
            match outcome {
                Err(Obstacle::NoSpace(_)) if self.omit_scratch() => {}
                outcome => self.warn(outcome.err()),
            }
        }
    }

    fn saved(&self) -> Option<&Version> {
        self.last.version(self.pod)
    }

    fn place(&self) -> Result<Place, Obstacle> {
        let mut place = Place::new(self.pod, self.pod.work_dir_path().ok_or(Obstacle::Missing)?, self.path);
        place.omits_scratch = self.schedule.omitted_at.is_some();
        Ok(place)
    }

    /// Lets the next saves leave out the scratch files. Returns `false` if they do so already.
    fn omit_scratch(&mut self) -> bool {
        self.schedule.omitted_at.replace(Instant::now()).is_none()
    }

    /// Whether the program seems to have finished something that is not saved yet.
    async fn is_due(&mut self) -> Result<bool, Obstacle> {
        let version = match self.place()?.version().await {
            Err(Obstacle::Missing) => {
                self.review().await;
                return if self.saved().is_some() { Ok(false) } else { Err(Obstacle::Missing) };
            }
            version => version?,
        };
        if Some(&version) == self.saved() {
            if self.review().await {
                self.last.lacks_companions = self.has_new_companions().await.unwrap_or(true);
            }
            return Ok(self.last.lacks_companions);
        }
        self.check_version(&version, false).await.map(|()| true)
    }

    /// Looks at the open files now and then, to learn which are logs. Returns whether to look for companions too.
    async fn review(&mut self) -> bool {
        let Some(age) = self.watch.poll_review() else { return false };
        self.watch.handle_writers(find_writers(self.core, self.pod, self.key).await);
        age < COMPANION_TIME && !self.last.lacks_companions
    }

    /// Whether the job has done more than append to its logs since the last save.
    async fn has_new_companions(&self) -> Result<bool, Obstacle> {
        let Some(Moment { kept: before, .. }) = &self.last.moment else { return Ok(false) };
        let place = self.place()?;
        let now = place.moment(self.pod).await?.kept;
        if !before.files.keys().eq(now.files.keys()) || before.links != now.links {
            return Ok(true);
        }
        let mut grown = Vec::new();
        for ((name, entry), earlier) in now.files.into_iter().zip(before.files.values()) {
            match entry.change_since(earlier) {
                Change::Other => return Ok(true),
                Change::Grown if !self.watch.is_log(&name, &entry) => {
                    grown.extend(self.last.files.get(&name).map(|stored| (name, stored.file)));
                }
                Change::None | Change::Doubtful | Change::Grown => {}
            }
        }
        let is_rewritten =
            move |place: &Place| Ok(grown.iter().any(|(name, earlier)| !copy::has_only_grown(place, name, *earlier)));
        place.with_job_rights(is_rewritten).await
    }

    /// Checks that the program has finished a version, which must have been listed before this call.
    async fn check_version(&mut self, version: &Version, needs_writers: bool) -> Result<(), Obstacle> {
        let may_be_open = self.watch.handle_version(version);
        if needs_writers || may_be_open {
            self.watch.handle_writers(find_writers(self.core, self.pod, self.key).await);
        }
        self.watch.check(version, self.last.version(self.pod))
    }

    /// Lists the directory, unless the program is still writing the path or a file that belongs to it.
    async fn finished_moment(&mut self, place: &Place) -> Result<Moment, Obstacle> {
        // A file that is completed and closed right after the listing has no writer any more, and would pass for a grown log.
        let before_listing = self.watch.writers.clone();
        let moment = place.moment(self.pod).await?;
        if !self.has_ended {
            self.check_version(&moment.version, true).await?;
        }
        let is_unfinished = |(name, entry): &(&String, &Entry)| {
            let writer = self.watch.writers.of(name, entry).or(before_listing.of(name, entry));
            writer.is_some_and(|writer| !writer.appends) && !self.watch.is_log(name, entry)
        };
        let unfinished = moment.files().find(is_unfinished).map(|(name, _)| name.clone());
        match unfinished {
            Some(name) if self.has_ended => Err(Obstacle::Other(format!("the end has cut `{name}` short"))),
            Some(_) if self.schedule.held_since.get_or_insert_with(Instant::now).elapsed() < COMPANION_TIME => {
                Err(Obstacle::Known)
            }
            Some(_) | None => Ok(moment),
        }
    }

    async fn copy_moment(&mut self, place: &Place) -> Result<(Moment, LocalCopy), Obstacle> {
        let moment = self.finished_moment(place).await?;
        let mut copy = match std::mem::take(&mut self.phase) {
            Phase::Spoiled { copy, .. } => copy,
            Phase::Watching | Phase::Unsent(..) => LocalCopy::new(place, Arc::clone(&self.last.files)).await?,
        };
        let writers = self.watch.writers.clone();
        place.with_job_rights(move |place| copy.copy(place, &moment, &writers).map(|()| (moment, copy))).await
    }

    /// Returns a copy of the directory at one moment.
    async fn capture(&mut self) -> Result<(Moment, LocalCopy), Obstacle> {
        let (core, pod, place) = (self.core, self.pod, self.place()?);
        foreign_files::open_outputs(core, pod).await.map_err(|error| Obstacle::Other(error.reason))?;
        // A terminal would show the stop, and the other ranks would take this one for lost.
        let may_pause = !pod.spec().terminal && pod.rank.is_none();
        let is_second_try = matches!(self.phase, Phase::Spoiled { .. });
        let (begun, mut pause) = (Instant::now(), None);
        if is_second_try && may_pause {
            match self.finished_moment(&place).await {
                Ok(_) | Err(Obstacle::Changing) => {}
                Err(obstacle) => return Err(obstacle),
            }
            let turn = Arc::clone(&pod.checkpoint_path.pause_turn).lock_owned().await;
            let (mut processes, gate) = (processes_of(core, pod, self.key), Arc::clone(&core.gate).read_owned().await);
            let stops_heartbeat_timeout = pod.session.begin_wait();
            let paused = spawn_blocking(move || Pause::begin(&mut processes, gate, turn)).await;
            pause = paused.ok().map(|pause| (pause, stops_heartbeat_timeout));
        }
        let copied = {
            let mut copying = Box::pin(self.copy_moment(&place));
            match timeout(MAX_PAUSE, &mut copying).await {
                Ok(copied) => copied,
                Err(_) => {
                    pause = None;
                    copying.await
                }
            }
        };
        // If temporary files come and go all the time, even the listing needs the pause.
        if !is_second_try && matches!(copied, Err(Obstacle::Changing)) {
            let copy = LocalCopy::new(&place, Arc::clone(&self.last.files)).await?;
            self.phase = Phase::Spoiled { copy, work: begun.elapsed() };
        }
        let (moment, mut copy) = copied?;
        let has_rested = pause.take().is_some_and(|(pause, _)| pause.is_complete) && !self.watch.writers.is_incomplete;
        if !has_rested && !self.has_ended {
            match place.moment(pod).await {
                Ok(later) => copy.compare(&moment, &later),
                Err(_) => copy.is_spoiled = true,
            }
            copy.is_spoiled |= may_pause && !is_second_try && copy.may_hide_write(&moment);
        }
        let copy = place.with_job_rights(move |place| Ok(copy.check_grown(place))).await?;
        if !copy.is_spoiled {
            return Ok((moment, copy));
        }
        if !is_second_try {
            self.phase = Phase::Spoiled { copy, work: begun.elapsed() };
        }
        Err(Obstacle::Changing)
    }

    async fn save(&mut self) -> Result<(), Obstacle> {
        let begun = Instant::now();
        if self.schedule.next_save_at > Some(begun) {
            return if self.schedule.has_failed_save { Err(Obstacle::Known) } else { Ok(()) };
        }
        let earlier_work = if let Phase::Spoiled { work, .. } = self.phase { Some(work) } else { None };
        let captured = self.capture().await;
        self.schedule.has_failed_save = true;
        // The second try follows at once, while most of the first copy is still up to date.
        if earlier_work.is_none() && matches!(self.phase, Phase::Spoiled { .. }) {
            return captured.map(drop);
        }
        // A try that meets a half-written file copies nothing, so the next one may follow sooner.
        if matches!(captured, Err(Obstacle::Open(_) | Obstacle::Known)) {
            self.schedule.next_save_at = Some(Instant::now() + begun.elapsed() * LOOK_AGAIN_FACTOR);
            return captured.map(drop);
        }
        let wait = (earlier_work.unwrap_or_default() + begun.elapsed()) * WAIT_FACTOR;
        self.schedule.next_save_at = Some(Instant::now() + wait);
        // If the copy is still there for another try, this wait has paid for its time.
        if let Phase::Spoiled { work, .. } = &mut self.phase {
            *work = Duration::ZERO;
        }
        // Scratch files that never rest, for example, must not leave the job without a checkpoint.
        if captured.is_err() && self.schedule.warning.is_some() {
            self.omit_scratch();
        }
        let (moment, copy) = captured?;
        sleep(SURVIVAL_TIME).await;
        self.watch.finished = Some(moment.version.clone());
        self.phase = Phase::Unsent(Box::new(moment), copy);
        let begun = Instant::now();
        let sent = self.send().await;
        self.schedule.has_failed_save = sent.is_err();
        let wait = wait.max(MAX_UPLOAD_WAIT.min(wait + begun.elapsed() * WAIT_FACTOR));
        self.schedule.next_save_at = Some(Instant::now() + wait.max(MIN_SAVE_WAIT));
        sent
    }

    async fn send(&mut self) -> Result<(), Obstacle> {
        let Phase::Unsent(moment, copy) = &self.phase else { return Ok(()) };
        let mut files = StoredFiles::default();
        let sent = self.pod.session.save_for_pod(|store| self.store(store, moment, copy, &mut files)).await;
        let Phase::Unsent(moment, _) = std::mem::take(&mut self.phase) else { return Ok(()) };
        if let Err(NotStored { reason, lacks_space, .. }) = sent {
            // The cluster may lack pieces that seemed to be stored.
            self.last.files = Arc::default();
            return Err(if lacks_space { Obstacle::NoSpace(reason) } else { Obstacle::Other(reason) });
        }
        // The end of the pod then need not read these files again.
        self.pod.outputs.stored.lock().extend(files.clone());
        let rewritten = moment.version.changes_since(self.saved());
        self.last = LastSave { moment: Some(*moment), files: Arc::new(files), rewritten, lacks_companions: false };
        self.schedule.held_since = None;
        self.schedule.omitted_at.take_if(|at| at.elapsed() > OMISSION_TIME);
        Ok(())
    }

    /// Stores the root of the path, and the directory beside it. Puts all their files into `files`.
    async fn store(
        &self,
        of_path: Arc<dyn FileStore>,
        moment: &Moment,
        copy: &LocalCopy,
        files: &mut StoredFiles,
    ) -> Result<(StoredCheckpoint, Option<(FileRef, Save)>), NotStored> {
        let (pod, key) = (self.pod, self.key);
        if let Some(loss) = earlier_dirs::find_loss(pod).await {
            return Err(NotStored::lasting(loss));
        }
        // The checkpoint of the next attempt replaces the root. The directory stays, because it has the files of this attempt.
        let save = pod.session.saves.next_files(key.claim);
        let purpose = Purpose::Save(save);
        let occasion = if self.has_ended {
            Occasion::AtEnd { expects_all: false, keeps_inputs: false }
        } else {
            Occasion::WhileRunning
        };
        let mut saving = Saving::new(pod, of_path.for_purpose(purpose, Arc::default()), purpose, occasion);
        let storing = async {
            *files = copy.store(moment, &*of_path, &*saving.store).await?;
            let root = copy::store_root(&*of_path, &moment.version, files).await?;
            add_entries(&mut saving.contents, &moment.kept, "", files);
            if moment.version.exceeds_root {
                add_entries(&mut saving.contents, &moment.version.index, "", files);
            }
            saving.add_deletions(&moment.deleted).await?;
            if let Some(rank) = pod.rank.as_ref().filter(|_| pod.keep().is_stored()) {
                if self.has_ended && !rank.has_all_left_files() {
                    return Err(NotStored::lasting("the files of a rank are lost"));
                }
                ranks::add_files(self.core, key, &mut saving).await?;
            }
            if let Some(note) = saving.notes.iter().find(|note| note.kind == NoteKind::StaleFiles) {
                return Err(NotStored::lasting(note));
            }
            scratch::mark_gap(pod, &mut saving.contents.tree, moment.lacks_scratch);
            if let (Some(dir), Driver::Process) = (pod.work_dir_path(), pod.spec().driver) {
                let list = with_rights_of(None, move || Ok(earlier_dirs::list_with(dir))).await?;
                // A save has no result, and the previous release refuses a reserved name that it does not know.
                saving.add_text(RESULT_FILE, list).await?;
            }
            if saving.contents.tree.entries() == 0 && moment.deleted.is_empty() {
                return Ok((root, None));
            }
            Ok((root, saving.finish().await?.directory.zip(Some(save))))
        };
        let stored = storing.await;
        if stored.as_ref().is_err_and(|error| error.lacks_space) {
            self.core.registry.report(PodEvent::SaveAbandoned { key, save });
        }
        stored
    }

    fn warn(&mut self, obstacle: Option<Obstacle>) {
        let warning = match obstacle {
            Some(Obstacle::Known) => return,
            Some(obstacle) => {
                let since = self.schedule.obstructed_since.get_or_insert_with(Instant::now);
                // A program that opens and closes the file all the time must not cause a write of the record each time.
                let is_write = matches!(obstacle, Obstacle::Open(_) | Obstacle::Changing);
                let may_pass = since.elapsed() < WARNING_DELAY && !matches!(obstacle, Obstacle::NoSpace(_));
                if may_pass || self.schedule.warning.is_some() && is_write {
                    return;
                }
                let effect = if self.saved().is_some() { "its newest work" } else { "it" };
                Some(format!("no checkpoint protects {effect}, because {}", obstacle.describe(self.path)))
            }
            None => {
                self.schedule.obstructed_since = None;
                None
            }
        };
        if warning != self.schedule.warning {
            self.schedule.warning.clone_from(&warning);
            self.core.registry.report(PodEvent::CheckpointUnsaved { key: self.key, reason: warning });
        }
    }
}
