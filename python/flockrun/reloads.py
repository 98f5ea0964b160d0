"""`Reloads` notices that this program has loaded a module again, so that an executor can replace outdated workers."""

from __future__ import annotations

import contextlib
import sys


class Reloads:
    """Each load gives a module a new `__spec__`, and moves it to the end of `sys.modules`."""

    def __init__(self) -> None:
        self._specs: dict[str, object] = {}
        self._newest: object = None
        self._count = 0

    def count(self) -> int:
        """Returns a number that grows if a module was loaded again since the last call."""
        with contextlib.suppress(RuntimeError):  # another thread may be importing
            if _spec_of(next(reversed(sys.modules.values()))) is self._newest:
                return self._count
        specs = {name: _spec_of(module) for name, module in sys.modules.copy().items()}
        if any(self._specs.get(name, spec) is not spec for name, spec in specs.items()):
            self._count += 1
        self._specs |= specs
        self._newest = next(reversed(specs.values()))
        return self._count


def _spec_of(module: object) -> object:
    """A module without a spec stands for itself."""
    try:
        return object.__getattribute__(module, "__spec__") or module  # `getattr` would load lazy modules
    except AttributeError:
        return module
