"""Runs the examples of earlier releases, unchanged, with the library, the program and the package of this checkout.

The examples `chaos`, `fuzz`, `membership_lab` and `simulate` are left out. They test the inside of their own release.
"""

import re
import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import interfaces
from builds import BUILD_TIMEOUT_SECONDS, Build
from local_cluster import TIMEOUT_SECONDS, CommandError, LocalCluster, local_cluster


def broken(sources: dict[str, Path], build: Build, options: list[str]) -> dict[tuple[str, str], str]:
    """Returns the errors of the examples that fail, by version and name. An example of several releases runs once."""
    errors: dict[str, str] = {}
    found = {}
    with local_cluster(build.program) as cluster:
        for name in ["node-1", "node-2"]:
            cluster.start_node(name)
        cluster.wait_for_agreement()
        for version, source in sources.items():
            for name, code, run in examples(source, build, options, cluster):
                if name in interfaces.removed(version):
                    continue
                if code not in errors:
                    errors[code] = error_of(run)
                if errors[code]:
                    found[version, name] = errors[code]
    return found


def error_of(run: Callable[[], None]) -> str:
    """Runs an example. Returns an empty text if it succeeds."""
    try:
        run()
    except (CommandError, subprocess.TimeoutExpired) as error:
        return str(error)
    return ""


def examples(
    source: Path, build: Build, options: list[str], cluster: LocalCluster
) -> Iterator[tuple[str, str, Callable[[], None]]]:
    """Returns the name and the code of each example, and a function that runs it."""

    def file(name: str) -> tuple[str, str]:
        return f"example {name}", (source / "examples" / name).read_text()

    def rust(name: str, arguments: list[str], expected: str) -> None:
        program = cluster.home / name
        command = ["rustc", source / f"examples/{name}.rs", "--cap-lints=allow", "-Cstrip=debuginfo", "-o", program]
        command += options
        ended = subprocess.run(command, capture_output=True, text=True, timeout=BUILD_TIMEOUT_SECONDS, check=False)
        if ended.returncode != 0:
            raise CommandError(ended.stderr)
        expect(cluster, [program, *arguments], expected)

    python = build.venv / "bin/python"
    yield *file("embedded.rs"), partial(rust, "embedded", ["20000"], "there are 2262 primes below 20000\n")
    tree = [str(source / "examples"), "--addr", cluster.nodes[0]["http_addr"]]
    yield *file("checksum_tree.rs"), partial(rust, "checksum_tree", tree, "results are equal")
    resumable = [build.program, "run", "--", python, source / "examples/resumable.py", "100000"]
    yield *file("resumable.py"), partial(expect, cluster, resumable, "9592 primes below 100000")
    programs = r"^```python\n(.*?)^```\s+^```text\n(.*?)^```$"
    for page in sorted(source.glob("docs/use-from/python*.md")):
        for number, (code, output) in enumerate(re.findall(programs, page.read_text(), re.MULTILINE | re.DOTALL), 1):
            run = partial(expect, cluster, [python, "-c", code], output)
            yield f"example {number} of {page.name}", code + output, run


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
