"""Lists the files, links and directories of a project, as `flockwork submit --project` does.

- These rules serve the pure wheel, which has no program. They get no further features: see `project_upload`.
- Both give a project the same id, so `cache` and the copies on the nodes serve both.
- A link that stays within the project stays a link. Any other link is followed, unless it leads to nothing or to a
  directory above it.
- All limits are checked here, before the first byte is sent.
"""

from __future__ import annotations

import contextlib
import functools
import json
import logging
import os
import stat
import warnings
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from blake3 import blake3

from . import system
from .errors import FlockworkError
from .ignore_rules import IgnoreRules
from .secret_filter import SecretFilter
from .types import StoredFile

# The key of the project in `files_in`.
PROJECT = "./"
MAX_FILES = 1_000_000
MAX_BYTES = 1 << 30
MAX_DIRECTORIES = 1_000_000
MAX_PATH_BYTES = 1_024
MAX_BYTES_OF_ALL_PATHS = 256 << 20
# This remark names each entry only once for a directory, because it applies to ordinary projects.
HIDDEN_IN_HOME = "leaves out the hidden files of your home directory"
# The listing ends after this many files. It continues beyond the limit to find the largest directories.
MAX_COUNTED_FILES = 1_200_000

_log = logging.getLogger("flockrun")


class File(NamedTuple):
    """A local file that will be sent."""

    path: Path
    size: int
    mode: int
    modified: int = 0


