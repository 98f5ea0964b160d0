//! Runs the node of `flockwork add` as a service of systemd: a system unit for root, and a user unit for others.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use flockwork_io::private;

use super::service_files::{SYSTEM_PROGRAM, ServiceFiles, USER_PROGRAM, cannot_write};
use super::tools::run;
use crate::output::error::{Failure, Kind};

const UNIT_NAME: &str = "flockwork.service";

/// The first line of the unit. A unit without it belongs to someone else, and is never replaced.
const HEADER: &str = "# Written by `flockwork add`, which may replace it. Make changes with `systemctl edit`.";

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
            || run("loginctl", &["--no-ask-password", "enable-linger", &user]).is_ok()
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
            path.parent()
                .map_or(Ok(()), fs::create_dir_all)
                .and_then(|()| private::replace(&path, text.as_bytes()))
                .and_then(|()| fs::set_permissions(&path, Permissions::from_mode(0o644)))
                .map_err(cannot_write(&path))?;
        }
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
        run("systemctl", &[&[manager, "--no-ask-password"], arguments].concat())
    }

    fn unit_path(self) -> PathBuf {
        let dir = if self.0.is_root { "/etc/systemd/system".into() } else { self.0.home.join(".config/systemd/user") };
        dir.join(UNIT_NAME)
    }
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

/// Returns the text of the unit. `packaging/flockwork.service` has the reasons for the settings that both share.
fn unit(is_root: bool) -> String {
    let (network, program, target) = if is_root {
        ("Wants=network-online.target\nAfter=network-online.target\n", SYSTEM_PROGRAM.to_owned(), "multi-user")
    } else {
        ("", format!("%h/{USER_PROGRAM}"), "default")
    };
    format!(
        "{HEADER}
[Unit]
Description=flockwork node
{network}StartLimitIntervalSec=0

[Service]
Type=notify
ExecStart={program} added-node run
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
WantedBy={target}.target
"
    )
}
