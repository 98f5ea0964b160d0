//! Starts the process of a pod, with its user, directories, environment and limits.
//!
//! - All functions here block. `process` calls them on a thread for such work, and then supervises the process.
//! - Paths that the job names are looked up with the rights of the job.
//! - The node looks up programs itself, not through the C library. So it can say exactly what is missing.

pub(super) mod account;
mod cache_access;
pub(super) mod environment;
pub(super) mod failure;
pub(super) mod gpu_access;
pub(super) mod hook_output;
mod hook_script;
pub(super) mod name_service;
pub(super) mod permits;
pub(super) mod pod_access;
pub(crate) mod start_dir;
pub(super) mod temporary_dir;

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, TryLockError};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use rustix::io::Errno;

use self::account::{Account, AccountError, Identity};
use self::cache_access::CacheAccess;
use self::failure::{could_not_start, node_cannot_start};
use self::gpu_access::GpuVariables;
use self::start_dir::{HIDDEN_PATH_REASON, MAX_PATH_DIRS, StartDir};
use super::cgroups::cgroup_entry::CgroupJoin;
use super::cgroups::open_cgroup::OpenCgroup;
use super::cgroups::pod_cgroups::{self, CgroupLimits, PodCgroup, PodCgroups};
use super::context::Core;
use super::drivers::job_tasks;
use super::drivers::process::{Spawned, kill};
use super::drivers::workers;
use super::files::work_dirs::{WorkDir, paths_below};
use super::files::{data_mounts, is_shared};
use super::output::streams;
use super::output::streams::ThreadCount;
use super::pod::Pod;
use super::processor;
use super::ranks;
use super::reaping::guard::GuardProgram;
use super::reaping::pod_marker::PodMarker;
use super::sandbox::data_mounts::DataMounts;
use super::sandbox::isolation::Isolation;
use super::sandbox::planted_paths::OtherUsers;
use super::sandbox::private_mounts::PrivateMounts;
use super::sandbox::steps::{self, Mounts, Process, StartSteps};
use super::sandbox::user_locks;
use super::software;
use super::tunnels::entrance::Surroundings;
use super::tunnels::process_io::ProcessIo;
use super::tunnels::pty::give_terminal;
use crate::files::unstored::{self, Stage};
use flockwork_io::crash_points::{self, CrashPoint};
use flockwork_io::private;
use flockwork_model::blob::Blob;
use flockwork_model::notes::{Note, NoteKind};
use flockwork_model::pod::{PodEnd, PodStart};
use flockwork_model::spec::{Driver, ISOLATED_USER, Limit, OnPartition, Spec};
use flockwork_model::trace::Span;

/// Why the node cannot enforce a job's limit of processes.
const PROCESS_LIMIT_UNAVAILABLE: &str = "the limit of processes has no effect for root on this node, because it \
     cannot make a pids control group: run the job as another user (--user) or remove the limit";

/// Why a person with too many [threads](streams::OutputThreads) can start no job.
const LOCKED_OUTPUTS: &str = "a job of the same person keeps the outputs of many ended jobs locked: cancel that job";

/// Why an exclusive job does not start: another node may run it already.
pub(super) const NODE_WAS_FROZEN: &str = "this node was frozen before the pod started";

