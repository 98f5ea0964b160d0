"""Fills the data directory of a node for a fixture, and checks that a later program finds everything in it.

- `tests/releases/data/data-VERSION.tar.gz` has the whole directory, and what the release answered about its content.
- Since 0.8.0, it also has an export, and the outputs that repeated submits with `--key` and `--cache` must find.
- The keys, the token and the secret in it belong to no real cluster.
- `tests/releases/stores.rs` checks the names of the stored fields in the same archive.
"""

import hashlib
import json
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from builds import ROOT
from local_cluster import CommandError, LocalCluster, local_cluster, stop, wait_until

NODE = "kept"
SECRET = "a value for tests"
# Nothing in a fixture may expire.
LIFETIME = "90years"
NODE_OPTIONS = ["--retention", LIFETIME]
# Without this, the specs would have the PATH of the recording machine.
PLAIN_ENVIRONMENT = {"PATH": "/usr/bin:/bin"}
PROJECT = ["--project", "--data", "corpus", "--out", "copy"]
# The name of the jobs that the check resumes.
HELD = "held"
EXPORT = "jobs.backup"
# These fields describe the moment of the request, or are sentences for people.
CHANGING_FIELDS = {"as_of", "reason", "replicas", "version"}


def has_fixture(version: str) -> bool:
    """Version 0.1.0 lacks most kinds of data. `tests/releases/stores.rs` reads its databases."""
    return version != "0.1.0"


def fixture(version: str) -> Path:
    return ROOT / f"tests/releases/data/data-{version}.tar.gz"


def record(program: Path, archive: Path) -> None:
    """Writes the fixture of a release."""
    with local_cluster(program) as cluster:
        cluster.start_node(NODE, *NODE_OPTIONS)
        token = cluster.json("token", "create", "ana", "--role", "admin", "--for", LIFETIME)["login"].partition("@")[0]
        cluster.output("secret", "set", "PASSWORD", stdin=SECRET)
        submit_ended_jobs(cluster, token)
        submit_flows_and_hooks(cluster)
        submit_projects(cluster)
        submit_synced_job(cluster)
        submit_saved_work(cluster)
        submit_held_jobs_with_hooks(cluster)
        repeated = dict(repeatable_outputs(cluster))
        submit_large_inputs(cluster)
        submit_on_two_nodes(cluster)
        submit_waiting_jobs(cluster)
        wait_until("ended jobs are final", lambda: all(map(is_settled, all_jobs(cluster))))
        expected = {"token": token, "node": cluster.nodes[0]["node"], "answers": dict(answers(cluster))}
        expected |= {"repeated": repeated, "export": cluster.json("export", EXPORT)}
        stop(cluster.processes[0])
        (cluster.home / "expected.json").write_text(json.dumps(expected, indent=1))
        command = ["tar", "--create", "--gzip", "--sort=name", "--numeric-owner", "--file", archive]
        subprocess.run([*command, NODE, EXPORT, "expected.json"], cwd=cluster.home, check=True, timeout=60)


def is_settled(job: dict[str, Any]) -> bool:
    return bool(job["state"] in ("pending", "running") or job["final"])


def run_job(cluster: LocalCluster, name: str, *arguments: str, stdin: str = "", **variables: str) -> str:
    """Submits a job, waits for its end, and returns its id."""
    job = cluster.submit("--name", name, *arguments, stdin=stdin, **PLAIN_ENVIRONMENT, **variables)
    cluster.run("wait", job)
    return job


