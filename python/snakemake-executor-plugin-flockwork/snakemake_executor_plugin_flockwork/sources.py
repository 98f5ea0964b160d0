"""Chooses the files that all jobs of a workflow get, and decides which paths travel at all."""

import os
import sys
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from ._flockrun.project import _listed
from .accesses import RECORDER, Scope
from .transfers import MAX_FILE_BYTES, Listing
from .volatile import VolatileValues

# The limits for files that the workflow neither declares nor reads while parsing. Each job gets a copy of them.
MAX_BYTES = 32 << 20
MAX_FILES = 1_000
# The limit for placeholders outside of the directories that the Snakefile lists.
MAX_PLACEHOLDERS = 2_000


def absolute(name: str | Path) -> Path:
    return Path(os.path.abspath(name))


def local_files(sources: Iterable[Any]) -> set[Path]:
    """Returns those of Snakemake's source files that exist on this machine."""
    names = (file if isinstance(file, str | Path) else file.get_path_or_uri(secret_free=True) for file in sources)
    return {absolute(name) for name in names if os.path.exists(name)}


class Sources:
    """`required` are known to be needed, and `undeclared` may be. `placeholders` only have to exist while parsing."""

    def __init__(self, workflow: Any, logger: Any) -> None:
        self._workflow = workflow
        snakefiles = local_files(workflow.included)
        start = Path(workflow.workdir_init)
        directories = {Path.cwd(), start, *(file.parent for file in snakefiles)}
        self._roots = {directory for directory in directories if directories.isdisjoint(directory.parents)}
        read, self.placeholders = self.accessed(None)
        self.required = read | snakefiles | local_files(workflow.overwrite_configfiles or ())
        self.required |= local_files(self.travelling(workflow.configfiles))
        modules = (path for path in read if path.suffix == ".py")
        self.volatile = VolatileValues(RECORDER.snakefiles, modules, workflow.globals)
        if not RECORDER.snakefiles:
            logger.warning("flockwork: with this Snakemake, the nodes cannot check the parameters of a rule")

        products = {absolute(file) for job in workflow.dag.jobs for file in job.products()}
        inputs = set(self.travelling(file for job in workflow.dag.jobs for file in job.input))
        self.undeclared, left_out = self._small_files(products | inputs | self.required)
        # These files are neither hidden nor ignored, or a rule declares them. So a job that names one may get it.
        self.sendable = products | inputs | left_out
        if left_out:
            names = _listed([os.path.relpath(path) for path in left_out])
            limits = f"{MAX_FILE_BYTES >> 20} MiB each, and {MAX_FILES} files or {MAX_BYTES >> 20} MiB in all"
            logger.info(
                f"flockwork: not sent to the nodes: {names}. Undeclared files are sent only up to {limits}. "
                "If a rule reads one of these files, add it to its `input:`."
            )
        self.placeholders.update(sorted((inputs - products) | left_out, key=_depth)[:MAX_PLACEHOLDERS])

    def travelling(self, names: Iterable[str]) -> list[Path]:
        """An absolute path within the workflow travels too, because `workflow.basedir` gives another one on a node."""
        return [absolute(name) for name in names if not os.path.isabs(name) or self._contains(absolute(name))]

    def accessed(self, scope: Scope) -> tuple[set[Path], set[Path]]:
        """Returns the files that the Snakefile has read, and the entries of the directories that it has listed."""
        read: set[Path] = set()
        listed: set[Path] = set()
        for path, was_relative, is_listing in RECORDER.accesses(self._workflow, scope):
            if path.parent.name == "__pycache__":
                path = path.parent.with_name(path.name.partition(".")[0] + ".py")
            if ".snakemake" in path.parts or not (was_relative or self._contains(path)) or not os.access(path, os.R_OK):
                continue
            if is_listing and path.is_dir():
                listed.update([path, *path.iterdir()])
            elif path.is_file():
                read.add(path)
        return read, listed

    def _contains(self, path: Path) -> bool:
        return not self._roots.isdisjoint([path, *path.parents]) and not path.is_relative_to(Path(sys.prefix, "lib"))

    def _small_files(self, declared: set[Path]) -> tuple[set[Path], set[Path]]:
        """Divides the undeclared files into those within the limits, and the others."""
        sizes: dict[Path, int] = {}
        for root in self._roots:
            without = [path.relative_to(root).as_posix() for path in declared if root in path.parents]
            sizes.update((root / name, file.size) for name, file in Listing(root, without).files.items())
        small: set[Path] = set()
        room = MAX_BYTES
        # A directory of scripts has fewer files than one of data or old results, so it goes first.
        neighbours = Counter(path.parent for path in sizes)
        for path in sorted(sizes, key=lambda path: (neighbours[path.parent] > MAX_FILES // 10, _depth(path))):
            if sizes[path] <= min(MAX_FILE_BYTES, room) and len(small) < MAX_FILES:
                small.add(path)
                room -= sizes[path]
        return small, sizes.keys() - small


def _depth(path: Path) -> tuple[int, Path]:
    return len(path.parts), path