/// Creates the pod's work directory, unless it exists already, and starts the pod's process. Blocks.
pub(super) fn spawn(
    core: &Core,
    pod: &Pod,
    start: &PodStart,
    saved: Option<&Blob>,
    work_dir: Option<WorkDir>,
) -> Result<Spawned, PodEnd> {
    let spec = &start.submission.spec;
    let work_dir = work_dir.map_or_else(|| core.work_dirs.take(spec), Ok)?;
    let places =
        AttemptPaths { checkpoint: work_dir.checkpoint_file(), result: work_dir.result_file(), tmp: work_dir.own() };
    let (own, mut variables) = (work_dir.own(), job_variables(core, pod, start, places));
    let (account, exchange) = (account_of(core, pod, spec, &work_dir), work_dir.exchange());
    let (mut owned, checkpoint_file) = (vec![work_dir.own(), work_dir.exchange()], work_dir.checkpoint_file());
    let above = [core.work_dirs.pool_for(spec).dir().to_owned(), work_dir.path().to_owned()];
    let levels = work_dir.levels();
    pod.keep_work_dir(work_dir);
    if start.stored_checkpoint.is_some() {
        owned.extend(checkpoint_file.parent().into_iter().flat_map(paths_below));
    }
    if let Some(saved) = saved {
        private::write(&checkpoint_file, saved.bytes())
            .map_err(|error| node_cannot_start(&format!("the checkpoint cannot be written: {error}")))?;
        owned.push(checkpoint_file);
    }
    if let Some((path, text)) = hook_script::of(spec) {
        hook_script::write(&own, path, text).map_err(|error| {
            let why = format!("the script {path} cannot be written: {error}");
            if error.kind() == ErrorKind::InvalidFilename { could_not_start(126, why) } else { node_cannot_start(&why) }
        })?;
        owned.extend(paths_below(&own));
    }
    let host_file = ranks::variables::write_files(start, &exchange);
    owned.extend(
        host_file.map_err(|error| node_cannot_start(&format!("the file with the hosts cannot be written: {error}")))?,
    );
    let account = account?;
    let access = pod_access::variables(&core.config, &pod.api_token, start.key.job, spec, account.is_some())?;
    let mut mounts = None;
    if let Some(account) = &account {
        pod.sandbox.set_user(account.rights.clone());
        if spec.has_input_files() || spec.checkpoint.is_some() {
            // The owner of shared data could change it for all jobs.
            owned.extend(paths_below(&own).into_iter().filter(|path| spec.data.is_empty() || !is_shared(path)));
        }
        let reachable = || allow_traversal(&above).and_then(|()| allow_traversal(&levels));
        if let Err(error) = account.rights.identity.owns(&owned).and_then(|()| reachable()) {
            return Err(could_not_start(126, format!("this node cannot run the job as another user: {error}")));
        }
        if pod.sandbox.isolation() >= Isolation::Confined {
            let [_, work_dir] = &above;
            mounts = PrivateMounts::prepare(account, work_dir)
                .map_err(|error| node_cannot_start(&format!("cannot create the job's own /tmp: {error}")))?;
        }
    }
    let cache = CacheAccess::prepare(core, pod, spec, &above[1], mounts.as_mut())
        .map_err(|error| node_cannot_start(&format!("cannot create the job's cache directory: {error}")))?;
    variables.push(("FLOCKWORK_CACHE_DIR", cache.dir.clone().into()));
    variables.extend(pod.worker.far_end().map(|socket| (workers::SOCKET_VARIABLE, socket.to_string().into())));
    let data = DataMounts::prepare(&data_mounts(pod, spec, &own))
        .map_err(|error| could_not_start(126, format!("the data of the job cannot be mounted: {error}")))?;
    let mounts = Mounts { private: mounts, data };
    let node = core.node_name();
    let uid =
        account.as_ref().map_or_else(|| rustix::process::geteuid().as_raw(), |account| account.rights.identity.uid);
    let tokens = core.config.credentials.as_ref().map(|credentials| credentials.tokens_ever_made());
    let others = tokens.and_then(|tokens| OtherUsers::new(uid, tokens, &core.launching.names));
    let choose = || {
        let others = others.as_ref();
        let start_dir = StartDir::choose(spec, &own, node, others, mounts.private.is_some());
        let mut search_paths = others.map(|others| others.safe_search_paths(spec)).unwrap_or_default();
        start_dir::hide_lacked_origin(spec, &mut search_paths);
        (start_dir, search_paths)
    };
    let (chosen, safe_paths) = match &account {
        Some(account) => account
            .rights
            .look_up(choose)
            .map_err(|error| node_cannot_start(&format!("this node cannot look up the working directory: {error}")))?,
        None => choose(),
    };
    let mut start_dir = chosen.map_err(|why| {
        pod.add_note(Note::new(NoteKind::UnusableDirectory, &why).with_paths(&spec.cwd));
        could_not_start(126, why)
    })?;
    let is_displaced = start_dir.instead_because.is_some();
    let tmp = temporary_dir::prepare(spec, &above[1], pod.sandbox.user(), mounts.private.is_some(), is_displaced)
        .map_err(|error| node_cannot_start(&format!("cannot create the job's TMPDIR: {error}")))?;
    variables.extend(start.rank.as_ref().map(|_| ("FLOCKWORK_RANK_TMPDIR", tmp.clone().into())));
    let path = search_path(core, spec, &safe_paths);
    let launch = Launch {
        core,
        pod,
        start,
        account,
        variables,
        access,
        path,
        safe_paths,
        others,
        mounts,
        cache,
        own: &own,
        tmp,
    };
    let mut launched = launch.start_in(&start_dir.path);
    if let (Err(NotStarted::NoEntry(user)), Some(cwd)) = (&launched, &spec.cwd)
        && spec.cwd_optional
        && !spec.needs_cwd_origin()
        && start_dir.instead_because.is_none()
    {
        start_dir = StartDir::instead_of(cwd, &own, &format!("cannot be entered by `{user}`"), node);
        launched = launch.start_in(&start_dir.path);
    }
    // `cwd` is set only here.
    let _ = pod.facts.cwd.set(start_dir.path.clone());
    if start_dir.path == own {
        unstored::record(pod, start.key, Stage::Running);
    }
    if let Some(why) = start_dir.instead_because {
        // `displaced` is set only here.
        let _ = pod.facts.displaced.set(why);
    }
    launched.map_err(|why| match why {
        NotStarted::NoEntry(user) if start_dir.path == own => could_not_start(
            126,
            format!(
                "`{user}` may not enter {}: start the node with a --data-dir that other users can reach",
                own.display()
            ),
        ),
        NotStarted::NoEntry(user) => {
            could_not_start(126, format!("`{user}` may not enter {}", start_dir.path.display()))
        }
        NotStarted::Ended(end) => end,
    })
}