def submit_ended_jobs(cluster: LocalCluster, token: str) -> None:
    """Runs jobs that leave each kind of data: outputs, checkpoints, results, files and tasks."""
    run = partial(run_job, cluster)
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
    (cluster.home / "input/empty").mkdir(parents=True)
    (cluster.home / "input/a.txt").write_text("text of a file\n")
    files = run("files", "--in", "input", "--out", "copy", "--", "cp", "input/a.txt", "copy")
    run("follows", "--files-from", f"first={files}", "--", "cat", "first/copy")
    run(
        "array", "--array", "1-3", "--parallel", "2", "--halt", "soon,fail=3", "--", "sh", "-c", "echo {}; test {} != 2"
    )
    run("lines", "-a", "-", "--tasks-per-job", "2", "--", "echo", "{}", stdin="a\nb\nc\n")
    cluster.output("queue", "set", "db", "--limit", "2", "--rate", "10/1m")
    run("queued", "--queue", "db", "--", "true")
    schedule = cluster.submit("--name", "ticks", "--every", "1s", "--", "echo", "tick", **PLAIN_ENVIRONMENT)
    wait_until("a run succeeds", lambda: cluster.output("ps", schedule, "--state", "succeeded", "-o", "id"))
    cluster.output("pause", schedule)
    wait_until("all runs are final", lambda: all(run["final"] for run in cluster.json("ps", schedule)))


def submit_flows_and_hooks(cluster: LocalCluster) -> None:
    """Runs a flow whose second step fails, its retry, and both kinds of hooks."""
    flow = """
        name = "flow"
        steps.make = { run = "echo made > copy", files_out = ["copy"] }
        steps.use = { run = "cat make/copy; false", after = ["make"], files_from = ["make"] }
        steps.never = { run = "true", after = ["use"] }"""
    (cluster.home / "flow.toml").write_text(flow)
    cluster.submit("-f", "flow.toml", **PLAIN_ENVIRONMENT)
    cluster.run("wait", "last")
    cluster.run("wait", *cluster.output("retry", "--flow", "last", "-o", "id").split())
    job = run_job(cluster, "has hooks", "--on-failure", "echo failed", "--on-end", "echo ended", "--", "false")
    wait_until("both hooks exist", lambda: len(cluster.json("job", job).get("hooks", [])) == 2)
    cluster.output("wait", *cluster.json("job", job)["hooks"])


def submit_projects(cluster: LocalCluster) -> None:
    """Runs jobs with a project, data, a table and the cache. The second submit of each reuses the first one."""
    project = cluster.cwd = cluster.home / "project"
    project.mkdir()
    (project / "fit.sh").write_text('#!/bin/sh\nwc -c < corpus > copy; echo "$1" > "$FLOCKWORK_RESULT_FILE"\n')
    (project / "fit.sh").chmod(0o750)
    (project / "link").symlink_to("fit.sh")
    (project / "corpus").write_bytes(bytes(5 << 20))  # two pieces
    (project / "table.csv").write_text("rate,seed\n0.1,1\n0.2,2\n")
    for _ in range(2):
        run_job(cluster, "table", *PROJECT, "--table", "table.csv", "--cache", "--", "./link", "{rate}-{seed}")
        files = run_job(cluster, "files", *PROJECT, "--cache", "--secret", "PASSWORD", "--", "./fit.sh", "1")
        run_job(cluster, "follows", "--files-from", f"first={files}", "--cache", "--", "cat", "first/copy")
    submit_held_jobs(cluster)
    cluster.cwd = cluster.home


def submit_synced_job(cluster: LocalCluster) -> None:
    """Runs a job with `--sync`, which keeps a file that no option names."""
    cluster.cwd = cluster.home / "synced"
    cluster.cwd.mkdir()
    (cluster.cwd / "original").write_text("sent with --sync\n")
    run_job(cluster, "files", "--sync", "--", "cp", "original", "copy")
    cluster.cwd = cluster.home