class Project:
    """The entries of a directory that will be sent, by their paths in it. `without` are the paths of other inputs.

    With `is_data`, no file is ignored, and the size has no limit.
    """

    def __init__(self, directory: str | os.PathLike[str], without: Iterable[str] = (), is_data: bool = False) -> None:
        self.root = Path(os.path.realpath(directory))
        self.files: dict[str, File] = {}
        self._links: dict[str, str] = {}
        self._directories: dict[str, int] = {}
        self._skipped = {plain_path(name) for name in without}
        self._ignored: list[str] = []
        self._remarks: defaultdict[str, list[str]] = defaultdict(list)
        if "." in self._skipped:
            raise FlockworkError("project and files_in would both fill the working directory")
        if not self.root.is_dir():
            raise FlockworkError(f"project: {os.fspath(directory)} is not a directory")
        if _is_directory_of_node(self.root):
            raise FlockworkError(f"project: {self.root} is the data directory of a node, with its private key")
        # The state directory has the user's token.
        self._own = set(_identities([1, 2, system.state_folder()]))
        self._secrets = SecretFilter(self.root, self._was_returned)
        try:
            self._fetched = set() if is_data else _collected(self.root)
            self._rules = None if is_data else IgnoreRules(self.root, self._fetched)
            self._add_directory("", self.root, "", [_identity(self.root.stat())])
        except OSError as error:
            raise FlockworkError(f"project: cannot read {error.filename}: {error.strerror}") from None
        if self._rules:
            self._rules.untidy_lines.check()
        self._check_limits()
        self._secrets.refuse_undecided()
        if self._secrets.withheld:
            withheld = _listed(self._secrets.withheld)
            advice = "to send one, add `!NAME` to .flockworkignore; to end this message, add `NAME`"
            warnings.warn(f"not sent, because of a private key or a token: {withheld} ({advice})", stacklevel=1)
        if not is_data:
            self._warn_of_missing_files()
        for remark, names in self._remarks.items():
            if remark != HIDDEN_IN_HOME:
                warnings.warn(f"the project {remark}: {_listed(names)}", stacklevel=1)
            elif new := _not_named_before(self.root, names):
                warnings.warn(f"the project {remark}: {', '.join(new)}", stacklevel=1)
        _log.info("the project has %s", _amount(len(self.files), sum(file.size for file in self.files.values())))
        if self._ignored:
            _log.info("left out of the project: %s", ", ".join(sorted(self._ignored)))

    def has(self, name: str) -> bool:
        """Whether the job finds something at this path, perhaps through a link."""
        return name in self.files or any(part in self._links for part in [name, *_parents(name)])

    def read(self, name: str) -> bytes:
        """Returns the content of a small file."""
        try:
            content = self.files[name].path.read_bytes()
        except OSError as error:
            raise FlockworkError(f"project: cannot read {error.filename}: {error.strerror}") from None
        if len(content) != self.files[name].size:
            raise FlockworkError(f"project: the size of {name} has changed since it was listed")
        return content

    def version(self) -> object:
        """Returns a value that changes with the project. Reads no contents."""
        files = {}
        for name, file in self.files.items():
            with contextlib.suppress(OSError):  # the file may be gone
                found = file.path.stat()
                files[name] = file, found.st_mtime_ns, found.st_ino
        return files, self._links

    def tree(self, stored: Sequence[StoredFile]) -> dict[str, Any]:
        """Returns the body for `POST /v1/directories`. `stored` has the contents of `files`, in their order."""
        files, modes = {}, {}
        for (name, file), content in zip(self.files.items(), stored, strict=True):
            is_executable = bool(file.mode & stat.S_IXUSR)
            files[name] = {**content, "executable": is_executable}
            if file.mode != (0o755 if is_executable else 0o644):
                modes[name] = file.mode
        # As in Git, an empty directory is left out. The files imply the others, if these have the usual mode.
        with_files = {parent for name in self.files for parent in _parents(name)}
        used = with_files | {parent for name in self._links for parent in _parents(name)}
        directories = {
            name: mode
            for name, mode in self._directories.items()
            if name in used and (mode != 0o755 or name not in with_files)
        }
        attributes = {"directories": directories, "links": self._links, "modes": modes}
        return {"files": files, "attributes": attributes} if any(attributes.values()) else {"files": files}

    def note_submit(self) -> None:
        """Lets `flockwork fetch` and `results` remember the files that they write into this project from now on."""
        notes = _notes(self.root, ".sent")
        try:
            if notes is not None and not notes.exists():
                notes.parents[1].mkdir(mode=0o700, parents=True, exist_ok=True)
                system.write_private(notes, b"[]")
        except OSError as error:
            _log.info("cannot save the notes about this project: %s", error)

    def _add_directory(self, name: str, path: Path, within: str, above: list[tuple[int, int]]) -> None:
        """`within` is the path below the directory that links must not leave. `above` are those being read."""
        if self._rules:
            self._rules.enter(path)
        for entry in sorted(os.listdir(path)):
            entry_name, entry_path = _joined(name, entry), path / entry
            if entry_name in self._skipped or len(self.files) + len(self._links) >= MAX_COUNTED_FILES:
                continue
            found, is_dir = os.lstat(entry_path), os.path.isdir(entry_path)
            if self._rules:
                self._rules.untidy_lines.handle_entry(entry_path, is_dir)
            if _identity(found) in self._own or self._rules and self._rules.excludes(entry_name, entry_path, is_dir):
                self._ignored.append(entry_name + "/" * is_dir)
                if self._rules and self._rules.is_hidden_in_home(entry_path):
                    self._remarks[HIDDEN_IN_HOME].append(entry_name)
                continue
            if is_dir and _is_directory_of_node(entry_path):
                self._remarks["leaves out the data directory of a node, with its private key"].append(entry_name)
            elif stat.S_ISLNK(found.st_mode):
                self._add_link(entry_name, entry_path, _joined(within, entry), above)
            else:
                self._add(entry_name, entry_path, found, _joined(within, entry), above)
        if self._rules:
            self._rules.leave()

    def _add(self, name: str, path: Path, found: os.stat_result, within: str, above: list[tuple[int, int]]) -> None:
        if stat.S_ISREG(found.st_mode):
            # `within` is empty for the target of a link.
            if self._admits(name, path, found, is_followed_link=not within):
                self.files[_checked(name)] = File(path, found.st_size, mode_of(path, found), found.st_mtime_ns)
        elif not stat.S_ISDIR(found.st_mode):
            self._remarks["leaves out pipes, sockets and devices"].append(name)
        elif found.st_ino and _identity(found) in above:
            raise FlockworkError(f"project: a link leads to {path}, which contains itself")
        elif len(self._directories) >= MAX_DIRECTORIES:
            raise FlockworkError(f"project: it has more than {MAX_DIRECTORIES} directories, at {path}")
        else:
            self._directories[_checked(name)] = mode_of(path, found)
            self._add_directory(name, path, within, [*above, _identity(found)])

    def _admits(self, name: str, path: Path, found: os.stat_result, is_followed_link: bool) -> bool:
        """Whether a file that no rule excludes is free of suspicion."""
        suspicion = self._rules.suspicion_of(name, path, is_followed_link) if self._rules else None
        return suspicion is None or self._secrets.admits(name, found, suspicion)

    def _was_returned(self, name: str) -> bool:
        fact = json.dumps({"CameFromJob": _checked(name)}, ensure_ascii=False, separators=(",", ":"))
        return name in self._fetched or blake3(fact.encode()).digest()[:16] in self._facts

    @functools.cached_property
    def _facts(self) -> set[bytes]:
        """The hashes of the facts that `--sync` has noted (`src/workspace/input_files/ledger.rs`)."""
        ledger, records = _notes(self.root, ".ledger"), b""
        with contextlib.suppress(OSError):
            records = ledger.read_bytes() if ledger else b""
        return {records[at : at + 16] for at in range(0, len(records), 32)}

    def _add_link(self, name: str, link: Path, within: str, above: list[tuple[int, int]]) -> None:
        target = os.readlink(link)
        if not os.path.splitdrive(target)[0] and _stays_inside(within, target := target.replace(os.sep, "/")):
            self._links[_checked(name)] = target
            return
        found = link.stat() if os.path.exists(link) else None
        is_above = Path(os.path.realpath(link.parent)).is_relative_to(os.path.realpath(link))
        if found is None or is_above or _identity(found) in above:
            self._remarks["leaves out links to nothing, or to a directory above them"].append(name)
            return
        if stat.S_ISREG(found.st_mode) or stat.S_ISDIR(found.st_mode):
            self._remarks["has the targets of links that leave their directory"].append(name)
        self._add(name, link, found, "", above)

    def _warn_of_missing_files(self) -> None:
        """Checks whether the project would install in another way in a job, because the job lacks files around it."""
        top = next((it for it in [self.root, *self.root.parents] if os.path.exists(it / "uv.lock")), self.root)
        if top != self.root and self.has("pyproject.toml") and b"tool.uv.workspace" in _settings_in(top):
            member = self.root.relative_to(top).as_posix()
            lock = (top / "uv.lock").read_bytes()
            if any(os.fsencode(f'{kind} = "{member}"') in lock for kind in ["editable", "virtual"]):
                raise FlockworkError(
                    "project: the job would lack uv.lock of the workspace, and could get other versions\n"
                    f"hint: pass project={str(top)!r}; "
                    "if the job does not need uv, add `/pyproject.toml` to .flockworkignore"
                )
        own = _settings_in(self.root).replace(b"-", b"_")
        needs_git = (b"setuptools_scm" in own or b"hatch_vcs" in own) and b"fallback_version" not in own
        if needs_git and not self.has(".git/HEAD"):
            advice = "a job that installs it needs SETUPTOOLS_SCM_PRETEND_VERSION in `env`"
            warnings.warn(f"the package takes its version from .git, so {advice}", stacklevel=1)

    def _check_limits(self) -> None:
        """Refuses a project that is too large, and names its largest directories and files."""
        hint = "\nhint: name what the job does not need in .flockworkignore, and send large inputs with `store`"
        count, size = len(self.files) + len(self._links), sum(file.size for file in self.files.values())
        if count > MAX_FILES or self._rules and size > MAX_BYTES:
            counts: Counter[str] = Counter()
            sizes: Counter[str] = Counter()
            for name, file in self.files.items():
                part = "".join(name.partition("/")[:2])
                counts[part] += 1
                sizes[part] += file.size
            largest = (sizes if size > MAX_BYTES else counts).most_common(5)
            parts = ", ".join(f"{part} ({_amount(counts[part], sizes[part])})" for part, _ in largest)
            has = f"{'at least ' if count >= MAX_COUNTED_FILES else ''}{_amount(count, size)}"
            limit = _amount(MAX_FILES, MAX_BYTES)
            raise FlockworkError(f"the project has {has}, and may have {limit}; the largest parts are {parts}{hint}")
        if sum(len(name.encode()) for name in self.files) > MAX_BYTES_OF_ALL_PATHS:
            raise FlockworkError(f"the paths of the project have more than {MAX_BYTES_OF_ALL_PATHS >> 20} MiB{hint}")