/// Returns the user who runs the pod. `None` for the user of the node.
///
/// Only root can isolate processes, so they run as the user of the node if that is not root. Containers are isolated in
/// any case.
pub(super) fn account_of(core: &Core, pod: &Pod, spec: &Spec, work_dir: &WorkDir) -> Result<Option<Account>, PodEnd> {
    match spec.user.as_deref() {
        None => Ok(None),
        Some(ISOLATED_USER) if spec.driver == Driver::Process && !rustix::process::geteuid().is_root() => Ok(None),
        Some(ISOLATED_USER) => {
            let is_taken = |uid| core.registry.any(|pod| pod.sandbox.os_user().is_some_and(|u| u.uid == uid));
            let (home, cannot_lock) = (work_dir.own(), OnceCell::new());
            let take = |uid| match (!is_taken(uid)).then(|| user_locks::lock(uid, &home)) {
                Some(Ok(lock)) => pod.sandbox.keep_user_lock(lock),
                Some(Err(TryLockError::Error(error))) => {
                    cannot_lock.get_or_init(|| format!("cannot reserve an OS user in {}: {error}", user_locks::DIR));
                    false
                }
                Some(Err(TryLockError::WouldBlock)) | None => false,
            };
            let account = Account::isolated(core.origin.start, work_dir.number(), &home, take);
            let reason = cannot_lock.get().map_or("other attempts have all OS users of this machine", String::as_str);
            let account = account.ok_or_else(|| node_cannot_start(reason))?;
            pod.sandbox.announce_user(account.rights.identity.uid, spec.submitted_by.clone());
            Ok(Some(account))
        }
        Some(user) => Account::of(user, &core.launching.names).map(Some).map_err(|error| match error {
            AccountError::Invalid(why) => could_not_start(126, why),
            AccountError::Unavailable(why) => node_cannot_start(&format!("this node cannot look up `{user}`: {why}")),
        }),
    }
}