def submit_held_jobs_with_hooks(cluster: LocalCluster) -> None:
    """Leaves jobs with the script of a hook. One has `--sync`, and succeeds only with its state from `--checkpoint`."""
    cluster.cwd = cluster.home / "trained"
    cluster.cwd.mkdir()
    (cluster.cwd / "notify").write_text("#!/bin/sh\necho ended\n")
    (cluster.cwd / "notify").chmod(0o755)
    script = 'test "$FLOCKWORK_ATTEMPT" = 1 || exec grep saved state; echo saved > state; sleep 20; exit 3'
    options = ["--sync", "--checkpoint", "state", "--on-end", "./notify", "--retries", "1", "--backoff", "5s"]
    job = cluster.submit("--name", HELD, *options, "--", "sh", "-c", script, **PLAIN_ENVIRONMENT)
    wait_until("an attempt fails", lambda: '"phase": "failed"' in json.dumps(cluster.json("job", job)))
    cluster.output("pause", job)
    # Without a directory of its own, the script travels in the spec.
    cluster.submit("--name", HELD, "--hold", "--on-end", "./notify", "--", "true", **PLAIN_ENVIRONMENT)
    cluster.cwd = cluster.home


def repeatable_outputs(cluster: LocalCluster) -> Iterator[tuple[str, str]]:
    """Submits jobs with `--key` and with `--cache`. They print random texts, so a second run has other outputs."""
    cluster.cwd = cluster.home / "repeated"
    (cluster.cwd / "input").mkdir(parents=True)
    draw = "mktemp -u XXXXXXXXXXXX"
    files = {
        "input/a.txt": "text\n",
        "notify": "#!/bin/sh\ntrue\n",
        "table.csv": "rate\n0.1\n0.2\n",
        "flow.toml": f'steps.a.run = "{draw}"\nsteps.b = {{ run = "{draw}", after = ["a"] }}\n',
    }
    for name, text in files.items():
        (cluster.cwd / name).write_text(text)
    for name in ["input", *files]:
        (cluster.cwd / name).chmod(0o755)
    command = ["--", "sh", "-c", draw]
    cases = {
        "plain": ["--own-dir", *command],
        "directory": ["--in", "input", *command],
        "queue": ["--own-dir", "--queue", "db", *command],
        "table": ["--own-dir", "--table", "table.csv", "--", "sh", "-c", f"echo {{rate}}; {draw}"],
        "flow": ["--own-dir", "-f", "flow.toml"],
        "hook": ["--own-dir", "--on-failure", "./notify", "--", "sh", "-c", f"echo hook; {draw}"],
        "newest options": ["--sync", "--checkpoint", "state", "--on-failure", "./notify", *command],
    }
    for name, arguments in cases.items():
        for option in [f"--key={name}", "--cache"]:
            jobs = cluster.submit(option, *arguments, **PLAIN_ENVIRONMENT).split()
            cluster.output("wait", *jobs)
            yield f"{name} with {option.partition('=')[0]}", "".join(cluster.output("logs", job) for job in jobs)
    cluster.cwd = cluster.home


def submit_held_jobs(cluster: LocalCluster) -> None:
    """Leaves jobs that succeed after `resume` only if their stored inputs and checkpoints are complete."""
    script = "test -L link && ./link 1 && grep 5242880 copy"
    job = cluster.submit("--name", HELD, "--hold", *PROJECT, "--", "sh", "-c", script, **PLAIN_ENVIRONMENT)
    cluster.output("update", job, "--timeout", "2h", "--total-timeout", "95years", "--priority", "1")
    script = """
        test "$FLOCKWORK_ATTEMPT" = 1 || exec grep saved "$FLOCKWORK_CHECKPOINT_FILE/step"
        mkdir state; echo saved > state/step; $FLOCKWORK_PROGRAM pod checkpoint state; exit 3"""
    spec = {"name": HELD, "command": ["sh", "-c", script], "retries": 1, "backoff": {"initial": "5s"}}
    job = cluster.submit("-f", "-", stdin=json.dumps(spec))
    wait_until("an attempt fails", lambda: '"phase": "failed"' in json.dumps(cluster.json("job", job)))
    cluster.output("pause", job)


