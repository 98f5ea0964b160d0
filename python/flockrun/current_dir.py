"""Describes the current directory for the nodes, and finds out whether a command needs it.

The rules are those of `src/run/submit/current_dir.rs`, and the values those of `src/io/os/directory_id.rs`.
"""

from __future__ import annotations

import bisect
import contextlib
import fnmatch
import functools
import ipaddress
import os
import re
import shlex
import socket
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import pairwise, takewhile
from pathlib import Path
from typing import Any

# The types that statfs(2) gives for ext4, XFS, Btrfs, ZFS, F2FS, bcachefs, eCryptfs, tmpfs, ramfs and overlayfs.
LOCAL_TYPES = {0xEF53, 0x58465342, 0x9123683E, 0x2FC12FC1, 0xF2F52010, 0xCA451A4E, 0xF15F}
LOCAL_TYPES |= {0x01021994, 0x858458F6, 0x794C7630}
# Those for FUSE, 9p, CIFS, SMB2 and the shared folders of VirtualBox.
OPAQUE_TYPES = {0x65735546, 0x01021997, 0xFF534D42, 0xFE534D42, 0x786F4256}
# The opaque file systems whose source names a server.
SERVED_TYPES = {"fuse.sshfs", "cifs", "smb3", "fuse.glusterfs", "fuse.juicefs"}

# Without a path, these describe the current directory. In an empty one, they would succeed with a wrong answer.
LISTING_PROGRAMS = {"ls", "du", "find", "tree"}
# As the first operand of these, a dot is a filter or a pattern, or changes nothing.
PROGRAMS_WITH_OWN_DOT = {"cd", "jq", "grep", "sed", "awk"}

WORD = re.compile(r"""[^ \t\r<>()"'`=,]+""")
WILDCARD = re.compile(r"[*?[]")
# As in `sh -ec`, `python -c` and `perl -e`.
SCRIPT_OPTION = re.compile(r"-(?!-).*[ce]")
# After so many words, a search lists their directories, because each word could cost a request to a file server.
MAX_SINGLE_LOOKUPS = 1_000


def directory_id() -> dict[str, Any]:
    """Returns the values by which a node tells the current directory from another one with its path."""
    import ctypes

    status = ctypes.create_string_buffer(256)  # `struct statfs` begins with the type, which `os.statvfs` leaves out
    ctypes.CDLL(None).statfs(b".", status)
    kind = int.from_bytes(status.raw[:4], sys.byteorder)
    found, namespace = os.stat("."), Path("/proc/self/ns/mnt")
    path = os.getcwd().replace(" ", r"\040")  # as in the table of mounts
    address: str | None = f"{_short_name(socket.gethostname())}:{path}"
    if kind in OPAQUE_TYPES:
        address = address_in_mounts(os.fsdecode(Path("/proc/self/mountinfo").read_bytes()), path)
    return {
        "host": _hash(os.fsencode(socket.gethostname()) + _read("/etc/machine-id")),
        "boot": _hash(_read("/proc/sys/kernel/random/boot_id")),
        "mounts": namespace.stat().st_ino if namespace.exists() else 0,
        "device": found.st_dev,
        "inode": found.st_ino,
        "file_system": "local" if kind in LOCAL_TYPES else "opaque" if kind in OPAQUE_TYPES else "shared",
        "address": address and _hash(os.fsencode(address)),
    }


def address_in_mounts(mounts: str, path: str) -> str | None:
    """Returns the server and the path there, such as `files:/home/ana`."""
    above = []
    for number, line in enumerate(mounts.splitlines()):
        place, _, description = line.partition(" - ")
        root, at = place.split(" ")[3:5]
        if Path(path).is_relative_to(at):
            above.append((len(at), number, description, root, path[len(at) :]))
    *_, description, root, rest = max(above, default=(0, 0, " ", "", ""))
    kind, source = description.split(" ")[:2]
    if kind not in SERVED_TYPES:
        return None
    login, is_absolute, top = source.partition(":/")
    server = _short_name(login.rpartition("@")[2]) if is_absolute else source
    return f"{server}:/" + "/".join(filter(None, f"{top}/{root}/{rest}".split("/")))