/// Everything that is needed to start a pod's process, except the directory.
struct Launch<'a> {
    core: &'a Core,
    pod: &'a Pod,
    start: &'a PodStart,
    account: Option<Account>,
    variables: Vec<(&'static str, OsString)>,
    /// Secrets, and the token for the HTTP interface.
    access: Vec<(String, String)>,
    /// The value of `PATH`.
    path: OsString,
    /// The values that replace search paths of the job, because the jobs of `others` may control some entries.
    safe_paths: BTreeMap<&'static str, String>,
    others: Option<OtherUsers<'a>>,
    mounts: Mounts,
    cache: CacheAccess,
    /// The job's directory within the attempt's work directory.
    own: &'a Path,
    /// The value of `TMPDIR`.
    tmp: PathBuf,
}

/// The node's ends of the standard streams of a process.
enum NodeEnds {
    Pipes { stdin: Option<OwnedFd>, outputs: [OwnedFd; 2] },
    Terminal(ProcessIo),
}

/// Why a process did not start.
enum NotStarted {
    /// This user has no permission to enter the working directory.
    NoEntry(String),
    Ended(PodEnd),
}

impl From<PodEnd> for NotStarted {
    fn from(end: PodEnd) -> Self {
        Self::Ended(end)
    }
}

impl Launch<'_> {
    /// Starts the process in the directory `cwd`.
    fn start_in(&self, cwd: &Path) -> Result<Spawned, NotStarted> {
        let Self { core, pod, start, .. } = *self;
        let spec = &start.submission.spec;
        let (identity, isolation) = (pod.sandbox.user(), pod.sandbox.isolation());
        let runs_tasks =
            spec.array.as_ref().map(|_| job_tasks::command(core.config.guard == GuardProgram::ThisProgram));
        let words = runs_tasks.as_ref().unwrap_or(&spec.command);
        let work_dir = spec.software.as_ref().and_then(|_| pod.work_dir_path());
        let wrapped = work_dir.map(|dir| software::wrap(core, &dir, Some(start.submission.submitted_at), words));
        let Some((name, arguments)) = wrapped.as_ref().unwrap_or(words).split_first() else {
            return Err(could_not_start(126, "there is no command to run".to_owned()).into());
        };
        self.refuse_planted_program(cwd)?;
        let path = &self.path;
        // A path is checked only if it cannot be executed, which is rare.
        let program = if name.contains('/') { cwd.join(name) } else { self.find_program(name, path, cwd)? };

        // The node may be allowed to execute a program that the user may not. So the user's process searches `PATH`
        // itself.
        let is_looked_up = identity.is_some() && !name.contains('/');
        let mut command = Command::new(if is_looked_up { Path::new(name) } else { &program });
        command.args(arguments);
        self.set_environment(&mut command, path);
        let cannot = |error| node_cannot_start(&format!("this node cannot start another process: {error}"));
        let threads = identity.map(|_| {
            let count = core.sandboxing.output_threads.count_of(spec.submitted_by.as_deref(), core.config.slots);
            count.ok_or_else(|| could_not_start(126, LOCKED_OUTPUTS.to_owned()))
        });
        let (streams, ends) = self.open_streams(&mut command, threads.transpose()?).map_err(cannot)?;
        if let Some(count) = core.cgroups.oom_kills.recent_count() {
            // `memory_kills` is set only here.
            let _ = pod.facts.memory_kills.set(count);
        }
        let (control, join) = control_group(core, start, identity, isolation)?.unzip();
        let (shares, mounts) = (core.sandboxing.shares, self.mounts.clone());
        let steps = match StartSteps::new(spec, pod, shares, join, Process::First(mounts), cwd) {
            Ok(steps) => steps,
            Err(error) => {
                control.map(PodCgroup::end);
                return Err(cannot(error).into());
            }
        };
        let watched_dir = control.as_ref().filter(|_| isolation >= Isolation::Apart).and_then(PodCgroup::unified_dir);
        let watched = watched_dir.and_then(|dir| OpenCgroup::open(dir).ok());
        let leased = spec.on_partition == OnPartition::Pause;
        crash_points::pass(CrashPoint::Launch);
        if leased && core.was_frozen(pod) {
            control.map(PodCgroup::end);
            return Err(node_cannot_start(NODE_WAS_FROZEN).into());
        }
        let spawn = || steps.start(&command, name, streams);
        let started = core.reaping.children.start(spawn, |leader| Some(leader.as_raw_nonzero().get().cast_unsigned()));
        // From here on, the process id can belong to another process.
        pod.sandbox.starting.end();
        let group = match started {
            Ok(leader) => leader,
            Err(error) => {
                control.map(PodCgroup::end);
                let failure = match &spec.user {
                    Some(user) if steps::is_refused_entry(&error) => return Err(NotStarted::NoEntry(user.clone())),
                    Some(user) if error.kind() == ErrorKind::PermissionDenied => {
                        could_not_start(126, format!("`{user}` may not execute {}: {error}", program.display()))
                    }
                    _ if self.mounts.private.is_some() && PrivateMounts::hides_path(&program) => {
                        could_not_start(127, format!("{} {HIDDEN_PATH_REASON}: send it with --in", program.display()))
                    }
                    _ => spawn_failure(&error, name, &program),
                };
                let is_the_jobs = matches!(failure, PodEnd::CouldNotStart { .. });
                return Err(self.find_program(name, path, cwd).err().filter(|_| is_the_jobs).unwrap_or(failure).into());
            }
        };
        crash_points::pass(CrashPoint::Spawn);
        let mark = PodMarker { origin: core.origin.clone(), key: start.key };
        core.reaping.guard.add(group, leased.then_some(&mark));
        if leased && core.was_frozen(pod) {
            // The node was frozen before the guard knew the pod.
            kill(group);
        }
        let environment = command.get_envs().filter_map(|(name, value)| Some((name.into(), value?.into()))).collect();
        let has_own_mounts = self.mounts.private.is_some() || self.mounts.data.is_some();
        let around =
            Surroundings { environment, cwd: cwd.into(), cgroup: control.clone(), has_own_mounts, marker: mark };
        pod.entrance.surroundings.get_or_init(|| Arc::new(around));
        let mut spawned = match ends {
            NodeEnds::Pipes { stdin, outputs } => Spawned::new(group, stdin, outputs, control),
            NodeEnds::Terminal(terminal) => {
                pod.entrance.hand_over(terminal);
                Spawned::without_outputs(group, control)
            }
        };
        spawned.watched = watched;
        Ok(spawned)
    }

    /// Refuses a job whose command names a file that the job of another person may have created.
    fn refuse_planted_program(&self, cwd: &Path) -> Result<(), PodEnd> {
        let spec = &self.start.submission.spec;
        // The tasks of one job can have different programs, whose names are not known here.
        let is_path = |name: &&String| name.contains('/') && !(spec.array.is_some() && name.contains('{'));
        let (Some(others), Some(name)) = (&self.others, spec.command.first().filter(is_path)) else { return Ok(()) };
        let check = || others.may_control(&cwd.join(name));
        match self.account.as_ref().map_or_else(|| Ok(check()), |account| account.rights.look_up(check)) {
            Ok(false) => Ok(()),
            Ok(true) => Err(could_not_start(
                127,
                format!("`{name}` does not exist on this node, or belongs to the jobs of another person"),
            )),
            Err(error) => Err(node_cannot_start(&format!("this node cannot look up `{name}`: {error}"))),
        }
    }

    /// Returns the standard streams of the process, and their other ends.
    fn open_streams(
        &self,
        command: &mut Command,
        threads: Option<ThreadCount>,
    ) -> io::Result<([OwnedFd; 3], NodeEnds)> {
        let (spec, is_of_other_user) = (&self.start.submission.spec, self.account.is_some());
        if let Some(terminal) = self.pod.entrance.terminal() {
            let (mut of_job, terminal) =
                give_terminal(command, terminal, self.pod.sandbox.user(), self.pod.entrance.ended())?;
            if let Some(stdin) = &spec.stdin {
                of_job[0] = streams::input(&stdin.0)?.into();
            }
            return Ok((of_job, NodeEnds::Terminal(terminal)));
        }
        let mut stdin: Option<OwnedFd> = None;
        let input: OwnedFd = match spec.stdin.as_ref().filter(|stdin| !stdin.0.is_empty()) {
            _ if spec.array.is_some() => job_tasks::input(spec)?.into(),
            Some(stdin) if is_of_other_user => streams::input(&stdin.0)?.into(),
            Some(_) => {
                let (reader, writer) = io::pipe()?;
                stdin = Some(writer.into());
                reader.into()
            }
            None => self.core.launching.dev_null.try_clone()?.into(),
        };
        let [stdout, stderr] = streams::outputs(threads, self.pod.sandbox.user())?;
        Ok(([input, stdout.1, stderr.1], NodeEnds::Pipes { stdin, outputs: [stdout.0, stderr.0] }))
    }

    /// Finds the program file with the rights of the job. See [`find_program`].
    fn find_program(&self, name: &str, path: &OsStr, cwd: &Path) -> Result<PathBuf, PodEnd> {
        // Everyone sees why a job failed, but only its owner sees its variables.
        let spec = &self.start.submission.spec;
        let is_hidden = spec.env.contains_key("PATH") || spec.submitter_env.contains_key("PATH");
        let find = || find_program(name, path, cwd, is_hidden);
        let Some(account) = &self.account else { return find() };
        let cannot = |error: io::Error| Err(could_not_start(126, format!("cannot look up `{name}`: {error}")));
        account.rights.look_up(find).unwrap_or_else(cannot)
    }

    /// Sets the environment. If a variable is set twice, the later value counts.
    fn set_environment(&self, command: &mut Command, path: &OsStr) {
        let spec = &self.start.submission.spec;
        command.env_clear();
        let launching = &self.core.launching;
        let of_login = launching.login_variables.get_or_init(|| account::missing_login_variables(&launching.names));
        command.envs(of_login.iter().cloned()).envs(environment::shared_threads(self.start));
        command.envs(self.core.launching.inherited_environment.iter().map(|(name, value)| (name, value)));
        if let Some(account) = &self.account {
            account.set_user_variables(command);
        }
        // A job of another user has no access by the address alone. It may have addresses and a token of its own.
        if let Some(addr) = self.core.config.client_addr.filter(|_| self.account.is_none()) {
            command.env("FLOCKWORK_ADDR", addr.to_string());
        }
        self.cache
            .set_tool_variables(command, self.account.is_none() || self.pod.sandbox.isolation() < Isolation::OwnUser);
        command.env("TMPDIR", &self.tmp).envs(environment::defaults_for_programs(self.start)).envs(&spec.submitter_env);
        if self.start.rank.is_some() {
            let result = self.pod.result_file().unwrap_or_default();
            command.envs(ranks::variables::defaults(self.start, result.parent().unwrap_or(self.own)));
        }
        let gpus = GpuVariables::of_process(self.start);
        command.envs(gpus.defaults).envs(spec.variables()).envs(gpus.fixed).envs(environment::slurm_limits(self.start));
        for (name, list) in &self.safe_paths {
            // For some programs, an empty list means the working directory.
            if list.is_empty() {
                command.env_remove(name)
            } else {
                command.env(name, list)
            };
        }
        command.env("PATH", path);
        command.envs(self.access.iter().map(|(name, value)| (name, value)));
        command.envs(self.variables.iter().map(|(name, value)| (name, value)));
        if self.start.rank.as_ref().is_some_and(|rank| rank.number == 0) {
            // With this list, `flockwork pod rsh` and `srun` see which variables a script has removed.
            let names = command.get_envs().map(|(name, _)| name).collect::<Vec<_>>().join(OsStr::new("="));
            command.env("FLOCKWORK_INITIAL_VARIABLES", names);
        }
    }
}

