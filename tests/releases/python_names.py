"""Prints the public names of the package `flockrun` that this interpreter finds, one on each line.

Public are the names in `flockrun.__all__` and the backend for joblib, with their members and parameters.
"""

import importlib
import inspect
import re
import typing
from collections.abc import Iterator


def describe(name: str, value: object) -> Iterator[str]:
    """Describes a class, a function or another value."""
    yield name
    if typing.get_origin(value) is typing.Literal:
        yield from (f"{name} = {choice}" for choice in typing.get_args(value))
    elif inspect.isclass(value):
        yield from members(name, value)
    elif inspect.isfunction(value):
        yield from parameters(name, value)


def members(name: str, cls: type) -> Iterator[str]:
    """Describes the base classes of a class, and the members that it has from this package."""
    for base in cls.__mro__[:-1]:
        if not base.__module__.startswith("flockrun"):
            if base.__module__ in ("builtins", "concurrent.futures._base"):
                yield f"{name} is a {base.__name__}"
            continue
        if base is not cls:
            yield f"{name} is a {base.__name__}"
        attributes = [*inspect.get_annotations(base), *re.findall(r"\bself\.(\w+) *[:=]", inspect.getsource(base))]
        yield from (f"{name}.{attribute}" for attribute in attributes if not attribute.startswith("_"))
        for member, value in vars(base).items():
            if not member.startswith("_") or (re.fullmatch(r"__(init|call|a?enter|a?exit)__", member)):
                yield from describe(f"{name}.{member}", inspect.getattr_static(cls, member, value))


def parameters(name: str, function: typing.Callable[..., object]) -> Iterator[str]:
    """Describes each way in which a caller can pass a parameter, or leave it out."""
    is_async = inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
    yield f"{name} is {'async' if is_async else 'not async'}"
    for position, parameter in enumerate(inspect.signature(function).parameters.values()):
        if parameter.name == "self":
            continue
        if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD):
            yield f"{name}({parameter.name}) at position {position}"
        if parameter.kind in (parameter.KEYWORD_ONLY, parameter.POSITIONAL_OR_KEYWORD):
            yield f"{name}({parameter.name}=)"
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            yield f"{name}({'*' if parameter.kind == parameter.VAR_POSITIONAL else '**'})"
        if parameter.default is not parameter.empty:
            yield f"{name}({parameter.name}) is optional"


def main() -> None:
    """Prints the lines."""
    package = importlib.import_module("flockrun")
    backend = importlib.import_module("flockrun.joblib")
    public = {f"flockrun.{name}": getattr(package, name, None) for name in package.__all__}
    public["flockrun.joblib.FlockworkBackend"] = getattr(backend, "FlockworkBackend", None)
    for name, value in public.items():
        for line in describe(name, value) if value is not None else []:
            print(f"python {line}")


if __name__ == "__main__":
    main()
