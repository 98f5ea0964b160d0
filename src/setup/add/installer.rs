//! Installs the program and the service on a host of `flockwork add`, and waits until the node is ready.
//!
//! - The checks come first, so a refused host keeps its program and its settings.
//! - A running node is left alone. A new program or new options apply from its next start.
//! - The data directory and the addresses stay until they are given again. A warning names each dropped option.
//! - A node that is stopping starts again after its end.
//! - If a new node cannot start, nothing stays that would start it again.
//! - The installer finishes even if the connection breaks.

use std::fs;
use std::io::{BufRead, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use super::{detached, host_addresses, login_shell, membership, node_options, own_node, tools, uninstaller};
use flockwork_client::output::error::{Failure, Kind, exit};
use flockwork_client::output::render::{note, now};
use flockwork_client::session::Session;
use flockwork_io::{binary, private};
use serde_json::Value;

use super::footprint::Footprint;
use super::launcher::{parse_invite, with_settings};
use super::messages::{InstallAnswer, InstallRequest, MARKER, Request, RunningNode, ServiceKind, Survey};
use super::node_options::MergedOptions;
use super::service_files::{ServiceFiles, ServiceSettings, cannot_write};
use super::systemd::{self, Systemd};
use crate::local::node_process::Announcement;
use crate::node::remembered;

/// How long a node may take to become ready.
const READY_TIMEOUT: Duration = Duration::from_mins(2);
/// How long the journal may take to show the error of a node that has ended.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Answers the requests on standard input, and returns the exit code for the last one.
pub(super) fn install(session: &dyn Fn() -> Result<Session, Failure>) -> u8 {
    let mut code = exit::FAILED;
    for line in std::io::stdin().lock().lines().map_while(Result::ok) {
        let answer = answer(&line, session);
        code = if answer.is_ok() { exit::SUCCESS } else { exit::FAILED };
        let answer = answer.unwrap_or_else(|Failure { message, hint, .. }| InstallAnswer::Failed { message, hint });
        if writeln!(std::io::stdout(), "{MARKER}{}", serde_json::to_string(&answer).unwrap_or_default()).is_err() {
            return exit::FAILED;
        }
    }
    code
}

fn answer(line: &str, session: &dyn Fn() -> Result<Session, Failure>) -> Result<InstallAnswer, Failure> {
    let request = serde_json::from_str(line)
        .map_err(|error| Failure::usage(format!("standard input has no request of `flockwork add`: {error}")))?;
    let done = |()| InstallAnswer::Done(Vec::new());
    match request {
        Request::Survey { options } => survey(options).map(InstallAnswer::Survey),
        Request::Token { name } => own_node::admin_token(&name, session).map(InstallAnswer::Token),
        Request::Restart => own_node::restart().map(done),
        Request::Inspect => uninstaller::inspect().map(InstallAnswer::Installation),
        Request::Stop { release, purge } => uninstaller::stop(release, purge).map(done),
        Request::Remove { caller } => uninstaller::remove(caller).map(InstallAnswer::Done),
        Request::Install(request) => start_node(request).map(InstallAnswer::Running),
    }
}

/// Changes nothing on the host.
pub(super) fn survey(options: Vec<String>) -> Result<Survey, Failure> {
    let files = ServiceFiles::of_user()?;
    let earlier = files.read_settings()?;
    let (mut settings, _) =
        new_settings(InstallRequest { options, ..InstallRequest::default() }, earlier.as_ref(), &files);
    settings.variables.clear();
    let mut shown = check_settings(&own_program()?, &settings, &files)?;
    let data_dir: String = serde_json::from_value(shown["data_dir"]["value"].take())?;
    let membership = membership::read(earlier.as_ref(), &files.home.join(&data_dir))?;
    Ok(Survey { membership, data_dir, ssh_ip: host_addresses::ssh_ip() })
}

fn own_program() -> Result<PathBuf, Failure> {
    std::env::current_exe().map_err(|error| failed(format!("the program's path is unknown: {error}")))
}

pub(super) fn start_node(request: InstallRequest) -> Result<RunningNode, Failure> {
    let footprint = Footprint::before_install(&ServiceFiles::of_user()?);
    let files = ServiceFiles::create()?;
    footprint.iter().try_for_each(|footprint| footprint.store(&files))?;
    // Two names of one host can be added at once.
    let lock_path = files.install_lock();
    let lock = private::file_options().append(true).create(true).open(&lock_path);
    let _lock = lock.and_then(|lock| lock.lock().map(|()| lock)).map_err(cannot_write(&lock_path))?;

    let earlier = files.read_settings()?;
    let (mut service, mut was_running) = Service::choose(&files)?;
    let gpu_choice = gpu_choice(&request, earlier.as_ref());
    let new_cluster = request.new_cluster.clone();
    let (mut settings, dropped_options) = new_settings(request, earlier.as_ref(), &files);
    let of_login = std::mem::take(&mut settings.variables);
    if was_running
        && let Some(earlier) = &earlier
        && parse_invite(&earlier.invite)?
            .zip(parse_invite(&settings.invite)?)
            .is_some_and(|(old, new)| old.cluster != new.cluster)
    {
        return Err(failed("a node of another cluster runs there").with_hint(format!(
            "remove it with `flockwork uninstall --purge`, or drain it and stop it with `{}`; then repeat the command",
            service.stop_command()
        )));
    }
    let own_program = own_program()?;
    if was_running && earlier.as_ref().is_some_and(|earlier| earlier.invite.is_empty()) {
        // The first node needs no invite, and one of another cluster would keep it from its next start.
        settings.invite.clear();
    }
    let mut shown = check_settings(&own_program, &settings, &files)?;
    if let Some(hosts) = new_cluster
        && earlier.is_none()
    {
        host_addresses::choose(&mut settings, &shown, &hosts)?;
    }
    if let Some(dir) = shown["data_dir"]["value"].as_str() {
        Footprint::note_data_dir(&files, &files.home.join(dir))?;
    }
    let inherited: Vec<String> = serde_json::from_value(shown["inherit_env"]["value"].take())?;
    settings.variables = of_login.into_iter().filter(|(name, _)| inherited.contains(name)).collect();
    settings.variables.extend(gpu_choice);
    let has_new_program = install_program(&own_program, &files.program())?;
    if let Service::Systemd(systemd, _) = service {
        systemd.write_unit()?;
    }
    files.write_settings(Some(&settings))?;
    // Only a host that was uninstalled has this file.
    let _ = fs::remove_file(files.departure());

    let begun_unix_ms = now().unix_ms();
    let started = if was_running { Ok(()) } else { service.start() };
    let mut ready = started.and_then(|()| service.wait_until_ready());
    if was_running && ready.is_err() {
        // The node was stopping, and has ended now.
        was_running = false;
        ready = service.start().and_then(|()| service.wait_until_ready());
    }
    let announcement = match ready {
        Ok(announcement) => announcement,
        Err(failure) => {
            let failure = service.logged_failure(begun_unix_ms).unwrap_or(failure);
            if let (Service::Systemd(systemd, _), None) = (&service, &earlier) {
                // The node has failed already. This only ends the restarts.
                let _ = systemd.control("stop");
            }
            files.write_settings(earlier.as_ref())?;
            return Err(failure);
        }
    };
    let at_boot = service.start_at_boot();
    let Some(Announcement { node, name, http_addr, cluster_addr, .. }) = announcement else {
        let time = flockwork_model::time::duration::format(READY_TIMEOUT);
        let dropped = dropped_options.map(|warning| format!("; {warning}")).unwrap_or_default();
        return Err(failed(format!("the node is not ready after {time}, and keeps trying{dropped}"))
            .with_hint(format!("`{}` on the host shows why", service.log_command())));
    };

    let mut warnings = Vec::new();
    if let Err(reason) = &at_boot {
        warnings
            .push(format!("the node will not start after a reboot, so repeat this command after each one: {reason}"));
    }
    let all_options = |settings: &ServiceSettings| {
        node_options::parse(&node_options::with_defaults(&settings.defaults, &settings.options))
    };
    let has_new_options = earlier.is_some_and(|earlier| all_options(&earlier) != all_options(&settings));
    for (is_new, what) in [(has_new_program, "program"), (has_new_options, "options")] {
        if was_running && is_new {
            let stop = service.stop_command();
            warnings.push(format!(
                "the node still runs with the old {what}. To switch, run `flockwork restart {name}`, which keeps its \
                 jobs. If that command fails, run `{stop}` on the host, and then repeat this one"
            ));
        }
    }
    warnings.extend(dropped_options);
    if service.kind() == ServiceKind::SystemdSystem
        && let Err(failure) = systemd::exempt_from_needrestart()
    {
        warnings.push(format!("needrestart may stop the node's jobs after an update of the system: {failure}"));
    }
    Ok(RunningNode {
        node,
        name,
        service: service.kind(),
        was_running,
        survives_reboot: at_boot.is_ok(),
        warnings,
        http: http_addr.parse().ok(),
        cluster: cluster_addr.parse().ok(),
    })
}

pub(super) fn is_service_running(files: &ServiceFiles) -> bool {
    detached::is_running(files) || Systemd::find(files).is_some_and(Systemd::is_running)
}

/// Stops the node of this machine for good. Other machines with the same home directory keep theirs.
pub(super) fn remove_service() -> Result<(), Failure> {
    let files = ServiceFiles::of_user()?;
    let has_settings = files.read_settings()?.is_some();
    let systemd = Systemd::find(&files).filter(|systemd| systemd.has_own_unit());
    // A failed install leaves a unit without settings.
    if !has_settings && (systemd.is_none() || files.is_unit_needed()) {
        return Err(Failure::new(
            Kind::NotFound,
            "this user has no service of `flockwork add` or `flockwork node --install` here",
        ));
    }
    note("stopping the node; its jobs continue elsewhere");
    detached::remove_from_crontab(&files).map_err(failed)?;
    detached::stop(&files).map_err(|error| failed(format!("cannot stop the node: {error}")))?;
    match systemd {
        Some(systemd) => systemd.control("stop").map_err(failed)?,
        None if files.read_announcement().is_some_and(|node| systemd::is_in_unit(node.pid)) => {
            return Err(failed("the node is still running, because this command cannot reach its systemd unit")
                .with_hint("log in as this user, for example over SSH, and repeat the command"));
        }
        None => {}
    }
    if has_settings {
        files.write_settings(None)?;
    }
    if !files.is_unit_needed() {
        Systemd::remove_unit(&files)?;
    }
    Ok(())
}

/// Returns the variable that limits the GPUs of the service: that of this command, or else that of the earlier install.
fn gpu_choice(request: &InstallRequest, earlier: Option<&ServiceSettings>) -> Option<(String, String)> {
    const NAME: &str = "CUDA_VISIBLE_DEVICES";
    let value = match std::env::var(NAME) {
        Ok(value) => value,
        Err(_) if request.options.iter().any(|option| option == "--reset-options") => return None,
        Err(_) => earlier?.variables.get(NAME)?.clone(),
    };
    Some((NAME.to_owned(), value))
}

/// Returns the settings, and a warning if they lack earlier options.
fn new_settings(
    request: InstallRequest,
    earlier: Option<&ServiceSettings>,
    files: &ServiceFiles,
) -> (ServiceSettings, Option<String>) {
    let InstallRequest { invite, cluster_options, options, set_elsewhere, command, .. } = request;
    let merged = MergedOptions::of(earlier.map_or(&[], |earlier| &earlier.options), &options, &set_elsewhere);
    let variables = login_shell::variables();
    let own_path = std::env::var("PATH").ok();
    // `node --install` runs in the user's shell. A repeated `add` must not change the programs that jobs find.
    let first = match earlier {
        _ if command.is_none() => own_path.as_ref(),
        Some(earlier) => Some(&earlier.path),
        None => None,
    };
    let path = login_shell::path([first, variables.get("PATH"), own_path.as_ref()], &files.program(), &files.home);
    let is_of_host = |option: &&String| option.starts_with("--data-dir=") || option.starts_with("--http=");
    let of_host: Vec<String> = match earlier {
        Some(earlier) => earlier.defaults.iter().filter(is_of_host).cloned().collect(),
        None => files.data_dir_option().into_iter().collect(),
    };
    let (invite, defaults) = match earlier.filter(|_| invite.is_empty()) {
        Some(earlier) => (earlier.invite.clone(), earlier.defaults.clone()),
        None => (invite, cluster_options.into_iter().chain(of_host).collect()),
    };
    let options = remembered::words(&merged.options).collect();
    let warning = merged.warning(command.as_deref().unwrap_or("flockwork node --install"));
    (ServiceSettings { invite, defaults, options, path, variables }, warning)
}

/// Checks the settings as the node would. A running node would otherwise fail only at its next start. Returns the
/// `value` and the `source` of each setting, by its name.
fn check_settings(program: &Path, settings: &ServiceSettings, files: &ServiceFiles) -> Result<Value, Failure> {
    let output =
        with_settings(program, &["config", "show", "--output", "json"], settings, files).stdin(Stdio::null()).output();
    let output = output.map_err(|error| failed(format!("cannot check the settings: {error}")))?;
    if output.status.success() {
        let mut shown: Value = serde_json::from_slice(&output.stdout)?;
        return Ok(shown["node"].take());
    }
    let failure = last_failure(&String::from_utf8_lossy(&output.stderr));
    Err(failure.unwrap_or_else(|| failed(format!("the check of the settings ended with {}", output.status))))
}

/// Copies this program to its place, unless a newer version is there. Returns whether the program has changed.
fn install_program(own: &Path, target: &Path) -> Result<bool, Failure> {
    if target.canonicalize().is_ok_and(|target| target == own)
        || binary::sha256(target).is_ok_and(|hash| binary::sha256(own).ok() == Some(hash))
    {
        return Ok(false);
    }
    let installed = tools::run(&target.to_string_lossy(), &["--version"]).unwrap_or_default();
    let (installed, copied) = (installed.trim_start_matches("flockwork "), env!("CARGO_PKG_VERSION"));
    if version_numbers(installed) > version_numbers(copied) {
        return Err(failed(format!("{} has version {installed}, which is newer than {copied}", target.display()))
            .with_hint("run `flockwork add` with the newer version"));
    }
    let (dir, copy) = (target.parent().unwrap_or(target), binary::temporary_path(target));
    let installed = if own.parent() == Some(dir) {
        binary::install(own, target)
    } else {
        fs::create_dir_all(dir).and_then(|()| fs::copy(own, &copy)).and_then(|_| binary::install(&copy, target))
    };
    // There may be no copy.
    let _ = fs::remove_file(copy);
    installed.map_err(cannot_write(target))?;
    Ok(true)
}

pub(super) fn version_numbers(version: &str) -> Vec<u32> {
    version.split(['.', '-']).map_while(|number| number.parse().ok()).collect()
}

/// The service that runs the node on this host.
#[derive(Debug)]
enum Service<'a> {
    Systemd(Systemd<'a>, &'a ServiceFiles),
    /// Has the supervisor if this installer has started it.
    Detached(Option<Child>, &'a ServiceFiles),
}

impl<'a> Service<'a> {
    /// Returns the service that runs, with `true`, or else the best one that outlasts the logout.
    fn choose(files: &'a ServiceFiles) -> Result<(Self, bool), Failure> {
        if detached::is_running(files) {
            return Ok((Self::Detached(None, files), true));
        }
        if let Some(systemd) = Systemd::find(files) {
            systemd.check_no_foreign_unit()?;
            let (lingers, is_running) = (systemd.enable_lingering(), systemd.is_running());
            if lingers {
                return Ok((Self::Systemd(systemd, files), is_running));
            }
            if is_running {
                return Err(ends_at_logout());
            }
        }
        if systemd::kills_processes_at_logout() {
            return Err(ends_at_logout());
        }
        Ok((Self::Detached(None, files), false))
    }

    fn files(&self) -> &'a ServiceFiles {
        match self {
            Self::Systemd(_, files) | Self::Detached(_, files) => files,
        }
    }

    fn kind(&self) -> ServiceKind {
        match self {
            Self::Systemd(_, files) if files.is_root => ServiceKind::SystemdSystem,
            Self::Systemd(..) => ServiceKind::SystemdUser,
            Self::Detached(..) => ServiceKind::Detached,
        }
    }

    fn start(&mut self) -> Result<(), Failure> {
        let announcement = self.files().announcement();
        private::write(&announcement, "").map_err(cannot_write(&announcement))?;
        match self {
            Self::Systemd(systemd, _) => systemd.control("start").map_err(failed),
            Self::Detached(supervisor, files) => detached::start(files).map(|child| *supervisor = Some(child)),
        }
    }

    /// Returns `None` if the node runs, but is not ready in time.
    fn wait_until_ready(&mut self) -> Result<Option<Announcement>, Failure> {
        let deadline = Instant::now() + READY_TIMEOUT;
        while Instant::now() < deadline {
            let is_running = match self {
                Self::Systemd(systemd, _) => systemd.is_running(),
                Self::Detached(Some(supervisor), _) => matches!(supervisor.try_wait(), Ok(None)),
                Self::Detached(None, files) => detached::is_running(files),
            };
            if !is_running {
                let hint = format!("`{}` on the host shows why", self.log_command());
                return Err(failed("the node has ended").with_hint(hint));
            }
            if let Some(announcement) = self.files().read_announcement() {
                return Ok(Some(announcement));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(None)
    }

    /// Returns the error with which the node has ended, if its log has one.
    fn logged_failure(&self, since_unix_ms: u64) -> Option<Failure> {
        let deadline = Instant::now() + JOURNAL_TIMEOUT;
        loop {
            let log = match self {
                Self::Systemd(..) => systemd::log_since(since_unix_ms),
                Self::Detached(_, files) => String::from_utf8_lossy(&fs::read(files.log()).ok()?).into_owned(),
            };
            match last_failure(&log) {
                Some(failure) => return Some(failure),
                None if Instant::now() >= deadline => return None,
                None => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    /// Lets the node start at each boot. An error says why it will not.
    fn start_at_boot(&self) -> Result<(), String> {
        match self {
            // A line of an earlier `add` would start a second node at the boot.
            Self::Systemd(systemd, files) => detached::remove_from_crontab(files).and_then(|()| systemd.enable()),
            Self::Detached(_, files) => detached::start_at_boot(files),
        }
    }

    fn stop_command(&self) -> String {
        match self {
            Self::Systemd(systemd, _) => systemd.command_text("systemctl", "stop flockwork"),
            Self::Detached(_, files) => format!("kill $(cat {})", files.pid_file().display()),
        }
    }

    fn log_command(&self) -> String {
        match self {
            Self::Systemd(systemd, _) => systemd.command_text("journalctl", "-u flockwork"),
            Self::Detached(_, files) => format!("tail {}", files.log().display()),
        }
    }
}

fn ends_at_logout() -> Failure {
    let user = std::env::var("USER").unwrap_or_else(|_| "USER".to_owned());
    failed("the node would end at the logout, because this host then stops all processes of the user")
        .with_hint(format!("run `sudo loginctl enable-linger {user}` there, or add the host as root"))
}

/// Returns the last error that this program has printed into `log`, with its hint.
pub fn last_failure(log: &str) -> Option<Failure> {
    let lines: Vec<&str> = log.lines().collect();
    let at = lines.iter().rposition(|line| line.starts_with("error: "))?;
    let hint = lines.get(at + 1).and_then(|line| line.strip_prefix("hint: ")).map(str::to_owned);
    Some(Failure { hint, ..failed(lines[at].trim_start_matches("error: ")) })
}

fn failed(message: impl Into<String>) -> Failure {
    Failure::new(Kind::Failed, message)
}