/// The job's own `PATH`. Without one, the submitter's directories followed by those of this node.
fn search_path(core: &Core, spec: &Spec, safe_paths: &BTreeMap<&str, String>) -> OsString {
    let of_job = safe_paths.get("PATH").or_else(|| spec.env.get("PATH")).or_else(|| spec.submitter_env.get("PATH"));
    if let Some(path) = of_job.filter(|_| spec.env.contains_key("PATH")) {
        return path.into();
    }
    let of_node =
        core.launching.inherited_environment.iter().find(|(name, _)| *name == "PATH").map(|(_, path)| path.as_os_str());
    start_dir::search_path(of_job.map(String::as_str), of_node.unwrap_or_default())
}

/// Creates the pod's control group if the job has limits that need one.
fn control_group(
    core: &Core,
    start: &PodStart,
    identity: Option<Identity>,
    isolation: Isolation,
) -> Result<Option<(PodCgroup, CgroupJoin)>, PodEnd> {
    let spec = &start.submission.spec;
    let processes = spec.limits.get(&Limit::Processes).copied().filter(|_| account::is_beyond_limits(identity));
    if processes.is_some() && !core.cgroups.of_pods.as_ref().is_some_and(PodCgroups::can_count_processes) {
        return Err(could_not_start(126, PROCESS_LIMIT_UNAVAILABLE.to_owned()));
    }
    let among_others = (identity.is_some() && isolation >= Isolation::Apart).then_some(core.sandboxing.shares.memory);
    let bounds = CgroupLimits {
        cpu_quota_us: pod_cgroups::cpu_quota_us(spec, isolation),
        memory: spec.memory,
        processes,
        among_others,
    };
    let is_needed = spec.cpus.millis > 0 || spec.memory.bytes > 0 || processes.is_some() || among_others.is_some();
    let Some(groups) = core.cgroups.of_pods.as_ref().filter(|_| is_needed) else { return Ok(None) };
    let wrong =
        |error: io::Error| node_cannot_start(&format!("this node cannot make a control group for the job: {error}"));
    let group = groups.make(&pod_cgroups::name_of(&start.key), bounds).map_err(wrong)?;
    match group.prepare_join(among_others.is_some()) {
        Ok(join) => Ok(Some((group, join))),
        Err(error) => {
            group.end();
            Err(wrong(error))
        }
    }
}

