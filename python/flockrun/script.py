"""`Script` gives the functions of the caller's script one module `__main__` in a worker, as a process pool does.

Each call brings the global variables and class attributes that it uses. They replace those of the worker, except:

- a value that the initializer has set or changed, and
- a value that a call has set or changed, while the caller's value stays the same. So an edit in a notebook counts.

The functions of cloudpickle that this module replaces are named in its pickles, so its versions keep them.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import io
import sys
import types
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from cloudpickle import cloudpickle

from . import pickles

if TYPE_CHECKING:
    from typing import TypeAlias  # a worker with an older Python must start, to report its version

_ABSENT = object()
_IMMUTABLE = (types.ModuleType, type, str, bytes, int, float, type(None))

# The module or a class, and the name of one of its attributes.
_Place: TypeAlias = "tuple[object, str]"


@dataclass
class _Variable:
    received: object
    fingerprint: object
    is_changed: bool = False
    is_of_initializer: bool = False

    def was_changed_to(self, value: object) -> bool:
        """Whether the worker has replaced or modified the value that it has received."""
        self.is_changed = (
            self.is_changed
            or value is not self.received
            or (not isinstance(value, _IMMUTABLE) and _fingerprint(value) != self.fingerprint)
        )
        return self.is_changed


class Script:
    def __init__(self) -> None:
        self._worker, self._module = sys.modules["__main__"], types.ModuleType("__main__")
        # Without this, multiprocessing would look for the file of the script.
        self._module.__spec__ = self._worker.__spec__
        sys.modules["__main__"] = self._module
        self._variables: dict[_Place, _Variable] = {}
        self._classes: set[type] = set()
        # The variables of the initializer for which the caller has sent another value since.
        self.ignored_globals: set[str] = set()
        # The values that the call which is being read has replaced.
        self._replaced: dict[_Place, object] = {}

    def load(self, call: pickles.SentCall, files: Mapping[str, int]) -> pickles.Invocation:
        replacements = {
            cloudpickle._make_function: self._make_function,
            cloudpickle._function_setstate: self._fill_function,
            cloudpickle._class_setstate: self._fill_class,
        }
        try:
            return pickles.load(call, files, replacements)
        finally:
            # Values can refer to each other, so they are complete only now.
            while self._replaced:
                self._choose(*self._replaced.popitem())

    def dumps(self, value: object) -> bytes:
        """Names the classes of the caller. A copy would have the globals of their methods, such as a loaded model."""
        output = io.BytesIO()
        pickler = _OutcomePickler(output)
        pickler.classes = self._classes
        pickler.dump(value)
        return output.getvalue()

    def note_initialized(self) -> None:
        for name in vars(self._module):
            self._variables.setdefault((self._module, name), _Variable(_ABSENT, None))
        for (owner, name), variable in self._variables.items():
            is_changed = variable.was_changed_to(vars(owner).get(name, _ABSENT))
            variable.is_of_initializer = is_changed and not name.startswith("__")

    def _choose(self, place: _Place, earlier: object) -> None:
        owner, name = place
        known, received = self._variables.get(place), vars(owner).get(name)
        fingerprint = _fingerprint(received)
        may_stay = known is not None and (known.is_of_initializer or known.fingerprint == fingerprint)
        if known is not None and may_stay and earlier is not _ABSENT and known.was_changed_to(earlier):
            setattr(owner, name, earlier)
            known.fingerprint = known.fingerprint or fingerprint  # the initializer may have created the variable
            if isinstance(fingerprint, bytes) and fingerprint != known.fingerprint:
                self.ignored_globals.add(f"{owner.__name__}.{name}" if isinstance(owner, type) else name)
        else:
            self._variables[place] = _Variable(received, fingerprint)

    def _note_replaced(self, owner: object, names: Iterable[str]) -> None:
        for name in names:
            self._replaced.setdefault((owner, name), vars(owner).get(name, _ABSENT))

    def _make_function(self, code: types.CodeType, variables: dict[str, Any], *rest: object) -> Any:
        if variables.get("__name__") == "__main__":
            vars(self._module).update(variables)
            variables = vars(self._module)
        return cloudpickle._make_function(code, variables, *rest)

    def _fill_function(self, function: types.FunctionType, state: Any) -> None:
        if function.__globals__ is vars(self._module):
            self._note_replaced(self._module, state[1]["__globals__"])
        cloudpickle._function_setstate(function, state)

    def _fill_class(self, cls: type, state: Any) -> Any:
        self._classes.add(cls)
        if state[0].get("__module__", cls.__module__) == "__main__":
            # pickle finds a class by its name, also one that arrives only with an argument.
            vars(self._module).setdefault(cls.__name__, cls)
            is_data = [name for name, value in state[0].items() if not hasattr(value, "__get__")]
            self._note_replaced(cls, (name for name in is_data if not name.startswith(("__", "_abc_"))))
        return cloudpickle._class_setstate(cls, state)


def sent_classes() -> list[type]:
    """The living classes that this process has sent as copies."""
    with cloudpickle._DYNAMIC_CLASS_TRACKER_LOCK:
        return list(cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.values())


def _sent_class(id: str) -> Any:
    return cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID[id]


def with_globals_of(function: object, initializer: Callable[..., object]) -> Callable[..., object]:
    """Lets an initializer bring the globals of a function. In one pickle, two that share an object keep sharing it."""
    both = functools.partial(initializer)
    vars(both)["function"] = function
    return both


def _cached(function: Callable[..., Any], parameters: dict[str, Any]) -> object:
    return functools.lru_cache(**parameters)(function)


class CallPickler(cloudpickle.Pickler):  # type: ignore[misc]  # cloudpickle has no types
    """Also sends a function of the script that has `functools.cache`, of which pickle sends only the name."""

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, functools._lru_cache_wrapper) and value.__module__ == "__main__":
            return _cached, (value.__wrapped__, value.cache_parameters())
        return super().reducer_override(value)


class _OutcomePickler(CallPickler):
    classes: set[type]

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, type) and value in self.classes:
            return _sent_class, (cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS[value],)
        return super().reducer_override(value)


class _FingerprintPickler(cloudpickle.Pickler):  # type: ignore[misc]  # cloudpickle has no types
    """Leaves out the globals of functions and the attributes of classes, which are variables of their own."""

    def persistent_id(self, value: Any) -> str | None:
        if isinstance(value, (type, types.ModuleType)):
            return str(id(value))
        return None

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, types.FunctionType):
            state = value.__defaults__, value.__kwdefaults__, value.__closure__, vars(value)
            return int, (hash(value.__code__),), state if value.__module__ == "__main__" else None
        if isinstance(value, functools._lru_cache_wrapper):
            return int, (value.cache_info().currsize,), [value.__wrapped__]
        return super().reducer_override(value)


def _fingerprint(value: object) -> object:
    """Returns equal values for equal contents. That of an object which cannot be pickled equals no other."""
    digest = hashlib.sha1(usedforsecurity=False)
    with contextlib.suppress(Exception):
        _FingerprintPickler(types.SimpleNamespace(write=lambda chunk: digest.update(pickles.view(chunk)))).dump(value)
        return digest.digest()
    return object()
