"""Holds what differs between the operating systems on which a client can run."""

from __future__ import annotations

import os
import sys
from pathlib import Path

# Nodes run on Linux. The paths of any other system mean nothing there, so specs get none of them.
IS_LINUX: bool = sys.platform == "linux"
IS_WINDOWS: bool = sys.platform == "win32"


def os_user() -> str:
    """Returns the name that the program `flockwork` finds for this OS user, or nothing if it fits no HTTP header."""
    name = os.environ.get("USER") or os.environ.get("LOGNAME", "")
    if sys.platform != "win32":
        import pwd

        try:
            name = pwd.getpwuid(os.getuid()).pw_name
        except KeyError:
            name = name or str(os.getuid())
    return name.strip() if name.isascii() and name.isprintable() else ""


def enclosing_job() -> str:
    """Returns the id of the job in which this program runs, or nothing."""
    job = os.environ.get("FLOCKWORK_JOB_ID", "")
    return job if job.isascii() and job.isalnum() else ""


def user_folder(variable: str, fallback: str) -> Path | None:
    """Returns `$variable/flockwork`, or `~/fallback/flockwork`. Relative paths are ignored, as XDG demands."""
    home = os.environ.get("USERPROFILE" if IS_WINDOWS else "HOME", "")
    bases = Path(os.environ.get(variable, "")), Path(home, fallback)
    return next((base / "flockwork" for base in bases if base.is_absolute()), None)


def state_folder() -> Path | None:
    """Returns the directory in which this package and the program `flockwork` keep the login."""
    return user_folder("XDG_STATE_HOME", ".local/state")


def write_private(path: Path, content: bytes) -> None:
    """Replaces a file in one step. Other users cannot read it; on Windows, the rights of the user's profile do that."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    temporary = path.with_name(f"{path.name}.{os.urandom(8).hex()}")
    try:
        with open(temporary, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(content)
        os.replace(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)
