"""Builds this checkout or an earlier release for the checks, and compiles Rust programs with its library."""

import json
import os
import shutil
import subprocess
from dataclasses import dataclass
from functools import cache
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
TARGET = (ROOT / os.environ.get("CARGO_TARGET_DIR", "target")).resolve()
BUILD_TIMEOUT_SECONDS = 30 * 60


@dataclass(frozen=True)
class Build:
    """A source tree, and the directory with its program and its Python environment."""

    source: Path
    dir: Path

    @property
    def program(self) -> Path:
        return self.dir / "flockwork"

    @property
    def venv(self) -> Path:
        return self.dir / "venv"


def versions() -> list[str]:
    """Returns all recorded releases, the oldest first."""
    names = [path.parent.name for path in HERE.glob("*/commit")]
    return sorted(names, key=lambda name: [int(number) for number in name.split(".")])


def release(version: str, *options: str) -> Build:
    """Returns an earlier release. `options` are those of `build.sh`."""
    command = [HERE / "build.sh", version, *options]
    dir = Path(subprocess.check_output(command, text=True, timeout=BUILD_TIMEOUT_SECONDS).strip())
    return Build(dir / "source", dir)


def checkout() -> Build:
    """Builds this checkout. The program is copied, because other builds may replace it."""
    build = Build(ROOT, TARGET / "releases/checkout")
    build.dir.mkdir(parents=True, exist_ok=True)
    rustc_options()
    build.program.unlink(missing_ok=True)
    shutil.copy(TARGET / "debug/flockwork", build.program)
    subprocess.run([HERE / "venv.sh", build.venv, ROOT, build.program], check=True, timeout=BUILD_TIMEOUT_SECONDS)
    return build


def cargo(command: str, *arguments: str) -> str:
    """Runs cargo for this checkout, and returns its output."""
    line = ["cargo", command, "--locked", *arguments]
    return subprocess.check_output(line, cwd=ROOT, text=True, timeout=BUILD_TIMEOUT_SECONDS)


@cache
def rustc_options() -> list[str]:
    """Builds the program and the libraries, and returns the options with which rustc finds the libraries.

    After `cargo test`, nothing is left to build: with an example among the targets and no `--package`, cargo selects
    the same features as for the tests.
    """
    log = cargo("build", "--bin=flockwork", "--example=embedded", "--message-format=json-render-diagnostics")
    artifacts = [line for line in map(json.loads, log.splitlines()) if line["reason"] == "compiler-artifact"]
    libraries = [artifact for artifact in artifacts if {"lib", "rlib", "proc-macro"} & {*artifact["target"]["kind"]}]
    host = subprocess.check_output(["rustc", "--print=host-tuple"], text=True).strip()
    metadata = json.loads(cargo("metadata", "--format-version=1", f"--filter-platform={host}"))
    members = metadata["workspace_members"]
    nodes = [node for node in metadata["resolve"]["nodes"] if node["id"] in members]
    packages = {dependency["name"]: dependency["pkg"] for node in nodes for dependency in node["deps"]}

    root = next(Path(library["filenames"][0]) for library in libraries if library["target"]["name"] == "flockwork")
    root_bytes = root.read_bytes()
    files = {"flockwork": root}
    for name, package in packages.items():
        copies = [Path(library["filenames"][0]) for library in libraries if library["package_id"] == package]
        # Build scripts may have their own copy. A library contains the hash from the file name of each dependency.
        if len(copies) > 1:
            copies.sort(key=lambda copy: copy.stem.rpartition("-")[2].encode() not in root_bytes)
        if copies:
            files[name] = copies[0]
    dirs = sorted({Path(library["filenames"][0]).parent for library in libraries})
    options = [f"--extern={name}={file}" for name, file in files.items()] + [f"-Ldependency={dir}" for dir in dirs]
    return ["--edition=2024", *options]