/// Lets other users pass through these directories without listing them.
fn allow_traversal(dirs: &[PathBuf]) -> io::Result<()> {
    for dir in dirs {
        let mode = fs::metadata(dir)?.permissions().mode();
        fs::set_permissions(dir, fs::Permissions::from_mode(mode & !0o066 | 0o011))?;
    }
    Ok(())
}

/// Paths of the attempt's own files, as the job sees them.
pub(super) struct AttemptPaths {
    pub(super) checkpoint: PathBuf,
    pub(super) result: PathBuf,
    pub(super) tmp: PathBuf,
}

/// The variables that describe the attempt to the job. They replace variables of the same name in the
/// job's own environment.
pub(super) fn job_variables(
    core: &Core,
    pod: &Pod,
    start: &PodStart,
    places: AttemptPaths,
) -> Vec<(&'static str, OsString)> {
    let (mark_name, mark) = PodMarker { origin: core.origin.clone(), key: start.key }.variable();
    let task = start.submission.task_of;
    let array = task.map(|task| ("FLOCKWORK_ARRAY", task.array.to_string().into()));
    // A job that was submitted as a part of another trace stays there.
    let traceparent = (!start.submission.spec.env.contains_key("TRACEPARENT")).then(|| {
        let trace = task.map_or(start.key.job, |task| task.array);
        let span = Span::of_attempt(trace, task.map(|task| task.number), start.number, core.node_name());
        ("TRACEPARENT", span.in_flow(start.flow).to_string().into())
    });
    let exchange = places.result.parent();
    let of_rank = start.rank.as_ref().zip(exchange).map(|(rank, exchange)| ranks::variables::fixed(rank, exchange));
    let variables = [
        (mark_name, mark.into()),
        ("FLOCKWORK_JOB_ID", start.key.job.to_string().into()),
        ("FLOCKWORK_JOB_NAME", start.submission.spec.name.clone().unwrap_or_default().into()),
        ("FLOCKWORK_ATTEMPT", start.number.to_string().into()),
        ("FLOCKWORK_FENCE", start.fence.to_string().into()),
        ("FLOCKWORK_NODE", core.node_name().into()),
        ("FLOCKWORK_POD_URL", core.pod_api.url().into()),
        ("FLOCKWORK_POD_TOKEN", pod.token.clone().into()),
        ("FLOCKWORK_CHECKPOINT_FILE", places.checkpoint.into()),
        ("FLOCKWORK_RESULT_FILE", places.result.into()),
        ("FLOCKWORK_TMPDIR", places.tmp.into()),
    ];
    let spec = &start.submission.spec;
    let is_set = |name: &str| {
        spec.env.contains_key(name) || spec.submitter_env.contains_key(name) || spec.secrets.iter().any(|it| it == name)
    };
    let of_node = core.launching.chosen_environment.iter().filter(|(name, _)| !is_set(name));
    of_node.cloned().chain(variables).chain(array).chain(traceparent).chain(of_rank.into_iter().flatten()).collect()
}

