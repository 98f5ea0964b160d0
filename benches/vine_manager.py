"""Runs a list of tasks with TaskVine, for real_links.py: `vine_manager.py PORT CORES`, with the Python of TaskVine.

It starts in the user's folder, and talks through files in the folder above:

1. It creates `ready` when workers with that many cores have connected.
2. It reads the tasks as JSON from the pipe `tasks`.
3. It writes the number of failed tasks to the pipe `failed`.

The manager has no name, so it reports to no catalog server.
"""

import json
import sys
from pathlib import Path


def main(port: int, cores: int) -> None:
    from ndcctools import taskvine

    manager = taskvine.Manager(port, run_info_path=str(Path.home() / "logs"))
    # A shared file then spreads as a tree.
    manager.tune("worker-source-max-transfers", 1)
    # A worker is asked for a file that still arrives there. By default, each such failure costs 15 s.
    manager.tune("transient-error-interval", 1)
    while manager.stats.total_cores < cores:
        manager.wait(1)
    Path("../ready").touch()
    tasks = json.loads(Path("../tasks").read_text())
    read = {name for task in tasks for name in task["inputs"]}
    written = {task["output"] for task in tasks}
    # An intermediate file stays on the workers.
    files = {name: manager.declare_temp() for name in read & written}
    files |= {name: manager.declare_file(name, cache="workflow") for name in read - written}
    files |= {name: manager.declare_file(name) for name in written - read}
    for described in tasks:
        task = taskvine.Task(described["command"], cores=1)
        for name in described["inputs"]:
            task.add_input(files[name], name)
        task.add_output(files[described["output"]], described["output"])
        manager.submit(task)
    failed = 0
    while not manager.empty():
        ended = manager.wait(1)
        failed += ended is not None and not ended.successful()
    Path("../failed").write_text(f"{failed}\n")


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
