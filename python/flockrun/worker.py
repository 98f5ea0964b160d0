"""Runs the calls of one job. `Executor` starts it on a node: `python -m flockrun.worker VERSION FILE`.

- VERSION is the Python version of the caller. With another one, the worker runs nothing and returns its own version.
- FILE has the calls; `-` is standard input. The result of the job has one outcome for each call that was run.
- Calls and outcomes are pickled one by one. So a value that cannot be read affects only its own call.
- FLOCKRUN_PATH lists the directories of the caller. The node removes those that the jobs of other people could fill.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import sys
import time
import traceback

import cloudpickle

from . import inside


def main(version: str, path: str) -> int:
    own_version = "{}.{}".format(*sys.version_info)
    outcomes: list[tuple[bool, bytes]] = []
    setup = seconds = 0.0
    if own_version == version:
        with sys.stdin.buffer if path == "-" else open(path, "rb") as file:
            work = pickle.load(file)
        sys.path += [entry for entry in work["sys_path"] if entry not in sys.path and is_safe(entry)]
        if work["cwd"] and not is_safe(work["cwd"]):
            sys.exit(f"the directory {work['cwd']} does not exist here, or jobs of other people can change it")
        if work["cwd"] or is_safe(work["submitter_cwd"]) and os.path.isdir(work["submitter_cwd"]):
            os.chdir(work["cwd"] or work["submitter_cwd"])
        started = time.monotonic()
        with contextlib.suppress(Exception):
            pickle.loads(work["calls"][0])  # imports the modules of the function, which may take longer than the calls
        begun = time.monotonic()
        setup = begun - started
        for inside.current_call, call in enumerate(work["calls"]):
            outcomes.append(run(call))
            seconds = time.monotonic() - begun
            if seconds > work["seconds"]:
                break
    with open(os.environ["FLOCKWORK_RESULT_FILE"], "wb") as file:
        pickle.dump((own_version, setup, seconds, outcomes), file, protocol=4)
    # A failed call makes its job fail, so that `retries` works, and `flockwork ps` shows it.
    return 0 if all(succeeded for succeeded, _ in outcomes) else 1


def is_safe(directory: str) -> bool:
    """Whether the node has left a directory in FLOCKRUN_PATH. The name of a directory may contain colons."""
    return f":{directory}:" in f":{os.environ.get('FLOCKRUN_PATH', '')}:"


def run(call: bytes) -> tuple[bool, bytes]:
    """Returns whether a call succeeded, and its pickled result or exception."""
    try:
        function, args, kwargs = pickle.loads(call)
        return True, cloudpickle.dumps(function(*args, **kwargs))
    except BaseException as error:
        text = traceback.format_exc()
        print(text, file=sys.stderr)
        try:
            pickled = cloudpickle.dumps((error.with_traceback(None), text))
            pickle.loads(pickled)  # some exceptions can only be written
            return False, pickled
        except Exception:
            return False, pickle.dumps((RuntimeError(f"{type(error).__name__}: {error}"), text))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
