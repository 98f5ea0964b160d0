"""Tests one table: what each client says and does after each event. All clients of an event run at once."""

import contextlib
import getpass
import json
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import TimeoutError as FutureTimeout
from pathlib import Path
from signal import SIG_DFL, SIGINT, SIGTERM, default_int_handler, signal

import pytest
from relay import Relay
from test_documentation import blocks

import flockrun

WAITS = None
NO_NODE = ("no live node", WAITS, "open")
PAUSED = ("paused until `flockwork queue resume", WAITS, "open")

# For each event and client: its words, its exit status, and the state of its job.
TABLE: dict[str, dict[str, tuple[str, int | None, str]]] = {
    # `parallel` has no option for resources or a queue.
    "no node fits": dict.fromkeys(["run", "submit", "array", "wait", "srun", "job", "executor"], NO_NODE),
    "paused queue": dict.fromkeys(["run", "submit", "array", "wait", "srun", "job", "executor"], PAUSED),
    "lost network": {
        "run": ("`flockwork logs -f", 5, "open"),
        "submit": ("`flockwork wait", 5, "open"),
        "wait": ("`flockwork wait", 5, "open"),
        "srun": ("`flockwork logs -f", 1, "open"),
        "parallel": ("`flockwork wait last`", 5, "open"),
        "job": (".wait() waits again", 1, "open"),
        "executor": ("the futures wait", WAITS, "open"),
    },
    "SIGINT": {
        "run": ("cancelling", 130, "cancelled"),
        "submit": ("jobs continue", 130, "open"),
        "wait": ("jobs continue", 130, "open"),
        "srun": ("cancelling", 130, "cancelled"),
        "parallel": ("cancelling", 130, "cancelled"),
        "job": ("KeyboardInterrupt", -SIGINT, "open"),
        "executor": ("KeyboardInterrupt", -SIGINT, "cancelled"),
    },
    "SIGTERM": {
        "run": ("continues; `flockwork cancel", -SIGTERM, "open"),
        "submit": ("continues; `flockwork cancel", -SIGTERM, "open"),
        "wait": ("continues; `flockwork cancel", -SIGTERM, "open"),
        "srun": ("SIGTERM: cancelled", -SIGTERM, "cancelled"),
        "parallel": ("", 143, "cancelled"),
        # Signal handlers belong to the program, not to a library.
        "job": ("", -SIGTERM, "open"),
        "executor": ("", -SIGTERM, "open"),
    },
}

# The queue of `srun --dependency=singleton --job-name=night`.
QUEUE = f"singleton/{re.sub('[^a-z0-9]', '-', getpass.getuser().lower())}/night"


def until(condition: Callable[[], object], describe: Callable[[], str] = str) -> None:
    deadline = time.monotonic() + 150
    while not condition():
        assert time.monotonic() < deadline, describe()
        time.sleep(0.1)


def flockwork(*words: str) -> str:
    return subprocess.run(["flockwork", *words], stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    # Children would inherit an ignored SIGINT, as in the background of a script.
    before = signal(SIGINT, default_int_handler)
    with flockrun.up(nodes=1, slots=8) as client:
        monkeypatch.setenv("FLOCKWORK_ADDR", address := client.nodes()[0]["addresses"]["http"])
        yield address
    signal(SIGINT, before or SIG_DFL)


def command_of(client: str, event: str) -> list[str]:
    work = ["sh", "-c", f"touch {client}.began; until test -e go; do sleep 1; done"]
    options, of_srun, spec = {
        "no node fits": (["--gpus=64"], ["--gpus=64"], "gpus=64"),
        "paused queue": ([f"--queue={QUEUE}"], ["-dsingleton", "-Jnight"], f"queue={{'name': '{QUEUE}'}}"),
    }.get(event, ([], [], ""))
    if client == "wait":
        return ["flockwork", "wait", flockwork("submit", *options, "--", *work)]
    call = f"with flockrun.Executor({spec}) as pool: pool.submit(subprocess.check_call, {work}).result()"
    return {
        "run": ["flockwork", "run", *options, "--", *work],
        "submit": ["flockwork", "submit", "--wait", *options, "--", *work],
        "array": ["flockwork", "submit", "--wait", "--array=1-2", "--parallel=1", *options, "--", *work],
        "srun": ["slurm/srun", *of_srun, *work],
        "parallel": ["flockwork", "parallel", ":::", shlex.join(work)],
        "job": [sys.executable, "-c", f"import flockrun; flockrun.Client().run({work}, {spec})"],
        "executor": [sys.executable, "-c", f"import flockrun, subprocess\n{call}"],
    }[client]


class Started:
    """A client with a network of its own."""

    def __init__(self, name: str, command: list[str], node: str) -> None:
        self.name, self.relay = name, Relay(node)
        env = os.environ | {"FLOCKWORK_ADDR": self.relay.address}
        with open(f"{name}.said", "w") as said:
            self.process = subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, stdout=said, stderr=said)

    def said(self) -> str:
        return f"{self.name}: {Path(f'{self.name}.said').read_text()}"

    def awaited_job(self) -> str:
        pattern = re.compile(rb"/v1/jobs/(\w{32})/(?:wait|logs)")
        until(lambda: pattern.search(bytes(self.relay.sent)) or self.process.poll() is not None, self.said)
        assert (found := pattern.search(bytes(self.relay.sent))), self.said()
        return found[1].decode()

    def check(self, words: str, status: int | None, state: str) -> None:
        until(lambda: self.process.poll() is not None or status is WAITS and words in self.said(), self.said)
        assert (words in self.said(), self.process.poll()) == (True, status), self.said()
        with flockrun.Client() as client:
            job = client.job(self.awaited_job())
            if state == "open":
                assert job.state in ("pending", "running"), self.said()
            else:
                assert job.wait(100).state == state, self.said()

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        self.relay.close()