def submit_saved_work(cluster: LocalCluster) -> None:
    """Runs jobs whose checkpoints have files: a continued, a reused, a resumed and a removed job."""
    script = """
        test -e "$FLOCKWORK_CHECKPOINT_FILE" && exec touch end
        echo $0 > copy; echo saved | $FLOCKWORK_PROGRAM pod checkpoint -; exit 3"""
    saves = ["--own-dir", "--out", "copy", "--out", "end", "--", "sh", "-c", script]
    for _ in range(2):
        run_job(cluster, "files", "--cache", "--retries", "1", *saves, "continued")
    cluster.output("retry", run_job(cluster, "renewed", "--cache", "--own-dir", "--", "true"), "--wait")
    job = run_job(cluster, "files", *saves, "resumed")
    cluster.output("retry", job, "--resume", "--wait")
    cluster.output("update", job, "--ttl", "95years")
    cluster.output("rm", run_job(cluster, "removed", *saves, "removed"))


def submit_large_inputs(cluster: LocalCluster) -> None:
    """Leaves held jobs that read a directory with shards and packs, and the files of a group of arrays."""
    hold = partial(cluster.submit, "--name", HELD, "--hold", **PLAIN_ENVIRONMENT)
    (cluster.home / "many").mkdir()
    for number in range(10_001):
        (cluster.home / f"many/{number}").write_text("x")
    hold("--in", "many", "--", "sh", "-c", "test $(cat many/* | wc -c) = 10001")
    lines = ("x" * 100_000 + "\n") * 12
    options = ["--name", "group", "-a", "-", "--own-dir", "--out", "copy.*", "--wait"]
    cluster.submit(*options, "--", "sh", "-c", "mktemp copy.XXXXXX", stdin=lines, **PLAIN_ENVIRONMENT)
    hold("--files-from", "all=group", "--", "sh", "-c", "test $(ls all | wc -l) = 12")


def submit_on_two_nodes(cluster: LocalCluster) -> None:
    """Runs a job with two ranks, and an array that fails on the second node, which stores no replicas and leaves."""
    cluster.start_node("guest", "--part-time", *NODE_OPTIONS)
    job = run_job(cluster, "ranks", "--nodes", "2", "--", "printenv", "FLOCKWORK_RANK")
    script = f"test $FLOCKWORK_NODE = {NODE} && sleep 1"
    array = run_job(cluster, "learns", "--array", "1-40", "--", "sh", "-c", script)
    if not cluster.json("job", array).get("placement_notes"):
        raise CommandError("the array has learnt nothing about the node on which its tasks fail")
    cluster.output("retry", array, "--wait")
    wait_until("the jobs are final", lambda: cluster.json("job", job)["final"] and cluster.json("job", array)["final"])
    stop(cluster.processes.pop())
    cluster.nodes.pop()
    wait_until("the node is forgotten", lambda: cluster.run("forget", "guest").returncode == 0)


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
        "gives way": {"command": ["true"], "preemptible": True, "stop_grace": "2m", "lost_after": "30m"},
        "large GPU": {"command": ["true"], "gpus": 1, "gpu_memory": "24GiB", "require": {"disk!": "slow"}},
        "launcher": {"command": ["true"], "nodes": 2, "launcher": True},
        "terminal": {"command": ["true"], "terminal": True},
        "cancelled": {"command": ["true"]},
    }
    for name, spec in specs.items():
        cluster.submit("-f", "-", stdin=json.dumps({**spec, "name": name, "delay": LIFETIME}))
    cluster.output("cancel", "last", "--reason", "enough")
    cron = {"cron": "0 0 29 2 *", "time_zone": "Europe/Berlin", "overlap": "allow", "missed": "none"}
    cluster.submit("-f", "-", stdin=json.dumps({"name": "cron", "command": ["true"], "schedule": cron}))
    cluster.output("pause", "last")
    token = cluster.json("token", "create", "bob", "--role", "submit", "--for", LIFETIME)["login"]
    spec = {"name": "with the role submit", "command": ["true"], "delay": LIFETIME}
    cluster.submit("-f", "-", stdin=json.dumps(spec), FLOCKWORK_TOKEN=token)


