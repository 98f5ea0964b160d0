"""Moves the files of jobs between their local paths and the cluster."""

import asyncio
import contextlib
import filecmp
import json
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path

from ._flockrun.background import in_thread
from ._flockrun.client import AsyncClient, AsyncJob
from ._flockrun.directories import MIN_PACKED_FILES, store_directory
from ._flockrun.errors import FlockworkError
from ._flockrun.leases import store_leased
from ._flockrun.project import File, Project, mode_of
from ._flockrun.types import StoredFile
from ._flockrun.uploads import PIECE_BYTES, Source, Uploader
from .runner import OUTPUTS, WRITTEN, WRITTEN_PATHS

# The cluster keeps an upload for at least twice as long.
UPLOAD_REUSE_SECONDS = 6 * 3600
# A larger file is sent only if the workflow declares it, or reads it while parsing.
MAX_FILE_BYTES = 1 << 20
# Has a directory for each job with undeclared files that cannot take their own place.
SET_ASIDE = Path(".snakemake", "undeclared")


def upload_period() -> int:
    """An upload can be used again while this number stays the same."""
    return int(time.time() // UPLOAD_REUSE_SECONDS)


class Listing(Project):
    """A directory of any size, with the targets of its links. Only with `is_data` it has ignored and hidden files."""

    def _add(self, name: str, path: Path, found: os.stat_result, within: str, above: list[tuple[int, int]]) -> None:
        if not self._rules or not path.name.startswith(".") and os.access(path, os.R_OK):
            super()._add(name, path, found, within, above)

    def _add_link(self, name: str, link: Path, within: str, above: list[tuple[int, int]]) -> None:
        if os.path.exists(link) and not link.parent.resolve().is_relative_to(link.resolve()):
            self._add(name, link, link.stat(), "", above)
        elif not self._rules:
            self._remarks["leaves out links to nothing, or to a directory above them"].append(name)

    def _admits(self, name: str, path: Path, found: os.stat_result, is_followed_link: bool) -> bool:
        """A large file needs no decision, because `Sources` does not send it."""
        return found.st_size > MAX_FILE_BYTES or super()._admits(name, path, found, is_followed_link)

    def _check_limits(self) -> None:
        """`Sources` takes only a part of the files."""

    def _warn_of_missing_files(self) -> None:
        """No job installs the directory as a package."""


class Bundle(Project):
    """Files and directories from anywhere, named by their absolute paths without the first slash."""

    def __init__(self, paths: Iterable[Path]) -> None:
        self.files = {}
        self._links = {}
        self._directories = {}
        # A project has no empty directories, so the runner creates them.
        self.directories: list[str] = []
        for path in paths:
            name = path.as_posix().lstrip("/")
            if path.is_dir():
                listing = Listing(path, [".snakemake"], is_data=True)
                self.files.update((f"{name}/{below}", file) for below, file in listing.files.items())
                self.directories += [str(path / below) for below in ["", *listing._directories]]
            else:
                # Snakemake may have deleted an old or temporary output. The node names a missing input.
                with contextlib.suppress(FileNotFoundError):
                    found = path.stat()
                    self.files[name] = File(path, found.st_size, mode_of(path, found), found.st_mtime_ns)

    def read(self, name: str) -> bytes:
        """Accepts a file that grows, like that of `snakemake | tee log`."""
        with self.files[name].path.open("rb") as file:
            return file.read(self.files[name].size)


class Transfers(Uploader):
    """Reads a large file once, also if many jobs need it."""

    def __init__(self, client: AsyncClient) -> None:
        super().__init__(client._read)
        self._client = client
        self._large: dict[object, asyncio.Task[list[StoredFile]]] = {}
        # Outputs that the cluster has as single files. In a pack, they would be uploaded again.
        self._fetched: set[Path] = set()
        # Two jobs can write the same undeclared file.
        self._placing = threading.Lock()

    async def store(self, sources: Sequence[Source]) -> list[StoredFile]:
        stored: dict[int, StoredFile] = {}
        for at, source in enumerate(sources):
            if isinstance(source, Path) and (found := source.stat()).st_size > PIECE_BYTES:
                version = source, found.st_size, found.st_ctime_ns, upload_period()
                known = self._large.get(version)
                if known and known.done() and await self._is_freed(known) and self._large.get(version) is known:
                    del self._large[version]
                if version not in self._large:
                    self._large[version] = asyncio.create_task(super().store([source]))
                try:
                    stored[at] = (await self._large[version])[0]
                except Exception:
                    self._large.pop(version, None)
                    raise
        rest = [at for at in range(len(sources)) if at not in stored]
        stored.update(zip(rest, await super().store([sources[at] for at in rest]), strict=True))
        return [stored[at] for at in range(len(sources))]

    async def send(self, bundle: Bundle) -> StoredFile:
        return await store_leased(self._client, lambda _: store_directory(bundle, self, self._read, self._fetched))

    async def _is_freed(self, upload: asyncio.Task[list[StoredFile]]) -> bool:
        """Whether `flockwork rm` has deleted a large file. A new lease would be a write for each of its pieces."""
        [file] = await upload
        last_byte = {"Range": f"bytes={file['size'] - 1}-"}
        try:
            await self._client._request("GET", f"/v1/files/{file['id']}", headers=last_byte)
        except FlockworkError as error:
            if error.status == 404:
                return True
            raise
        return False

    async def receive(self, job: AsyncJob, products: Sequence[Path], sent: Mapping[str, File]) -> list[str]:
        """Writes the products and the other files of a job. Describes those that are not at their own paths."""
        with tempfile.TemporaryDirectory(prefix="flockwork-", dir=".snakemake") as staging:
            fetched = await job.fetch(OUTPUTS, to=staging)
            await in_thread(_move_products, Path(staging, OUTPUTS), products)
            if len(fetched) < MIN_PACKED_FILES:
                self._fetched.update(products)
            aside = SET_ASIDE / job.id[:12]
            return await in_thread(_move_undeclared, Path(staging, OUTPUTS), sent, aside, self._placing)

    async def receive_logs(self, job: AsyncJob, products: Sequence[Path], logs: Collection[Path]) -> bool:
        """Writes only those products that are logs. Returns whether the job has left any."""
        left = {"/".join(name.split("/")[:2]) for name in await job.files()}
        wanted = left & {f"{OUTPUTS}/{number}" for number, path in enumerate(products) if path in logs}
        with tempfile.TemporaryDirectory(prefix="flockwork-", dir=".snakemake") as staging:
            await job.fetch(wanted, to=staging)
            await in_thread(_move_products, Path(staging, OUTPUTS), products)
        return bool(wanted)


def _move_undeclared(fetched: Path, sent: Mapping[str, File], aside: Path, lock: threading.Lock) -> list[str]:
    listing = fetched / WRITTEN_PATHS
    misplaced = []
    for number, name in enumerate(json.loads(listing.read_bytes()) if listing.exists() else []):
        source = fetched / WRITTEN / str(number)
        path = Path(os.path.normpath(os.path.join("/", name)))
        shown = os.path.relpath(path)
        if source.is_symlink() or not source.is_file():
            misplaced.append(f"{shown} (a broken link or a special file, which is not kept)")
            continue
        with lock:
            if path.is_file() and filecmp.cmp(source, path, shallow=False):
                continue
            if not (_may_write(path, sent.get(name)) and _try_to_move(source, path)):
                target = aside / f"{number}-{path.name}"
                aside.mkdir(parents=True, exist_ok=True)
                shutil.move(source, target)
                misplaced.append(f"{shown} (now {target})")
    return misplaced


def _may_write(path: Path, sent: File | None) -> bool:
    """The node chooses the path. So it must be visible, in the working directory, and free or as the job got it."""
    here = Path.cwd()
    if path.resolve() != path or not path.is_relative_to(here):
        return False
    if any(part.startswith(".") for part in path.relative_to(here).parts):
        return False
    if not path.exists():
        return True
    found = path.stat()
    return sent is not None and (found.st_size, found.st_mtime_ns) == (sent.size, sent.modified)


def _try_to_move(source: Path, path: Path) -> bool:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        shutil.move(source, path)
    except OSError:
        return False
    return True


def _move_products(fetched: Path, products: Sequence[Path]) -> None:
    for number, path in enumerate(products):
        source = fetched / str(number) / path.name
        if source.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            if source.is_dir() and path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            path.unlink(missing_ok=True)
            shutil.move(source, path)
            # The products are in the order of their rules, and Snakemake compares their times.
            for stamped in [path, path / ".snakemake_timestamp"]:
                if stamped.exists():
                    os.utime(stamped)
