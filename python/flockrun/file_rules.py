"""Reads `file_rules.toml`: the names and contents by which this package and the binary recognize secrets."""

from __future__ import annotations

import functools
import pkgutil
import sys
from typing import NamedTuple

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib


class FileRules(NamedTuple):
    """The file explains each field."""

    credentials: list[str]
    of_editors: list[str]
    source_extensions: list[str]
    max_searched_bytes: int
    private_contents: list[str]
    passwords: list[str]
    suspicious: list[str]
    always_suspicious: list[str]


@functools.cache
def file_rules() -> FileRules:
    content = pkgutil.get_data(__name__, "file_rules.toml")
    assert content is not None, "the file is a part of the package"
    return FileRules(**tomllib.loads(content.decode()))
