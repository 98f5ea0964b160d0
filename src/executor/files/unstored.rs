//! Keeps the work directories whose files of `files_out` are not stored, also over a restart of the node.
//!
//! - Such a directory has a [`Manifest`] from the start of its pod on. No cleanup removes a directory that has one.
//! - After a restart, the node stores the files and reports the attempt.
//! - If the node has given up, the directory stays until its job is removed or has expired. A client can still ask for its files.
//! - The [files of a job without `files_out`](super::left_files) are such a directory from the beginning.
//! - A worker that has written files has a manifest too, so that they become left files after a crash of the node.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use rustix::process::getegid;
use serde::{Deserialize, Serialize};

use super::access::JobDir;
use super::left_files::{self, LEFT_NAME};
use super::outputs::MatchingInputs;
use super::search::{EVERYTHING, Outputs};
use super::work_dirs::{self, OWN_NAME, WorkDir};
use crate::Executor;
use crate::context::Core;
use crate::launch::account::Rights;
use crate::launch::temporary_dir;
use crate::output::log::AttemptLog;
use crate::pod::Pod;
use crate::sandbox::isolation::Isolation;
use crate::supervision::ending;
use flockwork_io::log::warn;
use flockwork_io::private::{self};
use flockwork_io::removal;
use flockwork_model::attempt::Exit;
use flockwork_model::id::{AttemptKey, Fence, ObjectId};
use flockwork_model::job::Submission;
use flockwork_model::pod::{PodEnd, PodStart};
use flockwork_model::spec::Spec;
use flockwork_model::time::Timestamp;

/// Has the manifest in its first line, and a [`Stage`] in each further one. Appending a line seldom needs free space.
const MANIFEST_FILE: &str = "unstored.jsonl";

/// All that a later start of the node needs to store the files of a pod.
#[derive(Debug, Serialize, Deserialize)]
struct Manifest {
    key: AttemptKey,
    /// The fields of the job's spec that concern its files.
    #[serde(deserialize_with = "flockwork_model::encoding::nested_json_spec")]
    spec: Spec,
    cwd: PathBuf,
    /// The ids of the pod's user, group and further groups.
    user: Option<(u32, u32, Vec<u32>)>,
    inputs: MatchingInputs,
    /// Whether the pod has begun without a checkpoint. Version 0.4.0 lists no `inputs` for such a pod.
    #[serde(default)]
    is_first: bool,
    /// A rank above 0 can pass its files only to a running rank 0.
    is_follower: bool,
}

/// How far the pod of a manifest has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    Running,
    Exited(Exit),
    Stopped(Exit),
    GivenUp,
    /// The attempt has ended, and a worker still uses the directory.
    Warm,
}

impl Manifest {
    fn of(pod: &Pod, key: AttemptKey) -> Self {
        let Spec { files_in, files_from, files_out, keep_output, user, submitted_by, token_id, .. } =
            pod.spec().clone();
        let mut spec =
            Spec { files_in, files_from, files_out, keep_output, user, submitted_by, token_id, ..Spec::default() };
        spec.sync = pod.spec().sync;
        Self {
            key,
            spec,
            cwd: pod.facts.cwd.get().cloned().unwrap_or_default(),
            user: pod.sandbox.rights().map(Rights::to_ids),
            inputs: pod.matching_inputs.get().cloned().unwrap_or_default(),
            is_first: !pod.continues,
            is_follower: pod.rank.as_ref().is_some_and(|rank| rank.start.number > 0),
        }
    }

    fn read(dir: &Path) -> Option<(Self, Stage)> {
        let text = fs::read_to_string(dir.join(MANIFEST_FILE)).ok()?;
        let mut lines = text.lines();
        let manifest = serde_json::from_str(lines.next()?).ok()?;
        Some((manifest, lines.rev().find_map(|line| serde_json::from_str(line).ok()).unwrap_or(Stage::Running)))
    }

    fn rights(&self) -> Option<Rights> {
        self.user.clone().map(Rights::of_ids)
    }
}

/// Writes the manifest of a pod that has `files_out`, unless it exists, and adds a stage. Blocks.
pub(crate) fn record(pod: &Pod, key: AttemptKey, stage: Stage) {
    if !pod.keep().is_stored() {
        return;
    }
    let Some(dir) = pod.work_dir_path() else { return };
    let write = || {
        if matches!(stage, Stage::Exited(_) | Stage::Stopped(_)) {
            // After a power failure, the job must not succeed with cut files.
            rustix::fs::syncfs(File::open(pod.facts.cwd.get().unwrap_or(&dir))?)?;
        }
        append(pod, &dir, stage, || Manifest::of(pod, key))
    };
    write().unwrap_or_else(|error| warn!(job = %key.job, %error, "cannot note that a job has files to store"));
}

/// Writes the manifest for `dir`, which gets only the files that the pod has left. Blocks.
pub(super) fn record_left(pod: &Pod, key: AttemptKey, dir: &Path) -> io::Result<()> {
    let mut manifest = Manifest::of(pod, key);
    manifest.spec.files_in.clear();
    manifest.spec.files_out = vec![EVERYTHING.to_owned()];
    manifest.cwd = dir.join(OWN_NAME);
    append(pod, dir, Stage::GivenUp, || manifest)
}

