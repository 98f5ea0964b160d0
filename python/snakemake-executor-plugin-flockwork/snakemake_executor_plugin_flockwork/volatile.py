"""Finds the values of a Snakefile that differ on a node by nature, such as the time, so that no job fails for them.

A value is volatile if its code leads to one of `ORIGINS`, also through variables, functions and local modules. The
text of a value would not tell: `20240131` can be today's date, or the release of a database.

| name | stands for |
|---|---|
| `x`, `.x`, `"x"` | a variable, an attribute, and a string such as a key of `config` |
| `x[]` | a dictionary as a whole |
| `__rule_trim params.x` | a part of one rule; `use rule` has no function of its own, so its parts count for all rules |
"""

import ast
import contextlib
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any

MODULES = "time datetime random secrets uuid tempfile socket platform getpass psutil"
ATTRIBUTES = """now today utcnow random getmtime getctime st_mtime st_ctime mtime getpid getuid getgid getlogin uname
    cpu_count process_cpu_count sched_getaffinity cores nodes global_resources remote_exec is_main_process source_path
    home expanduser which executable argv urandom"""
VARIABLES = "TMPDIR TMP TEMP SCRATCH HOME USER HOSTNAME PATH PWD"
ORIGINS = {
    *(f"import {name}" for name in MODULES.split()),
    *(f".{name}" for name in ATTRIBUTES.split()),
    *(f'"{name}"' for name in VARIABLES.split()),
    *(f"command {name}" for name in ("date", "hostname", "mktemp", "nproc", "uuidgen", "whoami")),
    *(f"argument {name}" for name in ("threads", "resources")),
}
COMMAND_FUNCTIONS = "check_output", "getoutput", "popen", "run", "shell"
CHANGING_METHODS = "add", "append", "extend", "setdefault", "update"

# The names that a statement sets, and those from which it computes them.
Binding = tuple[set[str], set[str]]


class VolatileValues:
    def __init__(self, snakefiles: Collection[bytes], modules: Iterable[Path], variables: Mapping[str, object]) -> None:
        self._has_code = bool(snakefiles)
        bindings = [binding for code in snakefiles for binding in _bindings(ast.parse(code), set())]
        for path in modules:
            with contextlib.suppress(OSError, SyntaxError, ValueError):
                for names, used in _bindings(ast.parse(path.read_bytes()), set()):
                    bindings.append((names | {f".{name}" for name in names}, used))
        # A Snakefile can use some modules without importing them.
        self._names = ORIGINS | {name for name in MODULES.split() if isinstance(variables.get(name), ModuleType)}
        while found := {name for names, used in bindings if used & self._names for name in names} - self._names:
            self._names |= found

    def includes(self, rule: Any, label: str) -> bool:
        """The label is one of `runner.values_of`."""
        if not self._has_code:
            return label != "len(input)"
        if label.startswith("{"):
            variable, *keys = re.findall(r"\w+", label)
            names = {variable, *(f'"{key}"' for key in keys), *(f".{key}" for key in keys)}
            return not self._names.isdisjoint(names if keys else {variable, f"{variable}[]"})
        parts = label, label.partition(".")[0]
        owners = rule.run_func.__code__.co_name, "use"
        return any(f"{owner} {part}" in self._names for owner in owners for part in parts)


def _bindings(node: ast.AST, conditions: set[str]) -> Iterator[Binding]:
    match node:
        case ast.FunctionDef(name) if name.startswith(("__rule_", "__userule_")):
            for part, value in _parts_of_rule(node):
                owner = name if name.startswith("__rule_") else "use"
                yield {f"{owner} {part}", part} if "." in part else {f"{owner} {part}"}, _used(value)
        case ast.FunctionDef(name) | ast.ClassDef(name):
            yield {name}, _used(node) | conditions
        case ast.Import(aliases) | ast.ImportFrom(_, aliases):
            for alias in aliases:
                module = getattr(node, "module", None) or alias.name
                used = {f"import {name}" for name in module.split(".")} | {f".{alias.name}"}
                yield {alias.asname or alias.name.partition(".")[0]}, used
        case ast.Assign(targets, value):
            yield {name for target in targets for name in _assigned(target)}, _used(value) | conditions
        case ast.AugAssign(target) | ast.AnnAssign(target):
            yield _assigned(target), _used(node) | conditions
        case ast.Expr(ast.Call(ast.Attribute(target, method)) as call) if method in CHANGING_METHODS:
            yield _assigned(target), _used(call) | conditions
        case ast.withitem(value, ast.expr() as target):
            yield _assigned(target), _used(value)
        case _:
            if isinstance(node, ast.For):
                yield _assigned(node.target), _used(node.iter)
            if isinstance(node, ast.If):
                conditions = conditions | _used(node.test)
            for child in ast.iter_child_nodes(node):
                if not isinstance(child, ast.expr):
                    yield from _bindings(child, conditions)


def _parts_of_rule(function: ast.FunctionDef) -> Iterator[tuple[str, ast.AST]]:
    """Snakemake has turned each directive into a decorator."""
    for decorator in function.decorator_list:
        match decorator:
            case ast.Call(ast.Attribute(_, "params"), values, keywords):
                for index, value in enumerate(values):
                    yield "params" if isinstance(value, ast.Starred) else f"params.{index}", value
                for keyword in keywords:
                    yield f"params.{keyword.arg}" if keyword.arg else "params", keyword.value
            case ast.Call(ast.Attribute(_, "shellcmd" | "script" | "notebook" | "wrapper")):
                yield "command", decorator
            case ast.Call(ast.Attribute(_, "input")):
                yield "input", decorator


def _assigned(target: ast.expr) -> set[str]:
    """`config["stamp"] = ...` leaves the other keys of `config` as they are."""
    match target:
        case ast.Subscript(container, ast.Constant(str(key))):
            return {f'"{key}"', *(f"{name}[]" if name.isidentifier() else name for name in _assigned(container))}
        case ast.Subscript(container):
            return _assigned(container)
        case ast.Attribute(_, name):
            return {f".{name}", name}
    return {node.id for node in ast.walk(target) if isinstance(node, ast.Name)}


def _used(code: ast.AST) -> set[str]:
    names: set[str] = set()
    indexed: set[ast.AST] = set()
    for node in ast.walk(code):
        match node:
            case ast.Subscript(container, ast.Constant()) | ast.Attribute(container, "get"):
                indexed.add(container)
            case ast.Name(name):
                names |= {name} if node in indexed else {name, f"{name}[]"}
            case ast.Attribute(ast.Attribute(_, "params"), name):
                names.add(f"params.{name}")
            case ast.Attribute(_, name):
                names.add(f".{name}")
            case ast.Constant(str(text)):
                names |= {f'"{text}"', *(f'"{name}"' for name in re.findall(r"\$\{?(\w+)", text))}
            case ast.arg(name):
                names.add(f"argument {name}")
            case ast.Import() | ast.ImportFrom():
                names.update(name for _, used in _bindings(node, set()) for name in used)
            case ast.Call(ast.Name(name) | ast.Attribute(_, name), [command, *_]) if name in COMMAND_FUNCTIONS:
                names.update(f"command {word}" for word in re.findall(r"\w+", ast.unparse(command)))
    return names
