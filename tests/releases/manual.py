"""Checks that the options, routes and metrics that the user manual of a release names still exist.

It compares only names. The examples of that manual, and the tests of today's manual, show that they still work.
"""

import json
import re
from collections.abc import Iterator
from pathlib import Path

from local_cluster import CommandError, LocalCluster, local_cluster

# What this version has removed on purpose. CHANGELOG.md gives users the step for each.
REMOVED: set[str] = set()
# These folders are no user manual, or show the options of other programs, with which steps of .ci/long compare.
OTHER_FOLDERS = ("coming-from", "internals", "upgrade-notes")
# The other pages name these options of Slurm, Snakemake, uv and other programs.
FOREIGN_OPTIONS = {
    *["--chdir", "--cores", "--exclusive", "--immediate-submit", "--locked", "--multirun", "--network", "--time"],
    *["--nproc-per-node", "--precommand", "--redirects", "--resources", "--sdm", "--shutdown-timeout", "--with"],
    *["--lr", "--system-site-packages"],
}

OPTION = r"(?<![\w-])--[a-z][a-z-]*[a-z]"


def missing(source: Path, program: Path) -> set[str]:
    """Returns what the manual in `source` names, and `program` lacks."""
    with local_cluster(program) as cluster:
        cluster.start_node("node")
        present = {*present_options(cluster), *present_routes(cluster), *present_metrics(cluster)}
    commands = {name.split()[1] for name in present if name.startswith("command ")}
    documented = {*documented_options(source, commands), *documented_routes(source), *documented_metrics(source)}
    if kinds := {"command", "option", "route", "parameter", "metric"} - {name.split()[0] for name in documented}:
        raise CommandError(f"the manual has another form now, so this check finds no {min(kinds)} in it")
    return documented - present - REMOVED


def documented_options(source: Path, commands: set[str]) -> Iterator[str]:
    """Returns the commands, and each option with its command if the manual shows the two together."""
    table = (source / "docs/reference/commands.md").read_text().partition("\n## ")[0]
    for cell in re.findall(r"^\| (`[a-z][^|]*)", table, re.MULTILINE):
        names = re.findall(r"(?:^|, )`([a-z][a-z-]*)", cell)
        lists_subcommands = re.match(r"`[a-z-]+ [a-z]", cell)  # as in "`queue ls`, `set`"
        yield from (f"command {name}" for name in (names[:1] if lists_subcommands else names))
    pages = [page for page in source.glob("docs/*/*.md") if page.parent.name not in OTHER_FOLDERS]
    manual = "".join(page.read_text() for page in [source / "README.md", *pages])
    for command, rest in re.findall(r"(?:\bflockwork |`)([a-z-]+) ([^`'\"|;#$\n]*)", manual):
        if command in commands - {"parallel"}:
            yield from (f"option {option} of {command}" for option in re.findall(OPTION, rest.partition("-- ")[0]))
    yield from (f"option {name}" for name in re.findall(f"`({OPTION})", manual) if name not in FOREIGN_OPTIONS)


def present_options(cluster: LocalCluster) -> Iterator[str]:
    """Reads the completion script, because it also has the options that `--help` hides."""
    script = cluster.output("completions", "bash").replace("__subcmd__", "__")
    words_of = dict(re.findall(r'^ +flockwork(\w*)\)\n +opts="(.*)"', script, re.MULTILINE))
    commands = [word for word in words_of[""].split() if not word.startswith("-")]
    yield from (f"command {name}" for name in commands)
    for label, words in words_of.items():
        for option in re.findall(OPTION, words):
            yield f"option {option}"
            # The options of a subcommand count for the command above it.
            owners = [name for name in commands if f"{label}__".startswith(f"__{name.replace('-', '__')}__")]
            yield from (f"option {option} of {name}" for name in owners)
    yield from (f"option {option}" for option in re.findall(OPTION, cluster.output("parallel", "--help")))


def documented_routes(source: Path) -> Iterator[str]:
    table = (source / "docs/reference/http.md").read_text()
    for route, purpose in re.findall(r"^\| `([A-Z]+ /\S*)` \|(.*)", table, re.MULTILINE):
        yield f"route {route}"
        for name in re.findall(r"`(\w+)`", purpose.partition("; parameter")[2]):
            yield f"parameter {name} of {route}"


def present_routes(cluster: LocalCluster) -> Iterator[str]:
    for path, operations in json.loads(cluster.get("/openapi.json"))["paths"].items():
        for method, operation in operations.items():
            route = f"{method.upper()} {path}"
            yield f"route {route}"
            yield from (f"parameter {parameter['name']} of {route}" for parameter in operation.get("parameters", []))


def documented_metrics(source: Path) -> Iterator[str]:
    for names in re.findall(r"^\| (`.*?) \|", (source / "docs/reference/metrics.md").read_text(), re.MULTILINE):
        yield from (f"metric {name}" for name in re.findall(r"`(\w+)`", names))


def present_metrics(cluster: LocalCluster) -> Iterator[str]:
    yield from (f"metric {name}" for name in re.findall(r"^# TYPE (\S+)", cluster.get("/metrics").decode(), re.M))
