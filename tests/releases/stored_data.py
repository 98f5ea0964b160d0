"""Fills the data directory of a node for a fixture, and checks that a later program finds everything in it.

- `tests/fixtures/data-VERSION.tar.gz` has the whole directory, and what the release answered about its content.
- The keys, the token and the secret in it belong to no real cluster.
- `tests/stores.rs` checks the names of the stored fields in the same archive.
"""

import hashlib
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from builds import ROOT
from local_cluster import CommandError, LocalCluster, local_cluster, stop, wait_until

NODE = "kept"
SECRET = "a value for tests"
# Nothing in a fixture may expire.
LIFETIME = "90years"
NODE_OPTIONS = ["--retention", LIFETIME]
# These fields describe the moment of the request, or are sentences for people.
CHANGING_FIELDS = {"as_of", "reason", "replicas", "version"}


def has_fixture(version: str) -> bool:
    """Version 0.1.0 lacks most kinds of data. `tests/stores.rs` reads its databases."""
    return version != "0.1.0"


def fixture(version: str) -> Path:
    return ROOT / f"tests/fixtures/data-{version}.tar.gz"


def record(program: Path, archive: Path) -> None:
    """Writes the fixture of a release."""
    with local_cluster(program) as cluster:
        cluster.start_node(NODE, *NODE_OPTIONS)
        token = cluster.json("token", "create", "ana", "--role", "admin", "--for", LIFETIME)["login"].partition("@")[0]
        cluster.output("secret", "set", "PASSWORD", stdin=SECRET)
        submit_ended_jobs(cluster, token)
        submit_waiting_jobs(cluster)
        wait_until("ended jobs are final", lambda: all(map(is_settled, cluster.json("ps"))))
        expected = {"token": token, "node": cluster.nodes[0]["node"], "answers": dict(answers(cluster))}
        stop(cluster.processes[0])
        (cluster.home / "expected.json").write_text(json.dumps(expected, indent=1))
        command = ["tar", "--create", "--gzip", "--sort=name", "--numeric-owner", "--file", archive]
        subprocess.run([*command, NODE, "expected.json"], cwd=cluster.home, check=True, timeout=60)


def is_settled(job: dict[str, Any]) -> bool:
    return bool(job["state"] in ("pending", "running") or job["final"])


def submit_ended_jobs(cluster: LocalCluster, token: str) -> None:
    """Runs jobs that leave each kind of data: outputs, checkpoints, results, files and tasks."""
    # Without these, the specs would have the directory and the PATH of this machine.
    plain = {"PATH": "/usr/bin:/bin"}

    def run(name: str, *arguments: str, stdin: str = "", **variables: str) -> str:
        job = cluster.submit("--name", name, *arguments, stdin=stdin, **plain, **variables)
        cluster.run("wait", job)
        return job

    resumes = """
        test -e "$FLOCKWORK_CHECKPOINT_FILE" || { echo saved | $FLOCKWORK_PROGRAM pod checkpoint -; exit 3; }
        $FLOCKWORK_PROGRAM pod progress 0.5 half; echo found | $FLOCKWORK_PROGRAM pod result -
        echo out; echo err >&2"""
    run("resumes", "--retries", "1", "--mem", "256MiB", "--", "sh", "-c", resumes)
    run("long output", "--", "sh", "-c", 'seq 9000; echo err >&2; yes | head -c 70000 > "$FLOCKWORK_RESULT_FILE"')
    run("reads", "--stdin", "-", "--key", "once", "--", "cat", stdin="input", FLOCKWORK_TOKEN=token)
    failed = run("fails", "--", "sh", "-c", "kill -9 $$")
    cluster.run("wait", cluster.output("retry", failed, "-o", "id").strip())
    run("is skipped", "--after", failed, "--", "true")
    run("times out", "--timeout", "100ms", "--", "sleep", "3600")
    (cluster.home / "input").mkdir()
    (cluster.home / "input/a.txt").write_text("text of a file\n")
    files = run("files", "--in", "input", "--out", "copy", "--", "cp", "input/a.txt", "copy")
    run("follows", "--files-from", f"first={files}", "--", "cat", "first/copy")
    run(
        "array", "--array", "1-3", "--parallel", "2", "--halt", "soon,fail=3", "--", "sh", "-c", "echo {}; test {} != 2"
    )
    run("lines", "-a", "-", "--tasks-per-job", "2", "--", "echo", "{}", stdin="a\nb\nc\n")
    cluster.output("queue", "set", "db", "--limit", "2", "--rate", "10/1m")
    run("queued", "--queue", "db", "--", "true")
    schedule = cluster.submit("--name", "ticks", "--every", "1s", "--", "echo", "tick", **plain)
    wait_until("a run succeeds", lambda: cluster.output("ps", schedule, "--state", "succeeded", "-o", "id"))
    cluster.output("pause", schedule)
    wait_until("all runs are final", lambda: all(run["final"] for run in cluster.json("ps", schedule)))


