"""Copies the files of a job or an array into a local directory, for `Job.fetch`."""

from __future__ import annotations

import asyncio
import errno
import io
import logging
import shutil
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager, suppress
from datetime import datetime
from functools import partial
from pathlib import Path, PurePath
from typing import TYPE_CHECKING, Any, BinaryIO
from urllib.parse import quote

from . import node_clock, system
from .background import in_thread
from .destination import Destination
from .edits import Edits, content_id
from .errors import ClusterUnreachable, FlockworkError
from .file_lists import RemoteFile, Tree, merged, need_own_directories, select, tree_of
from .project import _listed, noting_written
from .transport import NoAnswer
from .uploads import TIMEOUT, _for_each, _Progress

if TYPE_CHECKING:
    from .client import AsyncClient

MAX_DOWNLOADS = 8
# A download fails if it breaks off so often in a row without a new byte.
MAX_STALLS = 30
# Without the mark `collected` the work only stays for longer, so a fetch waits at most so many seconds for it.
MARK_TIMEOUT = 5

_log = logging.getLogger("flockrun")


def names_of(paths: Iterable[object]) -> list[str]:
    names = []
    for path in paths:
        if isinstance(path, str | PurePath):
            names.append(path if isinstance(path, str) else path.as_posix())
        elif isinstance(path, Iterable) and not isinstance(path, bytes):
            names += names_of(path)
        else:
            raise TypeError(f"`paths` has {path!r}, and must have names or patterns, or lists of them")
    return names


async def fetch(client: AsyncClient, id: str, paths: Sequence[str], to: Path, version: Mapping[str, int]) -> list[Path]:
    job = (await client.job(id))._answer
    spec = job["spec"]
    if spec.get("schedule") or job.get("steps") or spec.get("sync") and "checkpoint" not in version:
        raise FlockworkError(f"job {id[:12]} is a flow or a schedule, or has `sync`: use `flockwork fetch {id[:12]}`")
    losses: list[str] = []
    is_array = bool(job.get("tasks"))
    if is_array and version:
        raise FlockworkError(f'{", ".join(version)} needs one task of the array, such as client.job("{id[:12]}.1")')
    submits = [job["submitted_at"]]
    if is_array:
        rows = (await client._read("GET", f"/v1/jobs/{id}/rows", timeout=TIMEOUT))["rows"]
        trees = await _trees_of_tasks(client, rows, losses)
        # A retry also delivers the tasks of its earlier runs.
        for source in {row["source"] for row in rows if row["job"]} - {job["id"]}:
            with suppress(FlockworkError):
                submits.append((await client.job(source))._answer["submitted_at"])
    else:
        trees = {0: tree_of(id, version, await client._file_list(id, version))}
    existing = {name for tree in trees.values() for name in [*tree.files, *tree.links]}
    select(paths or (["checkpoint*"] if "checkpoint" in version else []), list(trees.values()))
    tree = merged(trees, is_array and need_own_directories(spec, list(trees.values())))
    if system.IS_WINDOWS:
        losses += _remove_names_with_colons(tree)
    conflicts: dict[str, str] = {}
    copied = [to / name for name in sorted([*tree.files, *tree.links])]
    if tree.paths():
        try:
            with noting_written(to, tree.paths()):
                first = min(datetime.fromisoformat(at.replace("Z", "+00:00")) for at in submits)
                edits = Edits(to, job, node_clock.to_local(first.timestamp()))
                losses += await _Copier(client, tree, to, edits, spec.get("data", [])).copy()
                conflicts = edits.conflicts
        except FlockworkError:
            raise
        except OSError as error:
            raise FlockworkError(f"cannot write to {to}: {error}") from error
    is_only_checkpoint = "checkpoint" in version and not (spec.get("files_out") or spec.get("sync"))
    has_ended = job["state"] not in ("pending", "running")
    if tree.paths() and not losses and (not version or is_only_checkpoint) and has_ended:
        with suppress(FlockworkError, asyncio.TimeoutError):
            await asyncio.wait_for(client._read("POST", f"/v1/jobs/{id}/collect"), MARK_TIMEOUT)
    problems = [f"not copied: {_listed(losses)}"] if losses else []
    if conflicts:
        both = [f"`{name}` (the job's version is `{beside}`)" for name, beside in conflicts.items()]
        problems.append(f"not replaced, because you or another job changed them after the submit: {_listed(both)}")
    if problems:
        raise FlockworkError("; ".join(problems))
    if not tree.paths():
        wanted = f" as {_listed([f'`{path}`' for path in paths])}" if paths else ""
        hints = "; ".join(_hints(job, version, existing))
        raise FlockworkError(f"job {id[:12]} ({job['state']}) has left no such files{wanted}; {hints}")
    return copied


def _remove_names_with_colons(tree: Tree) -> list[str]:
    """On Windows, a colon names a drive or a stream. Returns descriptions of the removed entries."""
    names = [name for name in tree.paths() if ":" in name + tree.links.get(name, "")]
    for name in names:
        tree.files.pop(name, None)
        tree.links.pop(name, None)
        tree.directories.discard(name)
    return [f"{name} (Windows allows no colon in a name)" for name in names]


def _hints(job: Mapping[str, Any], version: Mapping[str, int], existing: set[str]) -> list[str]:
    """Says what to do if no file matches."""
    hints = [f"it has {_listed(list(map(repr, existing)))}" if existing else "it keeps those of `files_out`"]
    if job["state"] in ("pending", "running") and not version:
        hints.append("`job.wait()` waits for its end")
        if job["state"] == "running" and not job.get("tasks"):
            hints.append("`running=True` copies its files as they are now")
    return hints


