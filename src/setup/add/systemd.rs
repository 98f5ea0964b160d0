//! Runs the node of `flockwork add` as a service of systemd: a system unit for root, and a user unit for others.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use flockwork_client::output::error::{Failure, Kind};
use flockwork_io::{private, procfs};

use super::service_files::{SYSTEM_PROGRAM, ServiceFiles, USER_PROGRAM, cannot_write};
use super::tools::{run, run_command};

const UNIT_NAME: &str = "flockwork.service";

/// The first line of the unit. A unit without it belongs to someone else, and is never replaced.
const HEADER: &str = "# Written by `flockwork add`, which may replace it. Make changes with `systemctl edit`.";

/// The packages have the same rule in a file with another name: `packaging/needrestart.conf`.
const NEEDRESTART_FILE: &str = "/etc/needrestart/conf.d/flockwork-service.conf";
const NEEDRESTART_RULE: &str = r"# A restart would stop the jobs of the node. `systemctl reload flockwork` keeps them.
$nrconf{override_rc}{qr(^flockwork\.service$)} = 0;
";

/// The service manager of root or of a user.
#[derive(Debug, Clone, Copy)]
pub(super) struct Systemd<'a>(&'a ServiceFiles);

impl<'a> Systemd<'a> {
    /// Returns the manager of this user, if it runs.
    pub(super) fn find(files: &'a ServiceFiles) -> Option<Self> {
        let has_booted = Path::new("/run/systemd/system").is_dir();
        Some(Self(files)).filter(|systemd| has_booted && systemd.systemctl(&["show-environment"]).is_ok())
    }

    /// Lets the manager run while its user is logged out, and from the boot on. Returns whether it does.
    pub(super) fn enable_lingering(self) -> bool {
        let user = user_id();
        self.0.is_root
            || run("loginctl", &["show-user", &user, "--property=Linger"]).is_ok_and(|line| line == "Linger=yes")
            || run("loginctl", &["--no-ask-password", "enable-linger", &user])
                // Without the mark, an uninstall only leaves lingering on.
                .inspect(|_| drop(private::write(&self.0.lingering_mark(), "")))
                .is_ok()
    }

    /// Refuses a machine on which a package or a person has installed a unit with the same name.
    pub(super) fn check_no_foreign_unit(self) -> Result<(), Failure> {
        let loaded = self.systemctl(&["show", "--property=FragmentPath", UNIT_NAME]).unwrap_or_default();
        let paths = [PathBuf::from(loaded.trim_start_matches("FragmentPath=")), self.unit_path()];
        match paths.iter().find(|path| fs::read(path).is_ok_and(|unit| !unit.starts_with(HEADER.as_bytes()))) {
            Some(path) => Err(Failure::new(Kind::Failed, format!("the host has a service in {}", path.display()))
                .with_hint("remove that service, or give it the text of `flockwork invite` in FLOCKWORK_JOIN")),
            None => Ok(()),
        }
    }

    pub(super) fn has_own_unit(self) -> bool {
        fs::read(self.unit_path()).is_ok_and(|unit| unit.starts_with(HEADER.as_bytes()))
    }

    pub(super) fn is_running(self) -> bool {
        self.systemctl(&["is-active", UNIT_NAME]).is_ok()
    }

    /// Writes the unit. A running node is not affected.
    pub(super) fn write_unit(self) -> Result<(), Failure> {
        let (path, text) = (self.unit_path(), unit(self.0.is_root));
        let is_written = fs::read(&path).is_ok_and(|written| written == text.as_bytes());
        // A reload can take the GPUs from running containers.
        if is_written
            && !self
                .systemctl(&["show", "--property=NeedDaemonReload", UNIT_NAME])
                .is_ok_and(|line| line.ends_with("=yes"))
        {
            return Ok(());
        }
        if !is_written {
            write_public(&path, &text)?;
        }
        self.reload_manager()
    }

    /// Lets the unit start at each boot. `systemctl enable` reloads the manager, also if it changes nothing.
    pub(super) fn enable(self) -> Result<(), String> {
        let is_enabled = self.systemctl(&["is-enabled", UNIT_NAME]).is_ok_and(|state| state == "enabled");
        if is_enabled { Ok(()) } else { self.control("enable") }
    }

    /// Removes the files of a stopped unit, also if its manager does not run. Those of `systemctl edit` stay.
    pub(super) fn remove_unit(files: &'a ServiceFiles) -> Result<(), Failure> {
        if !Self(files).has_own_unit() {
            return Ok(());
        }
        let unit = Self(files).unit_path();
        let link = unit.with_file_name(format!("{}.wants", boot_target(files.is_root))).join(UNIT_NAME);
        let mut paths = vec![link, unit];
        if files.is_root {
            paths.push(NEEDRESTART_FILE.into());
        }
        for path in paths.iter().filter(|path| path.symlink_metadata().is_ok()) {
            fs::remove_file(path).map_err(cannot_write(path))?;
        }
        let Some(systemd) = Self::find(files) else { return Ok(()) };
        // The manager keeps listing a unit that has failed. It may have forgotten any other.
        let _ = systemd.control("reset-failed");
        systemd.reload_manager()
    }

