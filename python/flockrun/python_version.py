"""Ends a worker whose version of Python differs from that of its caller, before an import can fail.

This text also begins the `__main__.py` of a project's worker. So it must run alone, and with Python 3.6.
"""

import os
import pickle
import sys

PYTHON_VERSION = "{}.{}".format(*sys.version_info)


def exit_unless_python_is(version: str) -> None:
    if version != PYTHON_VERSION:
        # All executors read this form. They use only the version.
        with open(os.environ["FLOCKWORK_RESULT_FILE"], "wb") as file:
            pickle.dump((PYTHON_VERSION, 0, 0, []), file, protocol=4)
        sys.exit(0)
