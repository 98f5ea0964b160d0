#!/usr/bin/env python3
"""Generates the reference of commands, options, endpoints and metrics from the program, as a preprocessor of mdBook.

- A line `<!-- generated: PART -->` of a page is replaced by that part. `generate_reference.py PART` prints one part.
- The program is `target/debug/flockwork`, so run `cargo build` first. FLOCKWORK_BINARY names another one.
- Endpoints and metrics come from a node that runs for a moment, on loopback and in a temporary directory.
"""

import json
import os
import re
import select
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

PROGRAM = Path(os.environ.get("FLOCKWORK_BINARY") or Path(__file__).parents[1] / "target/debug/flockwork").absolute()
TIMEOUT_SECONDS = 90


def help_of(words: list[str]) -> str:
    """Returns the help of a command. The environment is empty, because the help shows the values of variables."""
    return subprocess.check_output(
        ["flockwork", "help", *words], executable=PROGRAM, env={"COLUMNS": "80"}, text=True, timeout=TIMEOUT_SECONDS
    )


def subcommands(text: str) -> list[str]:
    """Returns the commands that a help lists between its usage and its options."""
    listing = text.partition("\nOptions:")[0].partition("<COMMAND>\n")[2]
    return [name for name in re.findall(r"^  ([a-z][a-z-]*) ", listing, re.MULTILINE) if name != "help"]


def command_sections(words: list[str]) -> Iterator[str]:
    text = help_of(words)
    if words:
        # The first section has these options, which all commands share.
        text = re.sub(r"^Global options:\n(?: .*\n|\n)*", "", text, flags=re.MULTILINE)
    yield f"### {' '.join(['flockwork', *words])}\n\n```text\n{text.rstrip()}\n```\n"
    for name in subcommands(text):
        yield from command_sections([*words, name])


def answer_of_node(path: str) -> str:
    """Starts a node, and returns its response to a GET request. The node ends when its standard input closes."""
    addresses = ["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]
    command = [str(PROGRAM), "node", *addresses, "--docker", "off", "--until-stdin-closes", "--output", "json"]
    with tempfile.TemporaryDirectory() as home:
        environment = {"HOME": home, "FLOCKWORK_LOG": "error"}
        pipe = subprocess.PIPE
        with subprocess.Popen(command, env=environment, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as node:
            is_readable = select.select([node.stdout], [], [], TIMEOUT_SECONDS)[0]
            announcement = node.stdout.readline() if is_readable and node.stdout else ""
            if not announcement:
                node.kill()
                sys.exit(f"error: the node did not start\n{node.communicate()[1]}")
            address = json.loads(announcement)["http_addr"]
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with opener.open(f"http://{address}{path}", timeout=TIMEOUT_SECONDS) as response:
                text = response.read().decode()
            node.communicate(timeout=TIMEOUT_SECONDS)
            return str(text)


def table_row(*cells: str) -> str:
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"


def commands() -> Iterator[str]:
    return command_sections([])


def endpoints() -> Iterator[str]:
    yield "| endpoint | purpose | parameters |\n|---|---|---|"
    for path, operations in json.loads(answer_of_node("/openapi.json"))["paths"].items():
        for method, operation in operations.items():
            names = [f"`{known['name']}`" for known in operation.get("parameters", []) if known["in"] == "query"]
            yield table_row(f"`{method.upper()} {path}`", operation["summary"], ", ".join(names))


def metrics() -> Iterator[str]:
    yield "| metric | type | meaning |\n|---|---|---|"
    text = answer_of_node("/metrics")
    types = dict(re.findall(r"^# TYPE (\S+) (\S+)", text, re.MULTILINE))
    for name, meaning in sorted(re.findall(r"^# HELP (\S+) (.*)", text, re.MULTILINE)):
        yield table_row(f"`{name}`", types[name], meaning)


PARTS: dict[str, Callable[[], Iterator[str]]] = {"commands": commands, "endpoints": endpoints, "metrics": metrics}


def generate(part: str) -> str:
    if part not in PARTS:
        sys.exit(f"error: the reference has no part `{part}`: name one of {', '.join(PARTS)}")
    if not PROGRAM.exists():
        sys.exit(f"error: {PROGRAM} does not exist: run `cargo build`, or name a binary in FLOCKWORK_BINARY")
    return "\n".join(PARTS[part]())


def fill_chapters(items: list[Any]) -> None:
    for chapter in (item["Chapter"] for item in items if "Chapter" in item):
        marker = r"^<!-- generated: (.*) -->$"
        chapter["content"] = re.sub(marker, lambda found: generate(found[1]), chapter["content"], flags=re.MULTILINE)
        fill_chapters(chapter["sub_items"])


def main() -> None:
    match sys.argv[1:]:
        case []:
            _context, book = json.load(sys.stdin)
            fill_chapters(book["items"])
            json.dump(book, sys.stdout)
        case ["supports", _renderer]:
            pass  # mdBook asks this first, and exit code 0 means yes.
        case [part]:
            print(generate(part))
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