@pytest.mark.parametrize("event", TABLE)
def test_clients_follow_the_table(event: str, node: str) -> None:
    flockwork("slurm", "install", "slurm")
    if event == "paused queue":
        flockwork("queue", "pause", QUEUE)
    with contextlib.ExitStack() as stack:
        clients = [
            stack.enter_context(contextlib.closing(Started(name, command_of(name, event), node)))
            for name in TABLE[event]
        ]
        for client in clients:
            client.awaited_job()
            if event not in ("no node fits", "paused queue"):
                until(Path(f"{client.name}.began").exists, client.said)
            if event == "lost network":
                client.relay.cut()
            elif event.startswith("SIG"):
                client.process.send_signal(SIGINT if event == "SIGINT" else SIGTERM)
        for client in clients:
            client.check(*TABLE[event][client.name])
        if event == "no node fits":
            return
        # The clients that still wait get their results when the obstacle is gone, and have warned once.
        Path("go").touch()
        flockwork("queue", "resume", QUEUE)
        for client in clients:
            words, status, _ = TABLE[event][client.name]
            if status is WAITS:
                client.relay.heal()
                assert (client.process.wait(100), client.said().count(words)) == (0, 1), client.said()


def test_status_and_a_list_of_specs_name_the_pause(node: str) -> None:
    flockwork("queue", "pause", "night")
    until(lambda: "flockwork queue resume night" in flockwork("status"))
    Path("jobs.json").write_text(json.dumps([{"command": ["true"], "queue": {"name": q}} for q in ("day", "night")]))
    answers = map(json.loads, flockwork("submit", "--file", "jobs.json", "-o", "jsonl").splitlines())
    assert ["warning" in answer for answer in answers] == [False, True]
    flockwork("queue", "resume", "night")
    assert "paused" not in flockwork("status")


def test_pause_during_a_wait_is_named(node: str) -> None:
    with contextlib.closing(Started("array", command_of("array", "paused queue"), node)) as client:
        until(Path("array.began").exists, client.said)
        flockwork("queue", "pause", QUEUE)
        client.check(*PAUSED)


def test_offline_future_keeps_timeouts_and_fails_after_close(node: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flockrun.client.RETRY_TIMEOUT", 0)
    monkeypatch.setattr("flockrun.executor.SLOTS_VALID_FOR", 0)
    with contextlib.closing(Relay(node)) as relay, flockrun.Client(relay.address) as client:
        executor = flockrun.Executor(client)
        assert executor.submit(abs, -1).result() == 1
        relay.cut()
        future = executor.submit(abs, -2)
        with pytest.raises(FutureTimeout):
            future.result(timeout=1)
        relay.heal()
        assert future.result() == 2
        relay.cut()
        future = executor.submit(abs, -3)
    assert isinstance(future.exception(), flockrun.ClusterUnreachable)


@pytest.mark.timeout(480)
def test_optuna_study_outlasts_three_minutes_offline(node: str) -> None:
    (_, recipe), (_, output) = blocks("python.md", "Optuna")
    gate = "    import os; os.system('touch began; until test -e go; do sleep 1; done')\n"
    recipe = recipe.replace("flockrun.up(nodes=1)", "flockrun.Client()").replace("train(x):\n", f"train(x):\n{gate}")
    with contextlib.closing(Started("study", [sys.executable, "-c", recipe], node)) as study:
        until(Path("began").exists, study.said)
        study.relay.cut()
        Path("go").touch()
        with pytest.raises(subprocess.TimeoutExpired):
            study.process.wait(180)
        study.relay.heal()
        assert study.process.wait() == 0, study.said()
        assert output in study.said() and study.said().count("the futures wait") == 1