/// Finds the program file for `name` by the rules of `execvp`. A name with a slash is a path relative to the working
/// directory. Any other name is searched in the directories of `path`. The error names them, unless `is_hidden`.
pub(crate) fn find_program(name: &str, path: &OsStr, cwd: &Path, is_hidden: bool) -> Result<PathBuf, PodEnd> {
    if name.contains('/') {
        let program = cwd.join(name);
        return match check_program(&program) {
            Usable::Yes => Ok(program),
            Usable::Missing => Err(could_not_start(127, format!("`{name}` does not exist on this node"))),
            Usable::No(why) => Err(could_not_start(126, format!("`{name}` cannot be executed: {why}"))),
        };
    }
    let mut refused = None;
    for dir in std::env::split_paths(path).take(MAX_PATH_DIRS) {
        let program = cwd.join(dir).join(name);
        match check_program(&program) {
            Usable::Yes => return Ok(program),
            Usable::Missing => {}
            Usable::No(why) => refused = refused.or(Some((program, why))),
        }
    }
    match refused {
        Some((program, why)) => Err(could_not_start(126, format!("`{}` cannot be executed: {why}", program.display()))),
        None => {
            let path = if is_hidden { "the PATH of the job".into() } else { path.to_string_lossy() };
            Err(could_not_start(127, format!("no program `{name}` on this node; searched in {path}")))
        }
    }
}

