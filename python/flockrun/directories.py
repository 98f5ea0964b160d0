"""Stores the files of a project and their list. Packs and shards are as in `src/model/stored`."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from blake3 import blake3

from .background import in_thread
from .project import Project
from .types import StoredFile
from .uploads import PIECE_BYTES, Uploader

# The limits of a directory without shards.
MAX_LISTED_FILES = 10_000
MAX_LISTED_PATH_BYTES = 2 << 20
MIN_PACKED_FILES = 64
BYTES_PER_FILE = 512
MAX_ESCAPE_BYTES = 6
PACKS_IN_MEMORY = 32


class Packing(NamedTuple):
    max_file_bytes: int
    mean_pack_bytes: int
    max_pack_bytes: int


FINE = Packing(64 << 10, 128 << 10, 320 << 10)
COARSE = Packing(256 << 10, 1 << 20, PIECE_BYTES)

# The pack and the offset of each packed content, by its id.
Places = dict[str, tuple[StoredFile, int]]


async def store_directory(
    project: Project, uploader: Uploader, read: Callable[..., Awaitable[Any]], unpacked: Container[Path] = ()
) -> StoredFile:
    """`read` sends a request, and returns the JSON of its answer. The cluster has the files `unpacked` singly."""
    names = sorted(project.files)
    is_large = len(names) > MAX_LISTED_FILES or sum(len(name.encode()) for name in names) > MAX_LISTED_PATH_BYTES
    packing, has_packs = COARSE if is_large else FINE, len(names) >= MIN_PACKED_FILES
    small = [name for name in names if has_packs and project.files[name].size <= packing.max_file_bytes]
    small = [name for name in small if is_large or project.files[name].path not in unpacked]
    files, places = await _store_packs(project, uploader, small, packing)
    others = [name for name in names if name not in files]
    files.update(zip(others, await uploader.store([project.files[name].path for name in others]), strict=True))
    body = project.tree([files[name] for name in project.files])
    if is_large:
        shards = _shards(project, files, places, body.get("attributes", {}))
        body = {"files": {}, "shards": await uploader.store(await in_thread(lambda: list(shards)))}
    elif places:
        packs = {pack["id"]: pack for pack, _ in places.values()}
        positions = {pack: at for at, pack in enumerate(packs)}
        in_order = (places.get(files[name]["id"]) for name in names)
        body["packs"] = list(packs.values())
        body["places"] = [place and (positions[place[0]["id"]], place[1]) for place in in_order]
    ranks = {time: rank for rank, time in enumerate(sorted({file.modified for file in project.files.values()}))}
    times = [ranks[project.files[name].modified] for name in names]
    stored: StoredFile = await read("POST", "/v1/directories", json={**body, "times": times}, timeout=600)
    return stored


def _groups(entries: Iterable[tuple[str, int]], packing: Packing) -> Iterator[list[str]]:
    """Divides paths with their sizes into groups that fit into a piece. The hash of a path decides where one ends."""
    group, total = [], 0
    for name, size in entries:
        group.append(name)
        total += size + BYTES_PER_FILE
        drawn = int.from_bytes(blake3(name.encode()).digest()[:4], "little") % packing.mean_pack_bytes
        if drawn < size + BYTES_PER_FILE or total + packing.max_file_bytes > packing.max_pack_bytes:
            yield group
            group, total = [], 0
    if group:
        yield group


async def _store_packs(
    project: Project, uploader: Uploader, names: list[str], packing: Packing
) -> tuple[dict[str, StoredFile], Places]:
    files: dict[str, StoredFile] = {}
    places: Places = {}

    def read_pack(group: list[str]) -> memoryview:
        contents = [project.read(name) for name in group]
        pack, offset = b"".join(contents), 0
        stored = _reference(pack)
        for name, content in zip(group, contents, strict=True):
            files[name] = _reference(content)
            places.setdefault(files[name]["id"], (stored, offset))
            offset += len(content)
        return memoryview(pack)

    groups = list(_groups(((name, project.files[name].size) for name in names), packing))
    for at in range(0, len(groups), PACKS_IN_MEMORY):
        await uploader.store([await in_thread(read_pack, group) for group in groups[at : at + PACKS_IN_MEMORY]])
    return files, places


def _reference(content: bytes) -> StoredFile:
    return {"id": blake3(content).hexdigest()[:32], "size": len(content)}


def _shards(
    project: Project, files: dict[str, StoredFile], places: Places, rest: dict[str, Any]
) -> Iterator[memoryview]:
    """`rest` has the links and directories."""
    kinds = {kind: rest.get(kind, {}) for kind in ["directories", "links"]}
    paths = sorted({*files, *kinds["directories"], *kinds["links"]})
    sizes = (MAX_ESCAPE_BYTES * len((path + kinds["links"].get(path, "")).encode()) for path in paths)
    for group in _groups(zip(paths, sizes, strict=True), COARSE):
        packs: list[StoredFile] = []
        entries = {}
        for path in filter(files.__contains__, group):
            file, place = files[path], places.get(files[path]["id"])
            if place and place[0] not in packs:
                packs.append(place[0])
            entries[path] = (
                file["id"],
                file["size"],
                project.files[path].mode,
                place and (packs.index(place[0]), place[1]),
            )
        attributes = {kind: {path: known[path] for path in group if path in known} for kind, known in kinds.items()}
        shard = {"packs": packs, "files": entries, "attributes": {kind: it for kind, it in attributes.items() if it}}
        yield memoryview(json.dumps(shard, ensure_ascii=False, separators=(",", ":")).encode())
