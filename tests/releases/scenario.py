"""Uses a cluster like a script does, and describes exit codes, fields of `-o json` and variables of jobs.

- Each part is a function. A part ends at the first command that the program refuses, and the next part begins. So
  one scenario describes all releases, and a removed option shows as missing lines.
- A label names a command in the descriptions of all releases. Never change a label, or what its command means.
"""

import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import Any

from local_cluster import CommandError, LocalCluster, stop, wait_until

USAGE_ERROR = 2
NODES = ["node-1", "node-2", "node-3"]
FOREVER = ["--", "sleep", "3600"]
LATER = ["--delay", "1h", "--", "true"]
JOB_VARIABLES = r"(?:FLOCKWORK|SLURM|MASTER|PET|OMP)_\w+|(?:UV|PIP)_CACHE_DIR|TRACEPARENT|TMPDIR|PYTHONUNBUFFERED"
JSON_TYPES = {dict: "object", list: "array", str: "string", bool: "boolean", int: "number", float: "number"}


def json_fields(name: str, value: Any) -> Iterator[str]:
    """Describes a value and all of its fields. Keys that are ids, numbers or names of nodes count as `*`."""
    yield name
    if value is not None:
        yield f"{name}: {JSON_TYPES[type(value)]}"
    if isinstance(value, list):
        for item in value:
            yield from json_fields(f"{name}[]", item)
    elif isinstance(value, dict):
        for key, item in value.items():
            is_data = re.fullmatch(r"[0-9a-f]{8,}(@\d+)?|\d+|node-\d+", key)
            # The labels of a node and the resources that a job has used depend on the machine.
            if name.endswith((".labels", ".usage")):
                continue
            yield from json_fields(f"{name}.{'*' if is_data else key}", item)