/// Writes the manifest for the work directory of a worker, whose first pod is `pod`. Its files belong to `heir`. Blocks.
pub(crate) fn record_warm(pod: &Pod, heir: AttemptKey, dir: &Path) {
    append(pod, dir, Stage::Warm, || Manifest::of(pod, heir))
        .unwrap_or_else(|error| warn!(job = %heir.job, %error, "cannot note that a worker has files to keep"));
}

fn append(pod: &Pod, dir: &Path, stage: Stage, manifest: impl FnOnce() -> Manifest) -> io::Result<()> {
    let mut file = private::file_options().create(true).append(true).open(dir.join(MANIFEST_FILE))?;
    let head = if file.metadata()?.len() == 0 { serde_json::to_string(&manifest())? } else { String::new() };
    file.write_all(format!("{head}\n{}", serde_json::to_string(&stage)?).as_bytes())?;
    if stage == Stage::GivenUp && pod.sandbox.isolation() == Isolation::OwnUser {
        // A later job gets the same OS user, but never the group of the node.
        std::os::unix::fs::chown(dir, None, Some(getegid().as_raw()))?;
        fs::set_permissions(dir, fs::Permissions::from_mode(0o710))?;
    }
    Ok(())
}

/// Lets cleanups remove a work directory, because its files are stored. Blocks.
pub(crate) fn release(dir: &Path) {
    // Without the file there is nothing to do.
    let _ = fs::remove_file(dir.join(MANIFEST_FILE));
}

/// Whether an entry of a pool must stay. Blocks.
pub(crate) fn is_kept(dir: &Path) -> bool {
    dir.join(MANIFEST_FILE).exists() || dir.ends_with(LEFT_NAME) && work_dirs::entries_of(dir).next().is_some()
}

/// Removes what a kept directory has beside the files to store. Those other files may have filled the disk. Blocks.
pub(crate) fn make_space(dir: &Path) {
    let (Some((manifest, _)), work_dir) = (Manifest::read(dir), WorkDir::kept(dir.to_owned())) else { return };
    let remove = || {
        let tmp = temporary_dir::is_separate(&manifest.spec).then(|| work_dir.tmp());
        let found = JobDir::of_node(manifest.cwd.clone()).find_with_fallback(tmp.clone(), &manifest.spec.files_out);
        let needed = found.ok().and_then(|all| all.iter().map(Outputs::needed_paths).collect::<Option<Vec<_>>>());
        if let Some(needed) = needed.map(|all| all.into_iter().flatten().collect()) {
            // With `sync`, a missing input would count as deleted by the job.
            let own = (!manifest.spec.sync).then(|| work_dir.own());
            own.iter().chain(&tmp).for_each(|dir| remove_all_but(dir, &needed));
        }
        remove_all_but(&work_dir.exchange(), &BTreeSet::from([work_dir.result_file()]));
    };
    match manifest.rights() {
        Some(rights) => _ = rights.look_up(remove),
        None => remove(),
    }
}

pub(super) fn remove_all_but(dir: &Path, needed: &BTreeSet<PathBuf>) {
    if !dir.symlink_metadata().is_ok_and(|found| found.is_dir()) {
        return;
    }
    for path in work_dirs::entries_of(dir).filter(|path| !needed.contains(path)) {
        if needed.range(path.clone()..).next().is_some_and(|next| next.starts_with(&path)) {
            remove_all_but(&path, needed);
        } else {
            // The rest goes with the directory.
            let _ = fs::remove_file(&path).or_else(|_| removal::remove(&path));
        }
    }
}

/// The kept directories without a pod or a worker. Blocks.
fn abandoned(core: &Core) -> Vec<(PathBuf, Manifest, Stage)> {
    without_pod(core).into_iter().filter(|(_, _, stage)| *stage != Stage::Warm).collect()
}

fn without_pod(core: &Core) -> Vec<(PathBuf, Manifest, Stage)> {
    let dirs = work_dirs::all_pools(&core.layout, core.origin.directory)
        .into_iter()
        .flat_map(|pool| work_dirs::entries_of(&pool));
    let read = dirs.filter_map(|dir| Manifest::read(&dir).map(|(manifest, stage)| (dir, manifest, stage)));
    read.filter(|(_, manifest, _)| !core.registry.contains(manifest.key)).collect()
}

/// The jobs that have a kept directory without a pod.
pub(crate) async fn jobs(core: Arc<Core>) -> Vec<ObjectId> {
    let search = move || abandoned(&core).into_iter().map(|(_, manifest, _)| manifest.key.job).collect();
    tokio::task::spawn_blocking(search).await.unwrap_or_default()
}

/// A kept directory without a pod.
pub(crate) struct KeptDirectory {
    pub(crate) job: ObjectId,
    pub(crate) path: PathBuf,
    /// The time since its last stage.
    pub(crate) age: Duration,
}

