"""Gives GNU parallel a remote host: an sshd in a network namespace of its own.

Each login starts in the directory `$HOME.remote` of the caller, so the cases share no files with each other
or with the host.
"""

import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

SSHD = "/usr/sbin/sshd"
# As many as the cluster of run.sh has, because -X divides the inputs among them.
SLOTS = 24


def obstacle() -> str | None:
    """Says why the host cannot start on this machine."""
    for program in (SSHD, "ssh", "rsync", "ip"):
        if not shutil.which(program):
            return f"{program} is missing"
    if os.geteuid() != 0 or subprocess.run(["unshare", "-n", "true"], check=False).returncode:
        return "a network namespace needs root"
    return None


@contextmanager
def gnu_over_ssh(gnu: str, directory: Path) -> Iterator[list[str]]:
    """Starts the host, and yields the command that runs tasks on it."""
    directory.mkdir()
    key = directory / "key"
    subprocess.run(["ssh-keygen", "-qt", "ed25519", "-N", "", "-f", key], check=True)
    Path("/run/sshd").mkdir(exist_ok=True)
    options = [
        "ListenAddress 127.0.0.1",
        f"AuthorizedKeysFile {key}.pub",
        "StrictModes no",
        "PidFile none",
        "UsePAM yes",
        "MaxStartups 200",
        "AcceptEnv REMOTE",
        f"SetEnv HOME={directory}",
        'ForceCommand umask 022; HOME=$REMOTE; mkdir -p "$HOME" && cd && eval "$SSH_ORIGINAL_COMMAND"',
    ]
    server = shlex.join([SSHD, "-Def/dev/null", f"-h{key}", *(f"-o{option}" for option in options)])
    start = ["unshare", "-n", "sh", "-c", f"ip link set lo up && exec {server}"]
    with subprocess.Popen(start, stderr=subprocess.PIPE, text=True) as sshd:
        try:
            assert sshd.stderr
            assert any("listening" in line for line in sshd.stderr), "sshd has not started"
            sshd.stderr.close()
            ssh = directory / "ssh"
            ssh.write_text(
                f"#!/bin/sh\nexec nsenter -n -t {sshd.pid} ssh -F/dev/null -i{key} -oLogLevel=error "
                "-oKexAlgorithms=curve25519-sha256 -oStrictHostKeyChecking=no -oUserKnownHostsFile=/dev/null "
                '"-oSetEnv=REMOTE=$HOME.remote" "$@"\n'
            )
            ssh.chmod(0o755)
            # GNU parallel 20221122 quotes the names of files for an rsync before 3.2.4.
            yield ["env", "RSYNC_OLD_ARGS=1", gnu, "--ssh", str(ssh), "-S", f"{SLOTS}/127.0.0.1"]
        finally:
            sshd.terminate()