enum Usable {
    Yes,
    Missing,
    No(String),
}

fn check_program(program: &Path) -> Usable {
    match fs::metadata(program) {
        Ok(metadata) if metadata.is_dir() => Usable::No("it is a directory".to_owned()),
        Ok(_) if account::may_execute(program) => Usable::Yes,
        Ok(_) => Usable::No("it is not marked as executable".to_owned()),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Usable::Missing,
        Err(error) => Usable::No(error.to_string()),
    }
}

/// Decides whether the node or the job caused a failed start. Unknown errors count as the job's: otherwise a job that
/// no node can start would be retried on one node after the other without end.
fn spawn_failure(error: &io::Error, name: &str, program: &Path) -> PodEnd {
    match Errno::from_io_error(error) {
        Some(Errno::AGAIN | Errno::NOMEM | Errno::MFILE | Errno::NFILE) => {
            node_cannot_start(&format!("this node cannot start another process: {error}"))
        }
        // The program file exists, since it was found a moment ago. So its interpreter or loader is missing.
        Some(Errno::NOENT) => could_not_start(
            127,
            format!("{} exists, but not the interpreter or loader that it names", program.display()),
        ),
        Some(Errno::NOEXEC) => could_not_start(
            126,
            format!(
                "`{name}` is neither a program for this machine nor a script that begins with #!; {}",
                processor::advice()
            ),
        ),
        Some(Errno::TOOBIG) => {
            could_not_start(126, format!("arguments and environment are too long for `{name}`: {error}"))
        }
        _ => could_not_start(126, format!("`{name}` cannot be executed: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lack_of_resources_counts_as_a_failure_of_the_node() {
        let end = |errno: Errno| spawn_failure(&errno.into(), "x", Path::new("/bin/x"));
        for errno in [Errno::AGAIN, Errno::NOMEM, Errno::MFILE, Errno::NFILE] {
            assert!(matches!(end(errno), PodEnd::NodeCannotStart { .. }), "{errno}");
        }
        for (errno, expected) in [(Errno::NOENT, 127), (Errno::NOEXEC, 126), (Errno::ACCESS, 126)] {
            assert!(matches!(end(errno), PodEnd::CouldNotStart { code, .. } if code == expected), "{errno}");
        }
    }
}