def all_jobs(cluster: LocalCluster) -> list[dict[str, Any]]:
    """Returns the jobs with their tasks and runs."""
    jobs = list(cluster.json("ps", "--limit", "1000"))
    for parent in [job for job in jobs if "tasks" in job or job["name"] == "ticks"]:
        jobs += cluster.json("ps", parent["id"])
    return jobs


def answers(cluster: LocalCluster) -> Iterator[tuple[str, Any]]:
    """Returns the paths of all stored things, each with the answer of the node."""
    paths = ["/v1/queues", "/v1/secrets", "/v1/tokens"]
    for job in all_jobs(cluster):
        path = f"/v1/jobs/{job['id']}"
        paths.append(path)
        details = cluster.json("job", job["id"])
        if "flow" in details:
            paths.append(f"/v1/jobs/{details['flow']}")
        if details["attempts"] and not details.get("removed"):
            paths += [f"{path}/logs?stream=stdout", f"{path}/logs?stream=stderr"]
        if details["attempts"] and job["name"] in ("resumes", "long output", "table"):
            paths.append(f"{path}/result")
        if job["name"] == "files":
            paths += [f"{path}/files", f"{path}/files/copy"]
    return ((path, answer(cluster, path)) for path in paths)


def answer(cluster: LocalCluster, path: str) -> Any:
    """Returns JSON as a value, and the hash of other answers."""
    body = cluster.get(path)
    return json.loads(body) if body.startswith(b"{") else hashlib.sha256(body).hexdigest()


def unpack(archive: Path, cluster: LocalCluster) -> Any:
    """Unpacks a fixture into the home of a cluster, and returns what the release has answered."""
    subprocess.run(["tar", "--extract", "--no-same-owner", "--file", archive], cwd=cluster.home, check=True)
    return json.loads((cluster.home / "expected.json").read_text())


def check(program: Path, archive: Path) -> Iterator[str]:
    """Starts a node on a fixture, and returns what it has lost. The second start reads what the first one wrote."""
    with local_cluster(program) as cluster:
        expected = unpack(archive, cluster)
        for is_last_start in (False, True):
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
                if is_last_start:
                    resume_held_jobs(cluster)
                if is_last_start and "repeated" in expected:
                    yield from differences("the output of", expected["repeated"], dict(repeatable_outputs(cluster)))
            except (CommandError, subprocess.TimeoutExpired) as error:
                yield str(error)
                return
            stop(cluster.processes.pop())
            cluster.nodes.clear()


def check_export(program: Path, archive: Path) -> Iterator[str]:
    """Imports the export of a fixture into a new cluster, and returns what is lost."""
    with local_cluster(program) as cluster:
        expected = unpack(archive, cluster)
        if "export" not in expected:
            return
        try:
            cluster.start_node("new", *NODE_OPTIONS)
            cluster.output("secret", "set", "PASSWORD", stdin=SECRET)
            imported = cluster.json("import", EXPORT)
            yield from differences("the import", expected["export"]["exported"], imported["imported"])
            yield from differences("the queues", expected["answers"]["/v1/queues"], answer(cluster, "/v1/queues"))
            for path, old in expected["answers"].items():
                if isinstance(old, dict) and old.get("state") in ("pending", "running"):
                    new = answer(cluster, path)
                    old["spec"].pop("token_id", None)  # an export has no tokens, so the import makes new ones
                    for field in ["spec", "state", "checkpoint"]:
                        yield from differences(f"{path} .{field}", old.get(field), new.get(field))
            resume_held_jobs(cluster)
        except (CommandError, OSError, subprocess.TimeoutExpired) as error:
            yield str(error)


def resume_held_jobs(cluster: LocalCluster) -> None:
    """Runs the jobs of `submit_held_jobs`, which must succeed."""
    for job in cluster.output("ps", "--name", HELD, "-o", "id").split():
        cluster.output("resume", job)
        cluster.output("wait", job)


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