def _is_directory_of_node(path: Path) -> bool:
    return os.path.exists(path / "node.db") and any(os.path.exists(path / name) for name in ["node-key", "blobs"])


def _notes(root: Path, suffix: str) -> Path | None:
    folder = system.state_folder()
    return folder and folder / "projects" / (blake3(os.fsencode(root)).hexdigest()[:32] + suffix)


def _not_named_before(root: Path, names: list[str]) -> list[str]:
    """Returns the names of which no warning about this project has spoken, and remembers them."""
    notes, known = _notes(root, ".named"), []
    if notes is None:
        return names
    with contextlib.suppress(OSError, ValueError):
        known = json.loads(notes.read_bytes())
    new = sorted(set(names) - set(known))
    if new:
        with contextlib.suppress(OSError):
            notes.parents[1].mkdir(mode=0o700, parents=True, exist_ok=True)
            system.write_private(notes, json.dumps(known + new).encode())
    return new


def _stamp_of(path: Path) -> list[int]:
    found = os.lstat(path)
    return [found.st_size, *divmod(found.st_mtime_ns, 10**9)]


def _collected(root: Path) -> set[str]:
    """Returns the files that are still as flockwork wrote them (`src/workspace/input_files/written.rs`)."""
    notes, names = _notes(root, ".written"), set()
    with contextlib.suppress(OSError):
        for line in notes.read_bytes().splitlines() if notes else []:
            with contextlib.suppress(OSError, ValueError, TypeError):
                name, stamp = json.loads(line)
                if stamp == _stamp_of(root / name):
                    names.add(name)
    return names