/// Lists the kept directories without a pod. Blocks.
pub(crate) fn directories(core: &Core) -> Vec<KeptDirectory> {
    let age_of = |dir: &Path| dir.join(MANIFEST_FILE).metadata().ok()?.modified().ok()?.elapsed().ok();
    let found = abandoned(core).into_iter().map(|(path, manifest, _)| (manifest.key.job, path));
    found.map(|(job, path)| KeptDirectory { job, age: age_of(&path).unwrap_or_default(), path }).collect()
}

impl Executor {
    /// Begins to store the files that the pods of earlier starts have left. Returns the attempts whose ends will be reported.
    #[inline(never)]
    pub fn recover_pods(&self) -> BoxFuture<'_, Vec<AttemptKey>> {
        Box::pin(async move {
            let core = Arc::clone(&self.core);
            let all = move || {
                without_pod(&core).into_iter().filter_map(|(dir, it, stage)| recover(&core, dir, it, stage)).collect()
            };
            tokio::task::spawn_blocking(all).await.unwrap_or_default()
        })
    }
}

/// Registers a pod without processes, and lets it end like any other. Blocks.
fn recover(core: &Arc<Core>, dir: PathBuf, manifest: Manifest, stage: Stage) -> Option<AttemptKey> {
    let Manifest { key, ref cwd, is_follower, .. } = manifest;
    let end = match if is_follower { Stage::GivenUp } else { stage } {
        Stage::Running => PodEnd::KilledByGuard,
        Stage::Exited(exit) => PodEnd::Exited(exit),
        Stage::Stopped(exit) => PodEnd::Stopped(exit),
        Stage::GivenUp => {
            warn!(job = %key.job, dir = %cwd.display(), "files of --out are not stored, and stay until their job expires");
            return None;
        }
        Stage::Warm => {
            let (core, (pod, _)) = (Arc::clone(core), pod_of(core, dir.clone(), manifest, stage));
            pod.session.revoke();
            // The directory belongs to the worker, and not to its first pod.
            pod.take_work_dir();
            Arc::clone(&core).tasks.spawn(async move {
                Box::pin(left_files::keep_in(&core, &Arc::new(pod), dir.clone(), key, "")).await;
                // This fails only while the runtime ends.
                let _ = tokio::task::spawn_blocking(move || crate::caches::remove_dir(&dir)).await;
            });
            return None;
        }
    };
    let (pod, start) = pod_of(core, dir, manifest, stage);
    let pod = core.registry.add(key, pod)?;
    core.tasks.spawn(ending::end_pod(Arc::clone(core), pod, start, end));
    Some(key)
}

/// Returns a pod without processes for the kept directory of an attempt, to read its files with the job's rights. Blocks.
pub(super) fn reopen(core: &Core, key: AttemptKey) -> Option<Pod> {
    let left = core.caches.left.directories(Some(key.job)).into_iter();
    let mut left =
        left.filter_map(|dir| Manifest::read(&dir.path).map(|(manifest, stage)| (dir.path, manifest, stage)));
    let is_wanted = |(_, manifest, _): &(PathBuf, Manifest, Stage)| manifest.key == key;
    let (dir, mut manifest, stage) = left.find(is_wanted).or_else(|| abandoned(core).into_iter().find(is_wanted))?;
    if Isolation::of(&manifest.spec) == Isolation::OwnUser && manifest.cwd.starts_with(&dir) {
        // Only this group may enter the directory. Files of other users are no outputs of such a job.
        manifest.user.iter_mut().for_each(|(_, _, groups)| groups.push(getegid().as_raw()));
    }
    let (pod, _) = pod_of(core, dir, manifest, stage);
    pod.session.revoke();
    Some(pod)
}

fn pod_of(core: &Core, dir: PathBuf, manifest: Manifest, stage: Stage) -> (Pod, PodStart) {
    let (rights, Manifest { key, spec, cwd, inputs, is_first, .. }) = (manifest.rights(), manifest);
    let (node, logs, limit) = (key.claim.actor.node, core.layout.attempt(key), core.config.log_limit_bytes);
    // The files of a log that was never closed may lack what the record has.
    let log = (stage != Stage::Running).then(|| AttemptLog::open_ended(logs.clone(), limit).ok()).flatten();
    let log = log.unwrap_or_else(|| AttemptLog::of_job(logs.with_added_extension("recovered"), limit, &spec));
    let submission = Arc::new(Submission::new(spec, Timestamp(0), node, Vec::new()));
    let fence = Fence::new(0, node);
    let start = PodStart {
        key,
        number: 0,
        fence,
        submission,
        checkpoint: None,
        stored_checkpoint: None,
        saved_files: Vec::new(),
        gpus: None,
        rank: None,
        threads: None,
        flow: None,
    };
    let (session, token) = core.pod_api.open_session(key, None);
    let mut pod = Pod::new(&start, session, token, log, None);
    pod.is_recovered = true;
    pod.continues = !is_first && !inputs.is_empty();
    (pod.facts.cwd, pod.matching_inputs) = (cwd.into(), inputs.into());
    rights.into_iter().for_each(|rights| pod.sandbox.set_user(rights));
    pod.keep_work_dir(WorkDir::kept(dir));
    (pod, start)
}