    fn reload_manager(self) -> Result<(), Failure> {
        self.systemctl(&["daemon-reload"]).map(drop).map_err(|message| Failure::new(Kind::Failed, message))
    }

    /// Runs a command such as `start` or `enable` for the unit.
    pub(super) fn control(self, command: &str) -> Result<(), String> {
        self.systemctl(&[command, UNIT_NAME]).map(drop)
    }

    /// Returns how the user types a command of `program` for this manager.
    pub(super) fn command_text(self, program: &str, arguments: &str) -> String {
        format!("{program}{} {arguments}", if self.0.is_root { "" } else { " --user" })
    }

    fn systemctl(self, arguments: &[&str]) -> Result<String, String> {
        let manager = if self.0.is_root { "--system" } else { "--user" };
        let mut command = Command::new("systemctl");
        // After `sudo` or `su`, these variables are missing, or lead to the manager of another user.
        let runtime_dir = Path::new("/run/user").join(user_id());
        if runtime_dir.join("systemd").is_dir() {
            command.env("XDG_RUNTIME_DIR", runtime_dir).env_remove("DBUS_SESSION_BUS_ADDRESS");
        }
        run_command(command.args([manager, "--no-ask-password"]).args(arguments))
    }

    fn unit_path(self) -> PathBuf {
        let dir = if self.0.is_root { "/etc/systemd/system".into() } else { self.0.home.join(".config/systemd/user") };
        dir.join(UNIT_NAME)
    }
}

pub(super) fn disable_lingering() -> Result<(), String> {
    run("loginctl", &["--no-ask-password", "disable-linger", &user_id()]).map(drop)
}

/// Keeps needrestart from restarting the system unit after an update of a library. It leaves the units of users alone.
pub(super) fn exempt_from_needrestart() -> Result<(), Failure> {
    let path = Path::new(NEEDRESTART_FILE);
    if path.exists() { Ok(()) } else { write_public(path, NEEDRESTART_RULE) }
}

fn write_public(path: &Path, text: &str) -> Result<(), Failure> {
    path.parent()
        .map_or(Ok(()), fs::create_dir_all)
        .and_then(|()| private::replace(path, text.as_bytes()))
        .and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o644)))
        .map_err(cannot_write(path))
}

/// Whether a process with this id runs in the unit of a node.
pub(super) fn is_in_unit(pid: u32) -> bool {
    let cgroups = procfs::pid(pid).and_then(|process| procfs::read(process, "cgroup")).unwrap_or_default();
    cgroups.split(['/', '\n']).any(|name| name == UNIT_NAME)
}

/// Returns the last lines that the node has logged since a time. Empty if this user cannot read the journal.
pub(super) fn log_since(unix_ms: u64) -> String {
    let (since, user) = (format!("--since=@{}", unix_ms / 1_000), format!("_UID={}", user_id()));
    run("journalctl", &["--quiet", "--output=cat", "--lines=50", "--identifier=flockwork", &since, &user])
        .unwrap_or_default()
}

/// Whether logind ends all processes of a session at its logout.
pub(super) fn kills_processes_at_logout() -> bool {
    let logind = ["org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager"];
    run("busctl", &[&["get-property"], &logind[..], &["KillUserProcesses"]].concat()).is_ok_and(|is| is == "b true")
}

fn user_id() -> String {
    rustix::process::geteuid().as_raw().to_string()
}

fn boot_target(is_root: bool) -> &'static str {
    if is_root { "multi-user.target" } else { "default.target" }
}

/// Returns the text of the unit. `packaging/flockwork.service` has the reasons for the settings that both share.
fn unit(is_root: bool) -> String {
    let target = boot_target(is_root);
    let (order, program) = if is_root {
        (
            "Wants=network-online.target\nAfter=network-online.target remote-fs.target autofs.service docker.service\n",
            SYSTEM_PROGRAM.to_owned(),
        )
    } else {
        // A user unit can wait only for units of its own manager, such as rootless Docker.
        ("After=docker.service\n", format!("%h/{USER_PROGRAM}"))
    };
    format!(
        "{HEADER}
[Unit]
Description=flockwork node
{order}StartLimitIntervalSec=0

[Service]
Type=notify
ExecStart={program} added-node run
ExecReload={program} added-node reload
Environment=\"HOME=%h\"
SyslogIdentifier=flockwork
Restart=on-failure
RestartSec=2s
RestartPreventExitStatus=2 4
WatchdogSec=30s
TimeoutStopSec=90s
TimeoutAbortSec=5s
KillMode=mixed
Delegate=yes
OOMPolicy=continue
TasksMax=infinity
LimitNOFILE=65536
LimitMEMLOCK=infinity

[Install]
WantedBy={target}
"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_stop_before_docker_and_network_file_systems() {
        let follows =
            |text: &str, other: &str| text.lines().any(|line| line.starts_with("After=") && line.contains(other));
        let packaged = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/flockwork.service");
        for text in [unit(true), std::fs::read_to_string(packaged).unwrap()] {
            assert!(follows(&text, "docker.service") && follows(&text, "remote-fs.target"), "{text}");
        }
        assert!(follows(&unit(false), "docker.service"));
    }
}
