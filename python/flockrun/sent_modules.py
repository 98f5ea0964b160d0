"""Packs the local modules of this program for the nodes that lack its directory.

These are the imported ones, and those that an `import` in their files or in the script names, also within a function.
"""

from __future__ import annotations

import ast
import contextlib
import importlib.util
import io
import sys
import zipfile
from collections.abc import Iterator, Mapping
from pathlib import Path, PurePosixPath

from .local_modules import imported_modules, is_local, site_directories


def sources() -> dict[str, Path]:
    """Returns the files of the modules, by their paths below an entry of `sys.path`."""
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    pending = [*imported_modules(), *(_imports_in(Path(script), "") if script else [])]
    seen = {"__main__"}
    found: dict[str, Path] = {}
    while pending:
        name = pending.pop()
        if name not in seen:
            seen.add(name)
            parent = name.rpartition(".")[0]
            pending.append(parent)
            if path := _source_of(name):
                is_package = path.name == "__init__.py"
                found[name.replace(".", "/") + ("/__init__.py" if is_package else ".py")] = path
                pending += _imports_in(path, name if is_package else parent)
    return found


def _source_of(name: str) -> Path | None:
    """Imports nothing, because an import can have effects."""
    top, *below = name.split(".")
    try:
        spec = importlib.util.find_spec(top)
    except (ImportError, ValueError):
        spec = None
    if spec is None:
        return None
    bases = [Path(base, *below) for base in spec.submodule_search_locations or []]
    paths = [path for base in bases for path in (base / "__init__.py", Path(f"{base}.py"))]
    candidates = paths if below else [Path(spec.origin or "")]
    return next((path for path in candidates if path.suffix == ".py" and is_local(str(path)) and path.is_file()), None)


def _imports_in(path: Path, package: str) -> Iterator[str]:
    with contextlib.suppress(OSError, SyntaxError, ValueError):  # the import reports this
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and (package or not node.level):
                with contextlib.suppress(ImportError):
                    base = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
                    yield from (f"{base}.{alias.name}" for alias in node.names)


def without_editables(files: Mapping[str, Path]) -> dict[str, Path]:
    """An editable package travels with the environment. A copy of only its modules would hide its other files."""
    lists = [file for directory in site_directories() for file in Path(directory).glob("*.pth")]
    roots = {Path(line) for file in lists for line in file.read_text(errors="replace").splitlines()}
    finders = [finder for finder in sys.meta_path if "editable" in getattr(finder, "__module__", "")]

    def is_editable(name: str, path: Path) -> bool:
        top = name.partition("/")[0].removesuffix(".py")
        return path.parents[name.count("/")] in roots or any(finder.find_spec(top, None) for finder in finders)

    return {name: path for name, path in files.items() if not is_editable(name, path)}


def zipped(files: Mapping[str, Path], main: str = "") -> bytes:
    """Equal files give equal bytes. Python finds a package without `__init__.py` only if its directory is listed."""
    content = io.BytesIO()
    directories = {f"{parent}/" for name in files for parent in PurePosixPath(name).parents[:-1]}
    with zipfile.ZipFile(content, "w") as archive:
        for name in sorted({*files, *directories}):
            archive.writestr(zipfile.ZipInfo(name), files[name].read_bytes() if name in files else b"")
        if main:
            archive.writestr(zipfile.ZipInfo("__main__.py"), main)
    return content.getvalue()
