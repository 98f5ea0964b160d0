"""Ends a worker whose version of Python differs from that of its caller, before an import can fail.

This text also begins the `__main__.py` of a project's worker. So it must run alone, and with Python 3.6.
"""

import os
import pickle
import sys

PYTHON_VERSION = "{}.{}".format(*sys.version_info)


def exit_unless_python_is(version: str) -> None:
    if version != PYTHON_VERSION:
        write_old_result(0, 0, [])
        sys.exit(0)


def write_old_result(import_seconds: float, call_seconds: float, outcomes: "list[tuple[bool, bytes]]") -> None:
    """Writes the form of version 0.2.0, which all executors read."""
    with open(os.environ["FLOCKWORK_RESULT_FILE"], "wb") as file:
        pickle.dump((PYTHON_VERSION, import_seconds, call_seconds, outcomes), file, protocol=4)
