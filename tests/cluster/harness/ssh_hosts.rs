//! Boots hosts with a real sshd for the tests of `flockwork add`, each with its own network, processes and files.
//!
//! - A host sees this machine's `/usr` read-only. Its users, homes, crontabs and units are in a temporary directory.
//! - A host has the users `root` and `ana`, with a key, and `bob`, with a password.
//! - The user's machine, `first`, has the bridge and the first node. No traffic leaves these namespaces.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::{Child, Command};

use super::admission::admit;
use super::bridge::Bridge;
use crate::program::{CommandResult, Running, program_at};
use crate::skip::skip;
use crate::{eventually, processes, seconds};

pub const PATIENCE: Duration = seconds(120);

/// The cluster address of a first node that the hosts can reach.
pub const FIRST_NODE: &str = "10.78.0.1:7071";

/// Shell functions for [`CREATE_HOST`] and [`BOOT`].
const HOST_FILES: &str = include_str!("../../common/host_files.sh");

/// Fills the directory of the test: keys, the configuration of `ssh`, and an `ssh` that records its arguments.
const CREATE_CLIENT: &str = r#"
ssh-keygen -q -t ed25519 -N '' -f key
ssh-keygen -q -t ed25519 -N '' -f host-key
echo "* $(cat host-key.pub)" >known-hosts
for host in 0 1 2 3; do printf 'Host h%s\nHostName 10.78.0.1%s\n' $host $host; done >ssh-config
printf 'Host *\nIdentityFile %s/key\nIdentityAgent none\nUserKnownHostsFile %s/known-hosts\n' "$PWD" "$PWD" >>ssh-config
mkdir bin
printf '#!/bin/sh\nprintf "%%s\\n" "$*" >>%s/ssh-calls\nexec ssh-unrecorded "$@"\n' "$PWD" >bin/ssh
printf '#!/bin/sh\nexec %s -F %s/ssh-config "$@"\n' "$(command -v ssh)" "$PWD" >bin/ssh-unrecorded
printf '#!/bin/sh\necho "$1" >>%s/prompts\necho sesame\n' "$PWD" >bin/askpass
chmod 755 bin/*
touch ssh-calls prompts
"#;

/// Creates the files of the host `$1`. Its only units are those that a login and a user's manager need.
const CREATE_HOST: &str = r#"
mkdir "$1" && cd "$1"
create_files
mkdir -p etc/pam.d etc/systemd/system units home/bob var/spool/cron/crontabs var/lib var/log/journal
ln -s /run var/run
chmod 1733 var/spool/cron/crontabs
cp -a /etc/login.defs etc/
cp -L /etc/os-release etc/
od -An -N16 -tx1 /dev/urandom | tr -d ' ' >etc/machine-id
printf '%s\n' messagebus:x:101:65534::/:/bin/false bob:x:61001:61001::/home/bob:/bin/sh >>etc/passwd
{ echo bob:x:61001:; grep -E '^(crontab|systemd-journal|nogroup):' /etc/group; } >>etc/group
# The hash is that of the password `sesame`.
echo 'bob:$5$test$XWiI1iWOXpYXhqRTQdVhgUNYwuD85OfrYfnuo3jV/h0:20000:0:99999:7:::' >>etc/shadow
printf 'auth required pam_unix.so\naccount required pam_permit.so\nsession required pam_permit.so\n' >etc/pam.d/other
echo 'echo -n "a start file of the shell prints this"' >home/ana/.bashrc
chown -R 61000:61000 home/ana
chown -R 61001:61001 home/bob
cp ../host-key etc/ssh/
cp ../key.pub etc/ssh/root.pub
cp ../key.pub etc/ssh/ana.pub
chmod 644 etc/ssh/*.pub
printf '%s\n' 'HostKey /etc/ssh/host-key' 'AuthorizedKeysFile /etc/ssh/%u.pub' 'UsePAM yes' 'PidFile none' \
    'KbdInteractiveAuthentication no' >etc/ssh/sshd_config
[ "$2" = systemd ] || exit 0
echo 'session optional pam_systemd.so' >>etc/pam.d/other
printf 'account required pam_permit.so\nsession optional pam_systemd.so\n' >etc/pam.d/systemd-user
cd units
for unit in systemd-journald.service systemd-journald.socket systemd-logind.service dbus.service dbus.socket \
    user@.service user-runtime-dir@.service; do
    grep -vE '^(Protect|Private|Restrict|ReadWrite|Device|IPAddress|SystemCall|Sockets|OOMScore)' \
        /usr/lib/systemd/system/$unit >$unit
done
echo '[Unit]' | tee sysinit.target basic.target network-online.target >/dev/null
printf '[Unit]\nWants=systemd-journald.service dbus.service systemd-logind.service ssh.service\n' >multi-user.target
printf '[Unit]\nAfter=systemd-logind.service\n[Service]\nExecStart=/usr/sbin/sshd -D -e\n' >ssh.service
"#;

/// Runs as the first process of a host, in its directory. `$1` is `systemd`, `cron` or `none`.
const BOOT: &str = r#"
mount_files
mount -t tmpfs -o mode=755 none sys
case $1 in
systemd)
    mkdir -p sys/fs/cgroup
    mount -t cgroup2 none sys/fs/cgroup
    mount --bind units usr/lib/systemd/system
    mount -t tmpfs none usr/lib/systemd/system-generators
    set -- /usr/lib/systemd/systemd --unit=multi-user.target ;;
cron) set -- sh -c 'cron; /usr/sbin/sshd -D -e & wait' ;;
none) set -- sh -c '/usr/sbin/sshd -D -e & wait' ;;
esac
enter_host
exec env -i container=test PATH=/usr/sbin:/usr/bin "$@"
"#;

/// The service that starts programs at the boot of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Init {
    Systemd,
    Cron,
    None,
}

impl Init {
    fn name(self) -> &'static str {
        match self {
            Self::Systemd => "systemd",
            Self::Cron => "cron",
            Self::None => "none",
        }
    }
}

/// The hosts of one test, `h0`, `h1` and so on, and the user's machine.
pub struct Hosts {
    /// Its namespace is that of the user's machine. The control group of a host has the name of the host's namespace.
    bridge: Bridge,
    /// Each running host has an `unshare`, whose only child is the host's first process.
    hosts: Vec<(Init, Option<std::process::Child>)>,
    first_node: Option<Child>,
    dir: TempDir,
}

impl Hosts {
    /// Boots the hosts. Returns `None` if this machine cannot.
    pub async fn boot(inits: &[Init]) -> Option<Self> {
        admit(inits.len() + 1);
        let dir = TempDir::new().unwrap();
        let mut needs = vec!["test -L /bin", "ls /usr/bin/ssh /usr/sbin/sshd /usr/sbin/cron", "unshare -mp -f true"];
        if inits.contains(&Init::Systemd) {
            needs.push("ls /usr/lib/systemd/systemd /usr/bin/dbus-daemon /usr/lib/*/security/pam_systemd.so");
            needs.push("test -w /sys/fs/cgroup/unified/cgroup.procs -o -w /sys/fs/cgroup/cgroup.procs");
        }
        for need in needs {
            if let Err(error) = try_shell(dir.path(), need, &[]) {
                skip(format!("hosts with sshd need root, and `{need}` fails: {error}"));
                return None;
            }
        }
        let bridge = Bridge::new()?;
        let mut hosts = Self { bridge, hosts: inits.iter().map(|init| (*init, None)).collect(), first_node: None, dir };
        hosts.shell(CREATE_CLIENT, &[]);
        let first = "ip -n $1 link set lo up; ip -n $1 address add 10.78.0.1/24 dev bridge0";
        hosts.shell(first, &[&hosts.bridge.name]);
        for (host, init) in inits.iter().enumerate() {
            let name = format!("h{host}");
            hosts.bridge.connect(&name, &format!("10.78.0.1{host}"));
            hosts.shell(&format!("{HOST_FILES}{CREATE_HOST}"), &[&name, init.name()]);
            hosts.power_on(host).await;
        }
        Some(hosts)
    }

    /// Starts the node of the user's machine, or replaces it.
    pub async fn start_first_node(&mut self, options: &[&str]) {
        if let Some(mut earlier) = self.first_node.take() {
            processes::signal(earlier.id().unwrap(), Signal::TERM);
            tokio::time::timeout(PATIENCE, earlier.wait()).await.unwrap().unwrap();
        }
        let mut command = self.on_first(env!("CARGO_BIN_EXE_flockwork"));
        command.args(["node", "--name", "first"]).args(options).stdout(Stdio::null()).stderr(self.log("first"));
        self.first_node = Some(command.spawn().unwrap());
        eventually("the first node answers", PATIENCE, async || {
            let nodes = self.flockwork(&["nodes"]).await;
            if nodes.code == Some(0) { Ok(()) } else { Err(nodes.err) }
        })
        .await;
    }

    /// Kills all processes of a host, and boots it again.
    pub async fn reboot(&mut self, host: usize) {
        self.power_off(host);
        self.power_on(host).await;
    }

    /// Runs a `flockwork` command on the user's machine.
    pub async fn flockwork(&self, arguments: &[&str]) -> CommandResult {
        Running::start(self.on_first(env!("CARGO_BIN_EXE_flockwork")), arguments).finish_within(PATIENCE * 3).await
    }

    /// Returns the members that the first node knows.
    pub async fn nodes(&self) -> Vec<Value> {
        let lines = self.flockwork(&["nodes", "-o", "jsonl"]).await.success();
        lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Runs shell code on a host, without a record in [`ssh_calls`](Self::ssh_calls).
    pub async fn ssh(&self, destination: &str, code: &str) -> CommandResult {
        Running::start(self.on_first("ssh-unrecorded"), [destination, code]).finish().await
    }

    /// The arguments of each `ssh` that flockwork has started.
    pub fn ssh_calls(&self) -> Vec<String> {
        self.read("ssh-calls").lines().map(str::to_owned).collect()
    }

    /// Returns a path in the directory of the test. The files of the host `h0` are below `h0/`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// Writes a file that all users can run.
    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.path(name), content).unwrap();
        fs::set_permissions(self.path(name), Permissions::from_mode(0o755)).unwrap();
    }

    fn on_first(&self, program: &str) -> Command {
        let mut command = program_at("ip".as_ref(), self.dir.path());
        command.env("PATH", format!("{}:{}", self.path("bin").display(), std::env::var("PATH").unwrap()));
        command.env("SSH_ASKPASS", self.path("bin/askpass")).env("SSH_ASKPASS_REQUIRE", "force");
        command.env_remove("XDG_DATA_HOME").current_dir(self.dir.path()).args([
            "netns",
            "exec",
            &self.bridge.name,
            program,
        ]);
        command
    }

    async fn power_on(&mut self, host: usize) {
        let (init, name) = (self.hosts[host].0, self.bridge.namespace(&format!("h{host}")));
        // systemd takes over the control group in which it starts.
        let start = r#"
            if [ "$2" = systemd ]; then mkdir "$4"; echo $$ >"$4/cgroup.procs"; fi
            exec ip netns exec "$1" unshare --mount --pid --uts --ipc --cgroup --fork --kill-child sh -ec "$3" sh "$2""#;
        let mut command = std::process::Command::new("sh");
        command.args(["-ec", start, "sh", &name, init.name(), &format!("{HOST_FILES}{BOOT}"), &control_group(&name)]);
        let log = self.log(&format!("h{host}"));
        command.current_dir(self.path(&format!("h{host}"))).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        self.hosts[host].1 = Some(command.spawn().unwrap());
        eventually("the host boots", PATIENCE, async || {
            let login = self.ssh(&format!("root@h{host}"), "true").await;
            if login.code == Some(0) { Ok(()) } else { Err(login.err) }
        })
        .await;
    }

    fn power_off(&mut self, host: usize) {
        let Some(mut unshare) = self.hosts[host].1.take() else { return };
        // The first process ends last, and `unshare` after it. The commands fail if the host has not booted.
        let _ = try_shell(
            self.dir.path(),
            "kill -KILL $(cat /proc/$1/task/$1/children) || kill -KILL $1",
            &[&unshare.id().to_string()],
        );
        let _ = unshare.wait();
        let group = control_group(&self.bridge.namespace(&format!("h{host}")));
        let _ = try_shell(self.dir.path(), "find $1 -depth -type d -exec rmdir {} +", &[&group]);
    }

    fn log(&self, machine: &str) -> File {
        File::options().create(true).append(true).open(self.path(&format!("{machine}.log"))).unwrap()
    }

    #[track_caller]
    fn shell(&self, code: &str, arguments: &[&str]) {
        try_shell(self.dir.path(), code, arguments).unwrap();
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        self.first_node = None;
        for host in 0..self.hosts.len() {
            self.power_off(host);
        }
        if std::thread::panicking() {
            let logs = "tail -n 20 *.log h*/var/lib/*/node.log h*/home/*/.local/share/*/*/node.log >&2 || true
                for journal in h*/var/log/journal; do journalctl -q -n 60 -D $journal >&2 || true; done; false";
            eprintln!("{}", try_shell(self.dir.path(), logs, &[]).unwrap_err());
        }
    }
}

fn control_group(name: &str) -> String {
    let is_hybrid = Path::new("/sys/fs/cgroup/unified").is_dir();
    format!("/sys/fs/cgroup/{}{name}", if is_hybrid { "unified/" } else { "" })
}

/// Runs shell code until its first failure, and then returns its standard error.
fn try_shell(dir: &Path, code: &str, arguments: &[&str]) -> Result<(), String> {
    let mut command = std::process::Command::new("sh");
    let output = command.args(["-ec", code, "sh"]).args(arguments).current_dir(dir).output().unwrap();
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}