def submit_waiting_jobs(cluster: LocalCluster) -> None:
    """Submits jobs that never start. Together with the ended jobs they set each field of a spec."""
    all_options = {
        **{"command": ["true"], "env": {"A": "b"}, "cwd": "/", "user": "isolated", "umask": "027"},
        **{"limits": {"open_files": 64}, "cpus": 0.5, "memory": "1GiB", "slots": 2, "require": {"disk": "ssd"}},
        **{"timeout": "1h", "heartbeat_timeout": "1m", "queue_timeout": "95years", "total_timeout": "95years"},
        **{"retries": 2, "backoff": {"initial": "2s", "factor": 3, "max": "1h"}, "no_retry_on": [2], "lost_limit": 1},
        **{"ttl": LIFETIME, "priority": 3, "durability": "all", "on_partition": "pause", "api": "read", "gpus": 1},
        **{"keep_output": "all", "resources": {"license": 1}, "secrets": ["PASSWORD"]},
        **{"serve": [{"name": "web", "port": 8080, "check": "http:/"}]},
    }
    specs = {
        "all options": all_options,
        "container": {"image": "debian", "driver": "container", "pull": "never"},
        "function": {"driver": "handler", "handler": "count", "payload": {"to": 3}},
        "cancelled": {"command": ["true"]},
    }
    for name, spec in specs.items():
        cluster.submit("-f", "-", stdin=json.dumps({**spec, "name": name, "delay": LIFETIME}))
    cluster.output("cancel", "last", "--reason", "enough")
    cron = {"cron": "0 0 29 2 *", "time_zone": "Europe/Berlin", "overlap": "allow", "missed": "none"}
    cluster.submit("-f", "-", stdin=json.dumps({"name": "cron", "command": ["true"], "schedule": cron}))
    cluster.output("pause", "last")
    token = cluster.json("token", "create", "bob", "--for", LIFETIME)["login"]
    spec = {"name": "with the role submit", "command": ["true"], "delay": LIFETIME}
    cluster.submit("-f", "-", stdin=json.dumps(spec), FLOCKWORK_TOKEN=token)


def answers(cluster: LocalCluster) -> Iterator[tuple[str, Any]]:
    """Returns the paths of all stored things, each with the answer of the node."""
    paths = ["/v1/queues", "/v1/secrets", "/v1/tokens"]
    jobs = cluster.json("ps")
    for parent in [job for job in jobs if "tasks" in job or job["name"] == "ticks"]:
        jobs += cluster.json("ps", parent["id"])
    for job in jobs:
        path = f"/v1/jobs/{job['id']}"
        paths.append(path)
        details = cluster.json("job", job["id"])
        if details["attempts"]:
            paths += [f"{path}/logs?stream=stdout", f"{path}/logs?stream=stderr"]
        if job["name"] in ("resumes", "long output"):
            paths.append(f"{path}/result")
        if job["name"] == "files":
            paths += [f"{path}/files", f"{path}/files/copy"]
    return ((path, answer(cluster, path)) for path in paths)


def answer(cluster: LocalCluster, path: str) -> Any:
    """Returns JSON as a value, and the hash of other answers."""
    body = cluster.get(path)
    return json.loads(body) if body.startswith(b"{") else hashlib.sha256(body).hexdigest()


def check(program: Path, archive: Path) -> Iterator[str]:
    """Starts a node on a fixture, and returns what it has lost. The second start reads what the first one wrote."""
    with local_cluster(program) as cluster:
        subprocess.run(["tar", "--extract", "--no-same-owner", "--file", archive], cwd=cluster.home, check=True)
        expected = json.loads((cluster.home / "expected.json").read_text())
        for _ in range(2):
            try:
                cluster.start_node(NODE, *NODE_OPTIONS)
                yield from differences("the id of the node", expected["node"], cluster.nodes[0]["node"])
                for path, old in expected["answers"].items():
                    try:
                        yield from differences(path, old, answer(cluster, path))
                    except OSError as error:
                        yield f"{path}: {error}"
                command = ["run", "--secret", "PASSWORD", "--", "printenv", "PASSWORD"]
                yield from differences(
                    "the secret", SECRET, cluster.output(*command, FLOCKWORK_TOKEN=expected["token"]).strip()
                )
            except CommandError as error:
                yield str(error)
                return
            stop(cluster.processes.pop())
            cluster.nodes.clear()


def differences(name: str, old: Any, new: Any) -> Iterator[str]:
    """Compares two answers. The new one may have more fields."""
    if isinstance(old, dict) and isinstance(new, dict):
        for field in old.keys() - CHANGING_FIELDS:
            yield from differences(f"{name} .{field}", old[field], new.get(field))
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for at, pair in enumerate(zip(old, new, strict=True)):
            yield from differences(f"{name}[{at}]", *pair)
    elif old != new:
        yield f"{name} was {json.dumps(old)}, and is {json.dumps(new)}"