@contextlib.contextmanager
def noting_written(directory: Path, names: Sequence[str]) -> Iterator[None]:
    """Keeps the files that the block creates out of the projects around them. A replaced file of the user stays in."""
    directory = directory.resolve()
    projects = []
    for root in [directory, *directory.parents]:
        if (notes := _notes(root, ".written")) and os.path.exists(notes.with_suffix(".sent")):
            paths = [(directory / name).relative_to(root).as_posix() for name in names]
            old = {path for path in paths if os.path.lexists(root / path)}
            projects.append((root, notes, set(paths) - (old and old - _collected(root))))
    try:
        yield
    finally:
        for root, notes, new in projects:
            with contextlib.suppress(OSError), notes.open("ab", buffering=0) as file:
                stamps = [(name, _stamp_of(root / name)) for name in new if os.path.lexists(root / name)]
                file.write("".join(f"{json.dumps(stamp)}\n" for stamp in stamps).encode())


def _settings_in(directory: Path) -> bytes:
    with contextlib.suppress(OSError):
        return (directory / "pyproject.toml").read_bytes()
    return b""


def mode_of(path: Path, found: os.stat_result) -> int:
    """Returns the mode that a file gets on the nodes. Windows has no modes, so a script is recognized by its `#!`."""
    if not system.IS_WINDOWS:
        return found.st_mode & 0o777
    if stat.S_ISDIR(found.st_mode):
        return 0o755
    with open(path, "rb") as file:
        return 0o755 if file.read(2) == b"#!" else 0o644


def plain_path(path: str) -> str:
    """Returns the shortest spelling of a path in a job, such as `a/b` for `./a//b/`."""
    names = "/".join(name for name in path.split("/") if name not in ("", "."))
    return f"/{names}" if path.startswith("/") else names or "."


def _stays_inside(path: str, target: str) -> bool:
    """Whether the link at `path` stays in the top directory. After a name, `..` could continue from another link."""
    names = [name for name in target.split("/") if name not in ("", ".")]
    ups = names.count("..")
    is_valid = not target.startswith("/") and _is_utf8(target) and len(target.encode()) <= MAX_PATH_BYTES
    return is_valid and ups <= path.count("/") and names[:ups] == [".."] * ups


def _checked(name: str) -> str:
    if not _is_utf8(name):
        raise FlockworkError(f"project: the name of {name!a} is not UTF-8")
    if len(name.encode()) > MAX_PATH_BYTES:
        raise FlockworkError(f"project: `{name[:100]}...` must have at most {MAX_PATH_BYTES} bytes")
    return name


def _is_utf8(text: str) -> bool:
    return text.isascii() or not any("\ud800" <= character <= "\udfff" for character in text)


def _identity(found: os.stat_result) -> tuple[int, int]:
    return found.st_dev, found.st_ino


def _identities(files: Iterable[int | Path | None]) -> Iterator[tuple[int, int]]:
    """Returns the identities of the files and directories that exist. A number is an open file."""
    for file in files:
        with contextlib.suppress(OSError):
            if file is not None and (found := os.stat(file)).st_ino:
                yield _identity(found)


def _parents(name: str) -> list[str]:
    return [name[:at] for at, character in enumerate(name) if character == "/"]


def _joined(directory: str, name: str) -> str:
    return f"{directory}/{name}" if directory else name


def _listed(names: Collection[str]) -> str:
    return ", ".join(sorted(names)[:5]) + (f" and {len(names) - 5} more" if len(names) > 5 else "")


def _amount(files: int, size: int) -> str:
    return f"{files} file{'s' * (files != 1)}, {size / 2**20:.1f} MiB"
