"""Describes the commands, options, settings and variables of a program, without a node.

The completion script for bash names all commands and options, also hidden ones. Only hidden aliases are missing there.
They are looked up in the source, and then tried with the program.
"""

import re
from collections.abc import Iterator
from pathlib import Path

from builds import HERE
from local_cluster import LocalCluster


def describe(cluster: LocalCluster, source: Path) -> set[str]:
    """Returns one line for each command, option, value of an option, setting and variable."""
    lines = {*settings(cluster), *documented_variables(cluster.program, source)}
    aliases = hidden_aliases(source)
    commands = dict(completed_commands(cluster.output("completions", "bash")))
    global_options = set(options(cluster, (), commands[()], aliases))
    for path, completion in commands.items():
        name = " ".join(("flockwork", *path))
        own = set(options(cluster, path, completion, aliases)) - global_options if path else global_options
        lines.update(f"option {name} {option}" for option in own)
        lines.update(f"command {name} {word}" for word in subcommands(cluster, path, completion, aliases))
    for program in subcommands(cluster, ("slurm", "call"), commands.get(("slurm", "call"), ""), set()):
        usage = cluster.run("slurm", "call", program, "--", "--help").stdout
        for short, long in re.findall(r"^ {2,6}(-\w)?(?:, )?(--[\w-]+)?", usage, re.MULTILINE):
            lines.update(f"option {program} {option}" for option in (short, long) if option)
    return lines


def completed_commands(script: str) -> Iterator[tuple[tuple[str, ...], str]]:
    """Returns the words of each command, and its part of the completion script."""
    script = script.replace("__subcmd__", "__")
    paths: dict[str, tuple[str, ...]] = {"flockwork": ()}
    # A command comes after its parent in the script. Its label ends with its own name, and not with an alias.
    for parent, word, label in re.findall(r'^ +(\w+),([\w-]+)\)\n +cmd="(\w+)"', script, re.MULTILINE):
        if parent in paths and word != "help" and label == f"{parent}__{word.replace('-', '__')}":
            paths[label] = (*paths[parent], word)
    for label, part in re.findall(r"^ {8}(\w+)\)\n( +opts=.*?)^ {12};;", script, re.MULTILINE | re.DOTALL):
        if label in paths:
            yield paths[label], part


def completed_words(completion: str) -> list[str]:
    return " ".join(re.findall(r'opts="(.*)"', completion)).split()


def subcommands(cluster: LocalCluster, path: tuple[str, ...], completion: str, aliases: set[str]) -> set[str]:
    """Returns the fixed words that may follow a command."""
    words = {word for word in completed_words(completion) if re.fullmatch(r"[a-z][\w-]*", word)}
    if "help" in words:
        words.update(alias for alias in aliases if cluster.run("help", *path, alias).returncode == 0)
    return words


def options(cluster: LocalCluster, path: tuple[str, ...], completion: str, aliases: set[str]) -> Iterator[str]:
    """Describes the options of a command, with their values and variables."""
    words = completed_words(completion)
    values = dict(re.findall(r"^ +(-[\w-]+)\)\n(.*?);;", completion, re.MULTILINE | re.DOTALL))
    for word in words:
        if word in values:
            yield f"{word} VALUE"
            for choices in re.findall(r'compgen -W "(.*?)"', values[word]):
                yield from (f"{word} {choice}" for choice in choices.split())
        elif word.startswith("-"):
            yield word
    for entry in re.split(r"^ {2,6}(?:-\w, )?(?=--)", cluster.run("help", *path).stdout, flags=re.MULTILINE)[1:]:
        yield from (f"{entry.split()[0]} from ${name}" for name in re.findall(r"\[env:\s+(\w+)", entry))
    for alias in aliases:
        option = f"-{alias}" if len(alias) == 1 else f"--{alias}"
        if option not in words and (form := option_form(cluster, path, option)):
            yield form


def option_form(cluster: LocalCluster, path: tuple[str, ...], option: str) -> str | None:
    """Returns the option if a command accepts it, with `VALUE` if it needs one. `--help` keeps the command idle."""
    ended = cluster.run(*path, option, "--help")
    # An option that takes negative numbers reads `--help` as its value.
    if "a value is required for" in ended.stderr or "invalid value '--help' for" in ended.stderr:
        return f"{option} VALUE"
    return option if ended.returncode == 0 and "Usage:" in ended.stdout else None


def hidden_aliases(source: Path) -> set[str]:
    """Returns the names that may be hidden aliases of a command or an option."""
    text = "".join(path.read_text() for path in (source / "src/cli").rglob("*.rs"))
    lists = re.findall(r"""\b(?:short_)?alias(?:es)? = (\[.*?\]|".*?"|'.')""", text)
    return {name for names in lists for name in re.findall(r"[\w-]+", names)}


def settings(cluster: LocalCluster) -> Iterator[str]:
    """Describes the settings file. The error about an unknown setting lists the known ones."""
    for table in ["", "node", "node.timing"]:
        (cluster.home / "unknown.toml").write_text(f"{table}.no_such_setting = 1".lstrip("."))
        error = cluster.run("config", "show", "--config", "unknown.toml").stderr
        for name in re.findall(r"`(\w+)`", error.partition("expected")[2]):
            yield "setting " + f"{table}.{name}".lstrip(".")


def documented_variables(program: Path, source: Path) -> Iterator[str]:
    """Describes the variables that the program names, if this manual or an earlier one has them."""
    pages = [source / "README.md", *(source / "docs").rglob("*.md"), HERE / "interfaces.txt"]
    manual = "".join(path.read_text() for path in pages)
    code = program.read_bytes()
    for name in set(re.findall(r"\b(?:FLOCKWORK_[A-Z_]*[A-Z]|NO_COLOR|DOCKER_HOST|CUDA_VISIBLE_DEVICES)\b", manual)):
        if name.encode() in code:
            yield f"variable {name}"