async def _trees_of_tasks(client: AsyncClient, rows: Sequence[Mapping[str, Any]], losses: list[str]) -> dict[int, Tree]:
    trees = {}

    async def read(row: Mapping[str, Any]) -> None:
        try:
            trees[row["number"]] = tree_of(row["job"], {}, await client._file_list(row["job"], {}))
        except FlockworkError as error:
            losses.append(_loss(f"the files of task {row['number']}", error))

    if others := [str(row["number"]) for row in rows if row["state"] != "succeeded" or not row["job"]]:
        _log.warning("flockrun: warning: these tasks have not succeeded, or have expired: %s", _listed(others))
    await _for_each((row for row in rows if row["job"]), read, MAX_DOWNLOADS)
    return trees


def _loss(what: str, error: FlockworkError) -> str:
    """Describes files that no node can give. If no node answers at all, the other files cannot come either."""
    if type(error) is ClusterUnreachable:
        raise error
    return f"{what} ({str(error).splitlines()[0]})"


def route_of(job: str, version: Mapping[str, int], view: Mapping[str, Any]) -> tuple[str, Mapping[str, int]]:
    """Returns the route and parameters for a listed file, or for its pack. A file that can change is read by its id."""
    by_path = f"/v1/jobs/{job}/files/{quote(view['path'], safe='')}"
    place = view.get("place")
    if view.get("unstored"):
        return by_path, {"unstored": 1}
    if "running" not in version and "checkpoint" not in version:
        return by_path, {**version, "pack": 1} if place else version
    if "checkpoint" in version and view["path"] == "checkpoint":
        return f"/v1/jobs/{job}/checkpoint", {}
    return f"/v1/files/{(place['pack'] if place else view)['id']}", {}


class _Copier:
    def __init__(self, client: AsyncClient, tree: Tree, to: Path, edits: Edits, data: Sequence[str]) -> None:
        """`data` has the paths of the job's read-only inputs."""
        self._edits = edits
        self._data = data
        self._client = client
        self._tree = tree
        self._destination = Destination(to, tree.directory_modes)
        self._progress = _Progress(sum(file.view["size"] for file in tree.files.values()), "fetched")
        self._losses: list[str] = []

    async def copy(self) -> list[str]:
        """Goes on after files that no node can give or that the disk refuses, and returns their descriptions."""
        self._edits.note_fetched({name: file.view["id"] for name, file in self._tree.files.items()})
        groups: dict[object, list[str]] = {}
        for name, file in self._tree.files.items():
            place = file.view.get("place")
            groups.setdefault((file.job, place["pack"]["id"]) if place else name, []).append(name)
        try:
            await _for_each(groups.values(), self._copy_group, MAX_DOWNLOADS)
        finally:
            self._progress.clear()
        top = self._destination.top
        for name in self._tree.directories:
            with self._noting_refusal(name):
                if not (top / name).is_dir():
                    self._destination.directory(name)
        for name, target in self._tree.links.items():
            with self._noting_refusal(name):
                if not (top / name).is_symlink() or (top / name).readlink() != Path(target):
                    self._destination.link(self._edits.place_of(name, None), target)
        self._destination.complete()
        return self._losses

    @contextmanager
    def _noting_refusal(self, name: str) -> Iterator[None]:
        """Only a full disk stops the other files."""
        try:
            yield
        except OSError as error:
            if isinstance(error, FlockworkError) or error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise
            self._losses.append(f"{name} ({error.strerror or error})")

    async def _copy_group(self, names: list[str]) -> None:
        """Copies one file, or the files of one pack."""
        pack = io.BytesIO()
        try:
            for name in names:
                with self._noting_refusal(name):
                    await self._copy_file(name, pack)
        except FlockworkError as error:
            self._losses.append(_loss(_listed(names), error))

    async def _copy_file(self, name: str, pack: io.BytesIO) -> None:
        file = self._tree.files[name]
        local = self._destination.top / name
        is_equal = local.is_file() and await in_thread(_has_content, local, file.view)
        # A copy of read-only data would make its original read-only too.
        is_data = any(PurePath(file.view["path"]).is_relative_to(path) for path in self._data)
        if is_equal and (is_data or self._destination.is_behind_link(name)):
            return
        place_of = partial(self._edits.place_of, name, file.view["id"])
        with self._destination.file(name, file.mode, file.modified, place_of) as target:
            if is_equal:
                with local.open("rb") as old:
                    await in_thread(shutil.copyfileobj, old, target)
            elif place := file.view.get("place"):
                if not pack.tell():
                    await self._download(file, pack)
                target.write(pack.getbuffer()[place["offset"] :][: file.view["size"]])
            else:
                await self._download(file, target)

    async def _download(self, file: RemoteFile, target: BinaryIO) -> None:
        """If the connection breaks, another node sends the rest."""
        route, params = route_of(file.job, file.version, file.view)
        furthest = stalls = 0
        while stalls < MAX_STALLS:
            headers = {"Range": f"bytes={target.tell()}-"} if target.tell() else {}
            response = await self._client._request(
                "GET", route, params=params, headers=headers, stream=True, timeout=TIMEOUT
            )
            if response.status != 206:
                target.truncate(target.seek(0))
            try:
                async with aclosing(response.parts()) as parts:
                    async for part in parts:
                        self._progress.add(target.write(part))
                return
            except NoAnswer:
                stalls = 0 if target.tell() > furthest else stalls + 1
                furthest = max(furthest, target.tell())
                await asyncio.sleep(min(stalls, 1))
        raise FlockworkError(f"the download keeps breaking off after {furthest} bytes")


def _has_content(path: Path, view: Mapping[str, Any]) -> bool:
    return bool(path.stat().st_size == view["size"] and content_id(path) == view["id"])
