"""Runs the examples of an earlier release, unchanged, with the library, the program and the package of this checkout.

The examples `chaos`, `fuzz`, `membership_lab` and `simulate` are left out. They test the inside of their own release.
"""

import re
import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from builds import BUILD_TIMEOUT_SECONDS, Build
from local_cluster import TIMEOUT_SECONDS, CommandError, LocalCluster, local_cluster


def broken(source: Path, build: Build, options: list[str], left_out: set[str]) -> dict[str, str]:
    """Returns the examples of the release in `source` that fail, each with its error."""
    found = {}
    with local_cluster(build.program) as cluster:
        for name in ["node-1", "node-2"]:
            cluster.start_node(name)
        cluster.wait_for_agreement()
        for name, run in examples(source, build, options, cluster):
            try:
                if name not in left_out:
                    run()
            except (CommandError, subprocess.TimeoutExpired) as error:
                found[name] = str(error)
    return found


def examples(
    source: Path, build: Build, options: list[str], cluster: LocalCluster
) -> Iterator[tuple[str, Callable[[], None]]]:
    """Returns the name of each example, and a function that runs it."""

    def rust(name: str, arguments: list[str], expected: str) -> None:
        program = cluster.home / name
        command = ["rustc", source / f"examples/{name}.rs", "--cap-lints=allow", "-o", program, *options]
        ended = subprocess.run(command, capture_output=True, text=True, timeout=BUILD_TIMEOUT_SECONDS, check=False)
        if ended.returncode != 0:
            raise CommandError(ended.stderr)
        expect(cluster, [program, *arguments], expected)

    python = build.venv / "bin/python"
    yield "example embedded.rs", partial(rust, "embedded", ["20000"], "there are 2262 primes below 20000\n")
    tree = [str(source / "examples/chaos"), "--addr", cluster.nodes[0]["http_addr"]]
    yield "example checksum_tree.rs", partial(rust, "checksum_tree", tree, "results are equal")
    resumable = [build.program, "run", "--", python, source / "examples/resumable.py", "100000"]
    yield "example resumable.py", partial(expect, cluster, resumable, "9592 primes below 100000")
    page = source / "docs/use-from/python.md"
    programs = r"^```python\n(.*?)^```\s+^```text\n(.*?)^```$"
    shown = re.findall(programs, page.read_text(), re.MULTILINE | re.DOTALL) if page.exists() else []
    for number, (program, output) in enumerate(shown, 1):
        yield f"example {number} of python.md", partial(expect, cluster, [python, "-c", program], output)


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
