"""Describes a call in one short line, such as `fit('a.csv', seed=7)`, for the note of its exception."""

from __future__ import annotations

import reprlib
from collections.abc import Mapping, Sequence
from typing import Any


class _Repr(reprlib.Repr):
    """Takes little time for large values too, because it runs at each submit: the program may change them later."""

    def repr_instance(self, value: Any, level: int) -> str:
        if isinstance(value, (bytes, bytearray)):
            value = value[: self.maxother]
        elif isinstance(shape := getattr(value, "shape", None), tuple) and shape:
            return f"<{type(value).__name__} {shape}>"
        return super().repr_instance(value, level)


_repr = _Repr()
_repr.maxlevel, _repr.maxdict, _repr.maxstring, _repr.maxother = 2, 12, 200, 200


def call_text(name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
    try:
        words = [*map(_repr.repr, args), *(f"{key}={_repr.repr(value)}" for key, value in kwargs.items())]
    except Exception:  # the user's own properties have run, or a number has too many digits
        words = ["..."]
    return f"{name}({', '.join(words)})"