def _short_name(host: str) -> str:
    with contextlib.suppress(ValueError):
        ipaddress.ip_address(host)
        return host
    return host.partition(".")[0]


def path_in_spec(spec: Mapping[str, Any]) -> str | None:
    """Returns the first word of a job's command, or of the lines of its array, that names something here."""
    lines = spec.get("array", {}).get("lines", [])
    commands = [[word.replace("{}", line) for word in spec["command"]] for line in lines] or [spec["command"]]
    return _first_path(word for command in commands for word in _words_of(command))


def path_in_command(command: Sequence[str]) -> str | None:
    return _first_path(_words_of(command))


def _words_of(command: Sequence[str]) -> Iterator[str]:
    if command and command[0] in LISTING_PROGRAMS and all(word.startswith("-") for word in command[1:]):
        yield "."
    # A program without a slash comes from `PATH`, even if a directory here has its name.
    yield from (program for program in command[:1] if "/" in program)
    for before, word in pairwise(_without_own_dot(command)):
        yield from (word, word.partition("=")[2])
        if SCRIPT_OPTION.fullmatch(before):
            for part in re.split(r"[;&|\n]", word):
                yield from _arguments_of(part, WORD.findall(part))
                with contextlib.suppress(ValueError):  # an open quote
                    yield from _arguments_of(part, shlex.split(part))


def _arguments_of(command: str, words: list[str]) -> list[str]:
    has_program = bool(words) and "/" not in words[0] and command.lstrip().startswith(words[0])
    return _without_own_dot(words)[1:] if has_program else words


def _without_own_dot(command: Sequence[str]) -> list[str]:
    words = list(command)
    # An option such as `--regexp=a` counts as an operand, because it may be the pattern.
    operands = [word for word in words[1:] if not word.startswith("-") or "=" in word]
    if operands[:1] == ["."] and os.path.basename(words[0]) in PROGRAMS_WITH_OWN_DOT:
        words.remove(".")
    return words


def _first_path(words: Iterable[str]) -> str | None:
    here, names_in = f"{os.getcwd()}/", functools.cache(_names_in)
    for count, word in enumerate(dict.fromkeys(words)):
        # The programs of an environment are meant to be those of the node.
        path = word if "/bin/" in word else word.removeprefix(here)
        # A lone `*` is more often a multiplication.
        if path.startswith("/") or not path.strip("*") or "\0" in path:
            continue
        if (count < MAX_SINGLE_LOOKUPS or _is_listed(path, names_in)) and os.path.lexists(path):
            return word
        if WILDCARD.search(path) and _has_match(".", path, names_in):
            return word
    return None


def _is_listed(path: str, names_in: Callable[[str], list[str] | None]) -> bool:
    directory = "."
    for name in filter(None, path.split("/")):
        if (names := names_in(directory)) is not None and next(_beginning_with(name, names), None) != name:
            return False
        directory += f"/{name}"
    return True


def _has_match(directory: str, pattern: str, names_in: Callable[[str], list[str] | None]) -> bool:
    first, _, rest = pattern.partition("/")
    similar = _beginning_with(WILDCARD.split(first)[0], names_in(directory) or [])
    matching = (name for name in similar if name == first or (name.strip(".") and fnmatch.fnmatchcase(name, first)))
    return any(not rest or _has_match(f"{directory}/{name}", rest.lstrip("/"), names_in) for name in matching)


def _beginning_with(start: str, names: list[str]) -> Iterator[str]:
    later = (names[at] for at in range(bisect.bisect_left(names, start), len(names)))
    return takewhile(lambda name: name.startswith(start), later)


def _names_in(directory: str) -> list[str] | None:
    try:
        return sorted([".", "..", *os.listdir(directory)])
    except OSError:
        return None


@functools.cache  # an executor asks for each job
def _read(file: str) -> bytes:
    try:
        return Path(file).read_bytes()
    except OSError:
        return b""


def _hash(data: bytes) -> int:
    from blake3 import blake3  # workers import this module too, and may lack the library

    return int.from_bytes(blake3(data).digest()[:4], "little")
