"""Builds this checkout or an earlier release for the checks, and compiles Rust programs with its library."""

import os
import re
import shlex
import shutil
import subprocess
from dataclasses import dataclass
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
    cargo(build, "build", "--bin", "flockwork", "--example", "embedded").check_returncode()
    build.program.unlink(missing_ok=True)
    shutil.copy(TARGET / "debug/flockwork", build.program)
    subprocess.run([HERE / "venv.sh", build.venv, ROOT, build.program], check=True, timeout=BUILD_TIMEOUT_SECONDS)
    return build


def cargo(build: Build, command: str, *arguments: str, is_quiet: bool = False) -> subprocess.CompletedProcess[str]:
    """Runs cargo for a source tree. All trees share their dependencies, as in `build.sh`."""
    variables = {"CARGO_BUILD_BUILD_DIR": str(TARGET), "CARGO_TARGET_DIR": str(build.dir / "target")}
    return subprocess.run(
        ["cargo", command, "--locked", "--color=never", "--manifest-path", build.source / "Cargo.toml", *arguments],
        env=os.environ if build.source == ROOT else os.environ | variables,
        cwd=ROOT,
        text=True,
        timeout=BUILD_TIMEOUT_SECONDS,
        check=False,
        capture_output=is_quiet,
    )


def library_options(build: Build) -> list[str]:
    """Returns the options with which rustc finds the library and its dependencies.

    Cargo prints them when it calls the compiler for an example. `--version` ends that call at once.
    """
    log = cargo(build, "rustc", "--verbose", "--example", "embedded", "--", "--version", is_quiet=True).stderr
    call = re.search(r"Running `(.* --crate-name embedded .*)`", log)
    if call is None:
        raise SystemExit(f"error: cargo did not call the compiler for the example `embedded`:\n{log}")
    words = shlex.split(call[1])
    pairs = [(word, value) for word, value in zip(words, words[1:], strict=False) if word in ("--extern", "-L")]
    return ["--edition=2024", *(word for pair in pairs for word in pair)]
