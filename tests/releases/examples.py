"""Runs the examples of the previous release, unchanged, with the library, the program and the package of this checkout.

The examples `chaos`, `fuzz`, `membership_lab` and `simulate` are left out. They test the inside of their own release.
"""

import re
import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from builds import BUILD_TIMEOUT_SECONDS, HERE, Build
from local_cluster import TIMEOUT_SECONDS, CommandError, LocalCluster, local_cluster


def broken(source: Path, build: Build, options: list[str]) -> dict[str, str]:
    """Returns the errors of the examples that fail, by name."""
    with local_cluster(build.program) as cluster:
        for name in ["node-1", "node-2"]:
            cluster.start_node(name)
        cluster.wait_for_agreement()
        errors = {name: error_of(run) for name, run in examples(source, build, options, cluster)}
    return {name: error for name, error in errors.items() if error}


def error_of(run: Callable[[], object]) -> str:
    """Runs an example. Returns an empty text if it succeeds."""
    try:
        run()
    except (CommandError, subprocess.TimeoutExpired) as error:
        return str(error)
    return ""


def examples(
    source: Path, build: Build, options: list[str], cluster: LocalCluster
) -> Iterator[tuple[str, Callable[[], object]]]:
    """Returns the name of each example, and a function that runs it."""

    def compile_rust(file: Path) -> Path:
        program = cluster.home / file.stem
        command = ["rustc", file, "--cap-lints=allow", "-Cstrip=debuginfo", "-o", program, *options]
        ended = subprocess.run(command, capture_output=True, text=True, timeout=BUILD_TIMEOUT_SECONDS, check=False)
        if ended.returncode != 0:
            raise CommandError(ended.stderr)
        return program

    def rust(name: str, arguments: list[str], expected: str) -> None:
        expect(cluster, [compile_rust(source / f"examples/{name}.rs"), *arguments], expected)

    # The first one runs until Ctrl-C, and the second one has only fragments. So both are only compiled.
    yield "example one_node.rs", partial(compile_rust, source / "examples/one_node.rs")
    yield "the code of rust.md", partial(compile_rust, HERE / "rust_page.rs")
    python = build.venv / "bin/python"
    yield "example embedded.rs", partial(rust, "embedded", ["20000"], "there are 2262 primes below 20000\n")
    tree = [str(source / "examples"), "--addr", cluster.nodes[0]["http_addr"]]
    yield "example checksum_tree.rs", partial(rust, "checksum_tree", tree, "results are equal")
    resumable = [build.program, "run", "--", python, source / "examples/resumable.py", "100000"]
    yield "example resumable.py", partial(expect, cluster, resumable, "9592 primes below 100000")
    programs = r"^```python\n(.*?)^```\s+^```text\n(.*?)^```$"
    for page in sorted(source.glob("docs/use-from/python*.md")):
        for number, (code, output) in enumerate(re.findall(programs, page.read_text(), re.MULTILINE | re.DOTALL), 1):
            run = partial(expect, cluster, [python, "-c", code], output)
            yield f"example {number} of {page.name}", run


def expect(cluster: LocalCluster, command: list[str | Path], expected: str) -> None:
    """Runs a program, which must succeed and print this text."""
    ended = subprocess.run(
        command,
        env=cluster.environment(),
        cwd=cluster.home,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_SECONDS,
        check=False,
    )
    if ended.returncode != 0 or expected not in ended.stdout:
        raise CommandError(f"exit code {ended.returncode}, expected {expected!r}:\n{ended.stdout}{ended.stderr}")