class Scenario:
    """A cluster, and the lines that describe what its commands did."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self.lines: set[str] = set()

    def exit_code(self, label: str, *arguments: str, stdin: str = "", **variables: str) -> str:
        """Runs a command that the program must understand, notes its exit code and returns its output."""
        ended = self.cluster.run(*arguments, stdin=stdin, **variables)
        if ended.returncode == USAGE_ERROR:
            raise CommandError(f"`{label}` is refused: {ended.stderr.strip().splitlines()[0]}")
        self.lines.add(f"exit code of `{label}` = {ended.returncode}")
        return ended.stdout

    def json(self, label: str, *arguments: str, stdin: str = "") -> Any:
        """Runs a command with `-o json`, and notes its exit code and its fields. Returns its last value."""
        rest = self.exit_code(label, "-o", "json", *arguments, stdin=stdin).strip()
        value = None
        while rest.startswith(("{", "[")):
            value, end = json.JSONDecoder().raw_decode(rest)
            self.note(label, value)
            rest = rest[end:].strip()
        return value

    def note(self, label: str, value: Any) -> None:
        """Notes the fields of the output of a command."""
        self.lines.update(json_fields(f"json of `{label}` $", value))

    def variables(self, label: str, output: str) -> None:
        """Notes the variables in the output of `env`."""
        names = re.findall(rf"^({JOB_VARIABLES})=", output, re.MULTILINE)
        self.lines.update(f"variable {name} in {label}" for name in names)

    def wait_until_running(self, job: str) -> None:
        """Waits until an attempt of a job has started."""
        wait_until("a job runs", lambda: '"phase": "running"' in json.dumps(self.cluster.json("job", job)))


def one_job(it: Scenario) -> None:
    reports = "$0 pod progress 0.5 half; echo saved | $0 pod checkpoint -; echo found | $0 pod result -; env"
    options = ["--name", "one", "--key", "one", "--env", "A=b", "--timeout", "1h"]
    job = it.json("submit", "submit", *options, "--", "sh", "-c", reports, str(it.cluster.program))["id"]
    it.json("wait", "wait", job)
    for command in ["job", "where", "explain"]:
        it.json(command, command, job)
    it.variables("a job", it.exit_code("logs", "logs", job))
    it.json("logs", "logs", job)
    it.json("ps", "ps")
    it.note("ps -o jsonl", json.loads(it.cluster.output("ps", "-o", "jsonl").splitlines()[0]))
    # A seal may have emptied the vector clock of that job by now. A waiting job keeps its clock.
    waiting = it.cluster.submit(*LATER)
    it.json("job", "job", waiting)
    it.json("ps", "ps")
    it.note("ps -o jsonl", json.loads(it.cluster.output("ps", "-o", "jsonl").splitlines()[0]))
    it.cluster.output("cancel", waiting)
    it.json("retry", "retry", job)
    it.exit_code("submit --key, with another command", "submit", "--key", "one", "--", "false")
    it.json("submit --wait", "submit", "--wait", "--", "true")
    it.json("run", "run", "--", "true")
    it.json("submit --dry-run", "submit", "--dry-run", *options, "--", "true")
    it.json("inspect", "inspect", job)


def several_jobs(it: Scenario) -> None:
    specs = '{"command": ["true"], "delay": "1h", "name": "several"}\n' * 2
    it.json("submit -f", "submit", "-f", "-", stdin=specs)
    waiting = [it.cluster.submit(*LATER) for _ in range(3)]
    it.json("explain, of a pending job", "explain", waiting[0])
    it.exit_code("wait --timeout", "wait", "--timeout", "100ms", waiting[0])
    it.json("cancel", "cancel", "--reason", "enough", waiting[0])
    it.json("cancel, of several jobs", "cancel", *waiting[1:])
    it.exit_code("wait, for a cancelled job", "wait", waiting[0])
    it.json("wait, for several jobs", "wait", *waiting)
    it.json("retry, of several jobs", "retry", *waiting[1:])
    it.json("cancel --name", "cancel", "--yes", "--name", "several")


def failures(it: Scenario) -> None:
    it.lines.add(f"exit code of `ps --no-such-option` = {it.cluster.run('ps', '--no-such-option').returncode}")
    it.exit_code("job, with an unknown id", "job", "0" * 32)
    it.exit_code("ps, without a node", "ps", "--addr", it.cluster.closed_address)
    it.exit_code("forget, of a live node", "forget", NODES[1])
    it.exit_code("run, of a job that exits with 7", "run", "--", "sh", "-c", "exit 7")
    it.json("job, of a failed job", "job", "last")
    it.exit_code("run, of a job that gets signal 9", "run", "--", "sh", "-c", "kill -9 $$")
    it.exit_code("run, of a missing program", "run", "--", "/no/such/program")
    it.exit_code("run, of a file that is no program", "run", "--", "/etc/passwd")
    it.exit_code("run --timeout", "run", "--timeout", "200ms", *FOREVER)
    with open("/dev/full", "w") as full:
        command = [it.cluster.program, "ps"]
        ended = subprocess.run(command, env=it.cluster.environment(), stdout=full, stderr=full, timeout=90, check=False)
    it.lines.add(f"exit code of `ps, to a full disk` = {ended.returncode}")


def arrays(it: Scenario) -> None:
    array = it.json("submit --array", "submit", "--array", "1-2", "--", "env")["id"]
    it.json("wait, for an array", "wait", array)
    it.json("job, of an array", "job", array)
    it.json("ps, of an array", "ps", array)
    it.variables("a task", it.cluster.output("logs", f"{array}.1"))
    it.json("parallel", "parallel", "true", ":::", "a", "b")
    it.exit_code("parallel, with three failures", "parallel", "false", ":::", "a", "b", "c")


def lines_of_a_file(it: Scenario) -> None:
    it.json("submit -a", "submit", "-a", "-", "--", "echo", "{}", stdin="a\nb\n")


def schedules(it: Scenario) -> None:
    schedule = it.json("submit --every", "submit", "--every", "1s", "--", "env")["id"]
    wait_until("a run succeeds", lambda: it.cluster.output("ps", schedule, "--state", "succeeded", "-o", "id"))
    run = it.cluster.output("ps", schedule, "--state", "succeeded", "-o", "id").split()[0]
    it.variables("a run of a schedule", it.cluster.output("logs", run))
    # The fields of a schedule depend on whether a run is under way, so this one has none.
    idle = it.json("submit --replace", "submit", "--replace", schedule, "--cron", "0 0 29 2 *", "--", "true")["id"]
    it.json("job, of a schedule", "job", idle)
    it.json("pause", "pause", idle)
    it.json("resume", "resume", idle)


def flows_and_files(it: Scenario) -> None:
    flow = 'name = "flow"\n[steps.a]\nrun = "false"\n[steps.b]\nrun = "true"\nafter = ["a"]\n'
    (it.cluster.home / "flow.toml").write_text(flow)
    it.json("submit -f, of a flow", "submit", "-f", "flow.toml", "--wait")
    it.json("retry --flow", "retry", "--flow", "last")
    job = it.cluster.submit("--in", "flow.toml", "--out", "copy", "--wait", "--", "cp", "flow.toml", "copy")
    it.json("job, with files", "job", job)
    it.json("fetch", "fetch", job)


def flows_by_id(it: Scenario) -> None:
    steps = [{"name": "a", "spec": {"command": ["true"]}}, {"name": "b", "spec": {"command": ["true"]}, "after": ["a"]}]
    flow = it.cluster.submit("-f", "-", stdin=json.dumps({"steps": steps})).split()[0]
    it.json("wait, for a flow", "wait", flow)
    it.json("job, of a flow", "job", flow)
    it.json("ps --flow", "ps", "--flow", flow)


def hooks(it: Scenario) -> None:
    job = it.cluster.submit("--on-failure", "env", "--", "false")
    wait_until("the hook exists", lambda: it.cluster.json("job", job).get("hooks"))
    hook = it.json("job, with a hook", "job", job)["hooks"][0]
    it.json("wait --json-array", "wait", "--json-array", hook)
    it.json("job, of a hook", "job", hook)
    it.variables("a hook", it.cluster.output("logs", hook))


def tables_and_cache(it: Scenario) -> None:
    (it.cluster.home / "table.csv").write_text("rate\n1\n2\n")
    command = ["--", "sh", "-c", 'echo {rate} > "$FLOCKWORK_RESULT_FILE"']
    array = it.json("submit --table", "submit", "--table", "table.csv", "--data", "table.csv", *command)["id"]
    it.cluster.output("wait", array)
    it.json("results", "results", array)
    it.json("job, of a row of a table", "job", f"{array}.1")
    jobs = [it.cluster.submit("--cache", "--own-dir", "--wait", "--", "true") for _ in range(2)]
    it.json("job, of a cached job", "job", jobs[1])


def several_nodes(it: Scenario) -> None:
    job = it.cluster.submit("--nodes", "2", "--wait", "--", "env")
    it.json("job, on several nodes", "job", job)
    it.variables("a rank", it.cluster.output("logs", job).replace("[0] ", ""))


def changes_and_shells(it: Scenario) -> None:
    job = it.json("submit --hold", "submit", "--hold", *FOREVER)["id"]
    it.json("update", "update", job, "--timeout", "2h", "--priority", "1")
    it.json("resume, of a held job", "resume", job)
    it.wait_until_running(job)
    it.exit_code("exec, of a command that exits with 7", "exec", job, "--", "sh", "-c", "exit 7")
    it.json("top", "top")
    it.json("usage", "usage")
    it.cluster.output("cancel", job)


def backups(it: Scenario) -> None:
    schedule = it.cluster.submit("--cron", "0 0 29 2 *", "--", "true")
    it.json("export", "export", "jobs.backup")
    it.json("import", "import", "jobs.backup")
    it.json("trigger", "trigger", schedule)


def saved_work(it: Scenario) -> None:
    script = """test -e "$FLOCKWORK_CHECKPOINT_FILE" && exec env
        echo 1 > model; echo 1 | flockwork pod checkpoint -; exec sleep 3600"""
    job = it.cluster.submit("--name", "trains", "--own-dir", "--out", "model", "--", "sh", "-c", script)
    wait_until("a checkpoint exists", lambda: it.cluster.json("job", job).get("checkpoint"))
    it.json("fetch --running", "fetch", job, "--running", "--to", "running")
    it.exit_code("rm, of a running job", "rm", job)
    it.cluster.output("cancel", job)
    it.exit_code("wait, for the name of a cancelled job", "wait", "trains")
    it.json("fetch --checkpoint", "fetch", job, "--checkpoint", "--to", "saved")
    it.json("fetch --attempt", "fetch", job, "--attempt", "1", "--to", "first")
    it.json("retry --resume --wait", "retry", job, "--resume", "--cpus", "1", "--wait")
    it.variables("a job with --cpus", it.cluster.output("logs", "last"))
    it.json("update --ttl", "update", job, "--ttl", "30days")
    it.json("df", "df")
    it.json("rm", "rm", job)
    it.json("job, of a removed job", "job", job)


def groups(it: Scenario) -> None:
    lines = ("x" * 100_000 + "\n") * 12
    it.json("submit -a, of a long list", "submit", "-a", "-", "--name", "group", "--", "true", stdin=lines)
    it.json("wait, for a group", "wait", "group")
    it.json("job, of a group", "job", "group")


def restarts(it: Scenario) -> None:
    it.json("restart", "restart", NODES[1])
    it.cluster.wait_for_agreement()
    it.json("upgrade, to the running binary", "upgrade")
    it.cluster.wait_for_agreement()


def queues_and_services(it: Scenario) -> None:
    it.json("queue set", "queue", "set", "db", "--limit", "2", "--rate", "10/1m")
    port = it.cluster.closed_address.rpartition(":")[2]
    job = it.cluster.submit("--queue", "db", "--serve", f"web={port}", *FOREVER)
    it.wait_until_running(job)
    wait_until("the service is listed", lambda: "web" in it.cluster.output("services"))
    it.json("services", "services")
    it.json("services NAME", "services", "web")
    for command in ["ls"], ["pause", "db"], ["resume", "db"]:
        it.json(f"queue {command[0]}", "queue", *command)
    it.cluster.output("cancel", job)
    it.json("queue unset", "queue", "unset", "db")


def access(it: Scenario) -> None:
    it.json("secret set", "secret", "set", "PASSWORD", stdin="value")
    it.json("secret ls", "secret", "ls")
    it.json("secret rm", "secret", "rm", "PASSWORD")
    it.variables("a job with --api", it.cluster.output("run", "--api", "read", "--", "env"))
    token = it.json("token create", "token", "create", "reader", "--role", "read")["login"]
    it.json("token ls", "token", "ls")
    it.exit_code("submit, with the role read in FLOCKWORK_TOKEN", "submit", "--", "true", FLOCKWORK_TOKEN=token)
    it.json("login", "login", stdin=token)
    try:
        it.json("client-config", "client-config")
    finally:
        it.json("logout", "logout")
    it.json("token revoke", "token", "revoke", "reader")
    it.json("invite", "invite")
    it.json("revoke", "revoke")


def slurm(it: Scenario) -> None:
    it.exit_code("sbatch --wait", "slurm", "call", "sbatch", "--", "--wait", "--output", "slurm.out", "--wrap", "env")
    it.variables("a job of sbatch", (it.cluster.home / "slurm.out").read_text())


def cluster_state(it: Scenario) -> None:
    job = it.cluster.submit(*FOREVER)
    it.wait_until_running(job)
    it.cluster.wait_for_agreement()
    it.json("job, of a running job", "job", job)
    it.json("config show", "config", "show")
    it.json("nodes", "nodes")
    it.note("debug", json.loads(it.cluster.run("debug", "-o", "json").stdout))
    for node in NODES:
        it.json("impact", "impact", node)
    it.cluster.output("cancel", job)
    for command in ["status", "version", "autoscale"]:
        it.note(command, it.cluster.json(command))


def events(it: Scenario) -> None:
    it.cluster.output("help", "events")
    follower = it.cluster.start("events", "-o", "jsonl")
    # The command does not say when it listens, so jobs are submitted until it prints the success of one.
    submitter = it.cluster.submit("--every", "1s", "--name", "event", "--", "true")
    events = (it.cluster.next_line(follower) for _ in range(1000))
    it.note("events", next((event for event in events if event.get("state") == "succeeded"), None))
    stop(follower)
    it.cluster.output("cancel", submitter)


def faults(it: Scenario) -> None:
    it.json("drain", "drain", NODES[2])
    it.json("undrain", "undrain", NODES[2])
    it.cluster.wait_for_agreement()
    job = it.cluster.submit(*FOREVER)
    it.wait_until_running(job)
    executor = it.cluster.json("job", job)["attempts"][0]["node_name"]
    other = next(node["http_addr"] for node in it.cluster.nodes if node["name"] != executor)
    it.json("cut", "cut", executor)
    wait_until(
        "the job runs twice", lambda: '"number": 2' in it.cluster.run("job", job, "-ojson", "--addr", other).stdout
    )
    it.json("heal", "heal")
    wait_until("the node is back", lambda: " down " not in it.cluster.output("nodes"))
    it.cluster.wait_for_agreement()
    it.cluster.output("cancel", job)
    it.cluster.run("wait", job)
    for node in it.cluster.nodes:
        it.json("merges", "merges", "--addr", node["http_addr"])
    it.json("job, of a job that ran twice", "job", job)
    it.cluster.processes[2].kill()
    wait_until("a node is down", lambda: " down " in it.cluster.output("nodes"))
    it.exit_code("submit --durability all, while a node is down", "submit", "--durability", "all", "--", "true")
    it.json("forget", "forget", NODES[2])


def node_errors(it: Scenario) -> None:
    addresses = ["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]
    it.exit_code("node, with a data directory in use", "node", "--data-dir", NODES[0], *addresses)
    stop(it.cluster.processes[1])
    it.lines.add(f"exit code of `node, after SIGTERM` = {it.cluster.processes[1].returncode}")


def local_clusters(it: Scenario) -> None:
    it.json("demo", "demo", "--jobs", "12")
    it.note("up", it.cluster.next_line(it.cluster.start("up", "--nodes", "1", "-o", "json")))
    it.json("down", "down")


PARTS = [
    *[one_job, several_jobs, failures, arrays, lines_of_a_file, schedules, flows_and_files, queues_and_services],
    *[access, slurm, cluster_state, flows_by_id, hooks, tables_and_cache, several_nodes, changes_and_shells, backups],
    *[saved_work, groups, restarts, events, faults, node_errors],
]


def describe(cluster: LocalCluster) -> set[str]:
    """Starts three nodes and runs all parts that need them. The first node still runs afterwards."""
    for name in NODES:
        cluster.start_node(name, "--enable-fault-injection")
    cluster.wait_for_agreement()
    return run_parts(cluster, PARTS) | set(json_fields("json of `node` $", cluster.nodes[0]))


def describe_local_clusters(cluster: LocalCluster) -> set[str]:
    """Runs the commands that start nodes themselves."""
    return run_parts(cluster, [local_clusters])


def run_parts(cluster: LocalCluster, parts: list[Callable[[Scenario], None]]) -> set[str]:
    """Runs parts, and prints the reason if one ends early."""
    scenario = Scenario(cluster)
    for part in parts:
        try:
            part(scenario)
        except (CommandError, LookupError, TypeError, ValueError, OSError, subprocess.TimeoutExpired) as error:
            print(f"note: the part {part.__name__} ends early: {error!r}", file=sys.stderr)
    return scenario.lines
