"""Tests what happens to calls whose workers stay warm."""

import itertools
import json
import os
import signal
import subprocess
import sys
import threading
import time
import zipfile
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError
from concurrent.futures.process import BrokenProcessPool
from contextlib import ExitStack, contextmanager
from pathlib import Path, WindowsPath

import pytest

import flockrun
from flockrun import Client, Executor, JobFailed, background, system
from flockrun.program import find_program

is_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can run jobs as other users")


class Node:
    """One node, so that each job meets the workers of the jobs before it."""

    def __init__(self, state: Path) -> None:
        self.environment = os.environ | {"XDG_STATE_HOME": str(state)}
        command = [find_program(), "up", "--nodes", "1", "--slots", "2", "--resource", "license=1", "-o", "json"]
        self.process = subprocess.Popen(command, env=self.environment, stdout=subprocess.PIPE, text=True)
        assert self.process.stdout is not None
        node = json.loads(self.process.stdout.readline())["nodes"][0]
        self.pid, self.address = node["pid"], node["http_addr"]
        self.client = Client(self.address)

    def command(self, *arguments: str, input: str = "") -> str:
        command = [find_program(), "--addr", self.address, *arguments]
        return subprocess.run(command, input=input, stdout=subprocess.PIPE, text=True, check=True).stdout


@contextmanager
def started_node(state: Path) -> Iterator[Node]:
    node = Node(state)
    try:
        yield node
    finally:
        node.process.terminate()
        node.process.communicate()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with started_node(tmp_path_factory.mktemp("state")) as node:
        yield node


@pytest.fixture
def new_executor(node: Node, request: pytest.FixtureRequest) -> Iterator[Callable[..., Executor]]:
    executors = []

    def create(**options: object) -> Executor:
        options = {"name": request.node.name, "max_workers": 1} | options
        executors.append(Executor(node.client, **options))
        return executors[-1]

    yield create
    for executor in executors:
        executor.shutdown()


def await_that(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def state_of(pid: int) -> str | None:
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return None
    return None if state == "Z" else state


def pid_in(executor: Executor) -> int:
    return executor.submit(os.getpid).result()


@contextmanager
def no_job_starts() -> Iterator[None]:
    """Blocks the thread of all executors."""
    gate, is_busy = threading.Event(), threading.Event()
    background.event_loop().call_soon_threadsafe(lambda: (is_busy.set(), gate.wait()))
    is_busy.wait()
    try:
        yield
    finally:
        gate.set()


def in_one_job(executor: Executor, function: Callable[[int], object], count: int) -> list:
    with no_job_starts():
        executor._seconds_per_call = 1e-6
        executor._measured_names.add(function.__name__)
        return [executor.submit(function, number) for number in range(count)]


def shared_by(owner: object) -> dict[str, str]:
    """Returns variables with which the jobs of several executors look like those of one."""
    return {"FLOCKRUN_EXECUTOR": str(owner)}


def test_worker_serves_later_jobs_only_with_equal_options(new_executor) -> None:
    env = shared_by("equal options")
    first = pid_in(new_executor(env=env))
    assert pid_in(new_executor(env=env, timeout="1h", name="another")) == first
    assert pid_in(new_executor(env=env, limits={"open_files": 500})) != first
    assert pid_in(new_executor(env=env | {"TEST": "another"})) != first
    cold = new_executor(env=env, keep_warm=0)
    assert len({first, pid_in(cold), pid_in(cold)}) == 3


def test_new_executor_gets_new_processes(new_executor, project: Path) -> None:
    def look_and_spoil() -> tuple[str, str | None]:
        seen = Path("input.txt").read_text(), os.getenv("SPOILED")
        Path("input.txt").write_text("spoiled")
        os.environ["SPOILED"] = "yes"
        return seen

    for _ in range(2):
        executor = new_executor(project=project)
        assert [executor.submit(look_and_spoil).result() for _ in range(2)] == [("input", None), ("spoiled", "yes")]


def test_workers_of_unused_executors_give_way_to_one_in_use(new_executor) -> None:
    in_use, ended = new_executor(keep_warm=3600), []
    pid = pid_in(in_use)
    for _ in range(4):  # the node keeps four idle workers
        ended.append(pid_in(new_executor(keep_warm=3600)))
        assert pid_in(in_use) == pid
    assert len({pid, *ended}) == 5
    await_that(lambda: state_of(ended[0]) is None)


@pytest.mark.parametrize("options", [{"cache": True}, {"key": "found-again"}])
def test_later_executor_finds_the_job_again(new_executor, project: Path, options: dict) -> None:
    first, second = (new_executor(project=project, **options).submit(os.urandom, 16).result() for _ in range(2))
    assert first == second


def test_cached_calls_share_a_worker_and_keep_their_keys(new_executor, project: Path) -> None:
    def pids(count: int, **options: object) -> list[int]:
        with new_executor(project=project, cache=True, initializer=os.getpid, **options) as executor:
            return [executor.submit(lambda _: os.getpid(), number).result() for number in range(count)]

    cold = pids(2, keep_warm=0)
    warm = pids(5)
    assert warm[:2] == cold and len(set(cold)) == 2 and len(set(warm[2:])) == 1
    assert state_of(warm[-1]) is None
    assert pids(5) == warm


def test_key_gives_no_call_the_result_of_another(new_executor) -> None:
    executor = new_executor(key="one-call")
    assert executor.submit(abs, -1).result() == 1
    with pytest.raises(flockrun.FlockworkError, match="key"):
        executor.submit(abs, -2).result()


@pytest.mark.parametrize("is_project", [False, True])
def test_decorated_function_follows_edits(node: Node, tmp_path: Path, monkeypatch, is_project: bool) -> None:
    monkeypatch.setenv("FLOCKWORK_ADDR", node.address)
    monkeypatch.syspath_prepend(tmp_path)

    @flockrun.job(project=tmp_path if is_project else None)
    def look(_: int) -> tuple[int, int]:
        return __import__("edited").value, os.getpid()

    for value in [1, 22]:
        (tmp_path / "edited.py").write_text(f"value = {value}")
        seen, pid = look.submit(0).result()
        assert seen == value and list(look.map([0])) == [(value, pid)]


def test_joblib_keeps_its_workers_until_an_edit(node: Node, tmp_path: Path, monkeypatch) -> None:
    joblib = pytest.importorskip("joblib")
    pytest.importorskip("flockrun.joblib")
    monkeypatch.syspath_prepend(tmp_path)
    look = joblib.delayed(lambda: (__import__("edited").value, os.getpid()))
    with joblib.parallel_config("flockwork", client=node.client):
        for value in [1, 22]:
            (tmp_path / "edited.py").write_text(f"value = {value}")
            first, second = (joblib.Parallel(2)([look()])[0] for _ in range(2))
            assert first[0] == value and first == second
        monkeypatch.setattr("flockrun.launch._PROGRAM", "another")
        assert joblib.Parallel(2)([look()])[0] != first


def test_interpreter_that_no_node_has_is_replaced(new_executor, project: Path, monkeypatch) -> None:
    monkeypatch.setenv("FLOCKWORK_NODE_SOFTWARE", "1")
    for name, options in [("input.txt", {}), ("missing", {"key": "replaced"})]:
        monkeypatch.setattr(sys, "executable", str(project / name))
        assert new_executor(**options).submit(abs, -1).result() == 1


def test_each_job_has_its_own_output_and_variables(node: Node, new_executor) -> None:
    def speak(word: str) -> tuple[int, str]:
        print(word, end="")
        subprocess.run(["sh", "-c", f"echo {word} $FLOCKWORK_JOB_ID >&2"])
        flockrun.progress(1, word)  # the node refuses the token of an earlier job
        return os.getpid(), os.environ["FLOCKWORK_JOB_ID"]

    executor = new_executor()
    answers = {word: executor.submit(speak, word).result() for word in ["one", "two", "three"]}
    assert len({pid for pid, _ in answers.values()}) == 1
    for word, (_, id) in answers.items():
        job = node.client.job(id)
        assert [list(job.logs(stream=stream)) for stream in ("stdout", "stderr")] == [[word], [f"{word} {id}\n"]]


def test_idle_worker_is_paused_and_holds_no_slot(node: Node, new_executor) -> None:
    executor = new_executor()
    pid = pid_in(executor)
    node.client.run(["true"], slots=2)
    await_that(lambda: state_of(pid) == "T")
    assert pid_in(executor) == pid


def test_idle_worker_ends_and_writes_its_buffers(new_executor, tmp_path: Path) -> None:
    def write() -> int:
        sys.kept_file = open(tmp_path / "buffered", "w")
        sys.kept_file.write("text")
        return os.getpid()

    pid = new_executor(keep_warm=0.1).submit(write).result()
    await_that(lambda: state_of(pid) is None)
    assert (tmp_path / "buffered").read_text() == "text"


def test_idle_worker_gives_way_to_a_job_that_reserves_the_memory(node: Node, new_executor) -> None:
    pid = pid_in(new_executor(keep_warm=3600))
    node.client.run(["test", "-e", f"/proc/{pid}"], memory="16MiB")
    node.client.run(["test", "!", "-e", f"/proc/{pid}"], memory=node.client.nodes()[0]["capacity"]["memory"])


def test_idle_worker_gives_way_to_a_job_that_needs_its_resource(node: Node, new_executor) -> None:
    executor = new_executor(keep_warm=3600, resources={"license": 1})
    pid = pid_in(executor)
    node.client.run(["test", "-e", f"/proc/{pid}"])
    assert pid_in(executor) == pid
    node.client.run(["test", "!", "-e", f"/proc/{pid}"], resources={"license": 1})


def test_worker_outlives_the_search_for_leftovers(node: Node, new_executor) -> None:
    executor = new_executor(keep_warm=3600)
    pid = pid_in(executor)
    daemon = int(node.client.run(["sh", "-c", "setsid sleep 600 >/dev/null 2>&1 & echo $!; sleep 0.2"]).stdout)
    await_that(lambda: state_of(daemon) is None)
    assert pid_in(executor) == pid


def test_changed_secret_gets_a_new_worker(node: Node, new_executor) -> None:
    executor = new_executor(secrets=["WORD"])
    for word in ["old", "new"]:
        node.command("secret", "set", "WORD", input=word)
        assert executor.submit(os.getenv, "WORD").result() == word


def test_job_counts_only_its_own_processor_time(node: Node, new_executor) -> None:
    def work(seconds: float) -> str:
        end = time.process_time() + seconds
        while time.process_time() < end:
            pass
        return os.environ["FLOCKWORK_JOB_ID"]

    executor = new_executor(cpus=1)
    pid_in(executor)
    busy, quick = (executor.submit(work, seconds).result() for seconds in [1.6, 0])
    crashed = executor.submit(os._exit, 1).exception().job.id
    used = [node.client.job(id).attempts[0].get("usage", {}).get("cpu_ms", 0) for id in (busy, quick, crashed)]
    assert used[0] >= 1500 and max(used[1:]) < 1000


def test_drain_does_not_wait_for_idle_workers(cluster) -> None:
    with Executor(cluster.client, keep_warm=3600) as executor:
        drained = executor.submit(os.getenv, "FLOCKWORK_NODE").result()
        subprocess.run([find_program(), "--addr", cluster.nodes[0]["http_addr"], "drain", drained], check=True)
        assert executor.submit(os.getenv, "FLOCKWORK_NODE").result() != drained


def test_killed_idle_worker_fails_no_call(new_executor) -> None:
    executor = new_executor()
    os.kill(pid := pid_in(executor), signal.SIGKILL)
    assert pid_in(executor) != pid


@pytest.mark.parametrize("end", ["timeout", "crash", "exit", "cancel"])
def test_call_ends_alone_and_no_other_runs_twice(node: Node, new_executor, tmp_path: Path, end: str) -> None:
    def work(number: int) -> int:
        with open(tmp_path / "calls", "a") as calls:
            print(number, os.environ["FLOCKWORK_JOB_ID"], file=calls)
        if number == 3:
            {"crash": lambda: os.kill(os.getpid(), 9), "exit": lambda: os._exit(0)}.get(end, signal.pause)()
        return number

    env = shared_by(tmp_path)
    pid_in(new_executor(env=env))  # the start of Python must not count for the time limit
    futures = in_one_job(new_executor(env=env, timeout="8s" if end == "timeout" else "1h", bundle_seconds=100), work, 7)

    def runs() -> list[list[str]]:
        return [line.split() for line in (tmp_path / "calls").read_text().splitlines()]

    if end == "cancel":
        await_that(lambda: (tmp_path / "calls").exists() and len(runs()) == 4)
        node.client.job(runs()[3][1]).cancel()
    reason = {"timeout": "time", "crash": "signal 9", "exit": "exited during the call", "cancel": "cancelled"}[end]
    with pytest.raises(JobFailed, match=reason):
        futures.pop(3).result()
    assert [future.result() for future in futures] == [0, 1, 2, 4, 5, 6]
    assert len({job for _, job in runs()[:4]}) == 1, "the calls have shared a job"
    assert [int(number) for number, _ in runs() if number != "3"] == [0, 1, 2, 4, 5, 6]


def test_call_gets_its_whole_time_limit(new_executor, tmp_path: Path) -> None:
    def work(number: int) -> int:
        if number == 0:
            time.sleep(1.5)
        elif sys.modules["flockrun.inside"].current_call > 0:
            signal.pause()  # the rest of the time limit is not enough
        return number

    pid_in(new_executor(env=shared_by(tmp_path)))
    futures = in_one_job(new_executor(env=shared_by(tmp_path), timeout="8s", bundle_seconds=100), work, 2)
    assert [future.result() for future in futures] == [0, 1]


def test_memory_limit_holds_for_later_calls(node: Node, new_executor) -> None:
    if node.client.nodes()[0]["labels"].get("limits") != "enforced":
        pytest.skip("this machine allows no control groups")
    executor = new_executor(memory="128MiB")
    assert pid_in(executor) == pid_in(executor)
    with pytest.raises(JobFailed, match="out of memory"):
        executor.submit(lambda: len(b"x" * (sys.maxsize >> 34))).result()
    assert executor.submit(abs, -1).result() == 1
    with pytest.raises(JobFailed, match="out of memory"):
        executor.submit(os.system, "head -c 300M /dev/zero | tail -c 300M | wc -c").result()
    assert executor.submit(abs, -2).result() == 2


@pytest.mark.parametrize("command", ["sleep 600", "setsid sleep 600"])
def test_process_of_a_call_ends_with_its_job(new_executor, command: str) -> None:
    executor = new_executor()
    pid_in(executor)
    script = f"{command} >/dev/null 2>&1 & echo $!"
    pid = int(executor.submit(subprocess.check_output, ["sh", "-c", script]).result())
    await_that(lambda: state_of(pid) is None)


def test_call_that_keeps_or_closes_an_output_ends(new_executor) -> None:
    executor = new_executor()
    assert executor.submit(os.dup, 1).result() > 2
    assert executor.submit(lambda: sys.stdout.close()).result() is None
    assert executor.submit(print, "text").result() is None


def test_next_executor_sees_an_edited_module(new_executor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    for value in [1, 22]:
        (tmp_path / "edited.py").write_text(f"value = {value}")
        assert new_executor().submit(lambda: __import__("edited").value).result() == value


@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGTERM])
def test_no_worker_outlives_its_node(tmp_path: Path, end: signal.Signals) -> None:
    with started_node(tmp_path) as node, Executor(node.client, keep_warm=3600) as executor:
        pid = pid_in(executor)
        assert pid_in(executor) == pid
        os.kill(node.pid, end)
        await_that(lambda: state_of(pid) is None)


@is_root
def test_isolated_workers_stay_warm_and_apart(node: Node, new_executor, tmp_path: Path) -> None:
    version = "python{}.{}".format(*sys.version_info)
    python = f"/usr/bin/{version}"
    if not os.path.exists(python):
        pytest.skip(f"other users have no {python}")

    def look(content: bytes) -> tuple[int, int, int]:
        return os.getpid(), os.getuid(), len(content)

    options = {"user": "isolated", "python": python, "project": tmp_path}
    first, second = new_executor(**options), new_executor(**options, env={"TEST": "second"})
    pid, uid, _ = first.submit(look, b"").result()
    assert second.submit(look, b"").result()[1] not in (0, uid)
    assert first.submit(look, bytes(1 << 20)).result() == (pid, uid, 1 << 20)
    assert first.submit(bytes, 1 << 20).result() == bytes(1 << 20)
    with pytest.raises(PermissionError):
        second.submit(os.kill, pid, 0).result()


def test_people_share_no_worker(tmp_path: Path, project: Path) -> None:
    python = sys.executable if os.geteuid() != 0 else "/usr/bin/python{}.{}".format(*sys.version_info)
    if not os.path.exists(python):
        pytest.skip(f"other users have no {python}")
    with started_node(tmp_path / ".cache") as node, ExitStack() as stack:
        created = [node.command("token", "create", name, "--role", "submit", "-o", "json") for name in ["ana", "bob"]]
        tokens = [json.loads(answer)["token"] for answer in created]
        clients = [Client(node.address, token=token) for token in tokens]
        options = {"python": python, "project": project, "keep_warm": 3600, "env": shared_by("people")}
        ana, bob = (stack.enter_context(Executor(client, **options)) for client in clients)
        pids = [pid_in(executor) for executor in [ana, bob, ana, bob]]
        assert pids[0] != pids[1] and pids[:2] == pids[2:]
        node.command("token", "revoke", "ana")
        await_that(lambda: state_of(pids[0]) is None)
        assert pid_in(bob) == pids[1]


def test_equal_large_arguments_travel_once(node: Node, new_executor, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes, store = [], node.client._async._store_leased
    monkeypatch.setattr(node.client._async, "_store_leased", lambda part: sizes.append(len(part)) or store(part))
    content, numbers = bytearray(os.urandom(1 << 20)), list(range(200_000))

    def change(label: str, content: bytearray, same: bytearray, numbers: list[int]) -> tuple:
        content[0] ^= 1
        return os.getpid(), content is same, content[:9], sum(numbers)

    executor = new_executor()
    pid = pid_in(executor)
    with no_job_starts():
        futures = [executor.submit(change, "x" * n, content, content, numbers=numbers) for n in range(8)]
        expected = pid, True, bytes([content[0] ^ 1]) + content[1:9], sum(numbers)
        content[1] ^= 1
        changed = executor.submit(lambda content: content[1], content)
    assert [future.result() for future in futures] == [expected] * 8
    assert changed.result() == content[1]
    assert len(sizes) == 3


def test_many_large_and_medium_arguments_arrive(new_executor) -> None:
    executor, parts = new_executor(), [os.urandom(300_000) for _ in range(40)]
    assert executor.submit(lambda parts: parts[-1], parts).result() == parts[-1]
    medium = os.urandom(100_000)
    assert [future.result() for future in in_one_job(executor, lambda at: medium[at], 9)] == list(medium[:9])


def test_arguments_of_the_process_pool_work(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLOCKWORK_ADDR", node.address)

    def prepare(word: str) -> None:
        sys.words = [*getattr(sys, "words", []), word]

    for word in ["one", "two"]:
        with Executor(1, None, prepare, [word]) as executor:
            assert [executor.submit(lambda: sys.words).result() for _ in range(2)] == [[word]] * 2
    with Executor(max_workers=1, max_tasks_per_child=2) as executor:
        pids = list(executor.map(lambda _: os.getpid(), range(5)))
    assert [pids.count(pid) for pid in pids] == [2, 2, 2, 2, 1]
    with Executor(1, initializer=lambda: 1 / 0) as executor:
        with pytest.raises(BrokenProcessPool, match="ZeroDivisionError"):
            executor.submit(abs, -1).result()
        pytest.raises(BrokenProcessPool, executor.submit, abs, -1)


@pytest.mark.parametrize(
    "options",
    [{"keep_warm": "1m"}, {"keep_warm": -1}, {"max_tasks_per_child": 0}, {"initializer": 1}, {"project": "/no/such"},
     {"cwd": "/", "project": "."}],
)  # fmt: skip
def test_invalid_option_is_named(node: Node, options: dict) -> None:
    with pytest.raises((TypeError, ValueError), match=next(iter(options))):
        Executor(node.client, **options)


@pytest.mark.parametrize(
    "use", ["with executor: list(executor.map(work, range(9)))", "executor.submit(work, 0).result()"]
)
def test_first_ctrl_c_cancels_the_jobs(node: Node, tmp_path: Path, use: str) -> None:
    program = f"""
import flockrun, pathlib, signal, time
signal.signal(signal.SIGINT, signal.default_int_handler)
def work(number):
    pathlib.Path("{tmp_path}/begun").touch()
    time.sleep(600)
executor = flockrun.Executor(flockrun.Client("{node.address}"), name="{tmp_path.name}")
{use}"""
    with subprocess.Popen([sys.executable, "-c", program], stderr=subprocess.PIPE, text=True) as process:
        await_that((tmp_path / "begun").exists)
        process.send_signal(signal.SIGINT)
        assert "KeyboardInterrupt" in process.communicate(timeout=120)[1]
    assert {job.wait(120).state for job in node.client.jobs(name=tmp_path.name)} == {"cancelled"}


def test_interrupt_spares_other_calls_of_the_job(new_executor, tmp_path: Path) -> None:
    def work(number: int) -> int:
        if number == 0:
            (tmp_path / "begun").touch()
            signal.pause()
        return number

    executor = new_executor(bundle_seconds=100)
    futures = in_one_job(executor, work, 3)
    await_that((tmp_path / "begun").exists)
    executor._interrupt(futures[:1])
    assert isinstance(futures[0].exception(), CancelledError) and [future.result() for future in futures[1:]] == [1, 2]


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "src").mkdir()
    (tmp_path / "src" / "own_module.py").write_text("value = 1")
    (tmp_path / "input.txt").write_text("input")
    return tmp_path


def test_missing_module_names_the_option(new_executor) -> None:
    with pytest.raises(ModuleNotFoundError, match=r'(?s)own_module.*project="\."') as raised:
        new_executor().submit(__import__, "own_module").result()
    assert raised.value.name == "own_module"


def test_ignored_module_names_the_rules(new_executor, project: Path) -> None:
    (project / "ignored.py").touch()
    (project / ".flockworkignore").write_text("ignored.py")
    with pytest.raises(ModuleNotFoundError, match=r"(?s)'ignored'.*\.flockworkignore"):
        new_executor(project=project).submit(__import__, "ignored").result()


def test_calls_run_in_a_copy_of_the_project(new_executor, project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def look() -> tuple[int, bool, str, int]:
        module = __import__("own_module")
        return module.value, module.__file__.startswith(str(project)), Path("input.txt").read_text(), os.getpid()

    monkeypatch.syspath_prepend(project / "src")
    executor = new_executor(project=project)
    (project / "src" / "own_module.py").write_text("value = 2")
    first = executor.submit(look).result()
    assert first[:3] == (1, False, "input") and executor.submit(look).result() == first
    assert new_executor(project=project).submit(look).result()[0] == 2


def write_wheel(directory: Path, name: str) -> Path:
    path = directory / f"{name}-1-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        wheel.writestr(f"{name}.py", "value = 7")
        wheel.writestr(f"{name}-1.dist-info/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n")
        wheel.writestr(f"{name}-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{name}-1.dist-info/RECORD", "")
    return path


@pytest.mark.parametrize(
    "add", ["uv init --bare && uv add ../*.whl ./*.whl", "ls ../*.whl ./*.whl > requirements.txt"], ids=["uv", "pip"]
)
def test_node_needs_no_wheel_of_flockrun(new_executor, tmp_path: Path, monkeypatch, add: str) -> None:
    monkeypatch.setenv("FLOCKWORK_NODE_SOFTWARE", "1")
    (project := tmp_path / "study").mkdir()
    write_wheel(project, "extra")
    wheel = write_wheel(tmp_path, "flockrun")
    env = {"UV_OFFLINE": "1"}
    subprocess.run(add, shell=True, cwd=project, env=os.environ | env | {"UV_PYTHON": sys.executable}, check=True)
    wheel.unlink()
    assert new_executor(project=project, env=env).submit(lambda: __import__("extra").value).result() == 7


@pytest.mark.parametrize("version", ["3.6", "3.8"])
def test_old_python_is_named(new_executor, project: Path, version: str) -> None:
    found = [*Path("/usr/bin").glob(f"python{version}"), *Path.home().glob(f".pyenv/versions/{version}.*/bin/python")]
    if not found:
        pytest.skip(f"Python {version} is not installed")
    with pytest.raises(flockrun.VersionMismatch, match=f"has Python {version} "):
        pid_in(new_executor(project=project, python=found[0]))


@pytest.mark.parametrize("file", ["pyproject.toml", "requirements.txt"])
def test_uv_builds_the_environment(new_executor, project: Path, monkeypatch, file: str) -> None:
    monkeypatch.setenv("FLOCKWORK_NODE_SOFTWARE", "1")
    write_wheel(project, "extra")
    text = '[project]\nname = "p"\nversion = "1"\ndependencies = ["{}"]' if file == "pyproject.toml" else "{}"
    options = {"project": project, "env": {"UV_FIND_LINKS": str(project), "UV_OFFLINE": "1"}}
    (project / file).write_text(text.format("extra"))
    (project / "decorated.py").write_text("import extra, flockrun\nvalue = flockrun.job()(lambda: extra.value)")
    executor = new_executor(**options)
    assert executor.submit(lambda: __import__("decorated").value()).result() == 7
    assert pid_in(executor) == pid_in(executor)
    (project / file).write_text(text.format("misspelt"))
    with pytest.raises(JobFailed) as raised:
        pid_in(new_executor(**options))
    assert "misspelt" in raised.value.stderr


def test_written_file_gets_a_warning(new_executor, project: Path, recwarn) -> None:
    executor = new_executor(project=project)
    executor.submit(lambda: __import__("tempfile").mkdtemp()).result()
    assert not [warning for warning in recwarn if "has written" in str(warning.message)]
    with pytest.warns(RuntimeWarning, match="src/model.bin"):
        executor.submit(Path("src/model.bin").touch).result()


@is_root
def test_files_of_an_isolated_worker_are_kept(node: Node, new_executor, project: Path, tmp_path: Path) -> None:
    python = f"/usr/bin/python3.{sys.version_info.minor}"
    if not os.path.exists(python):
        pytest.skip(f"other users have no {python}")
    with new_executor(project=project, python=python, user="isolated") as executor:
        pid = pid_in(executor)
        with pytest.warns(RuntimeWarning, match="flockwork fetch") as caught:
            executor.submit(Path("model.bin").write_text, "42").result()
        assert pid_in(executor) == pid
    job = node.client.job(str(caught[0].message).partition("flockwork fetch ")[2][:12])
    assert [path.read_text() for path in job.fetch(to=tmp_path / "fetched")] == ["42"]


def test_other_systems_send_no_paths(node: Node, new_executor, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(system, "IS_LINUX", False)
    executor = new_executor()
    with pytest.warns(RuntimeWarning, match="out.txt .* lacks the directory"):
        executor.submit(Path("out.txt").touch).result()
    sent = repr(background.run(executor._launcher.prepare("f", [b""], 1, executor._launcher.setup_for(abs))))
    assert os.getcwd() not in sent and sys.prefix not in sent


def test_worker_of_the_previous_release_serves_this_executor(new_executor, tmp_path: Path, monkeypatch) -> None:
    """`flockwork upgrade` does not replace the package on the nodes."""
    root, old = Path(__file__).parents[2], tmp_path / "flockrun"
    old.mkdir()
    commit = (root / "tests/releases/0.9.0/commit").read_text().strip()
    archive = subprocess.check_output(["git", "archive", f"{commit}:python/flockrun"], cwd=root)
    subprocess.run(["tar", "x"], input=archive, cwd=old, check=True)
    monkeypatch.chdir(tmp_path)
    executor = new_executor(env={"PYTHONPATH": str(tmp_path)}, initializer=print)
    assert executor.submit(lambda: sys.modules["flockrun"].__file__).result() == str(old / "__init__.py")
    assert executor.submit(len, bytes(1 << 20)).result() == 1 << 20


def test_shutdown_ends_only_the_workers_of_its_executor(new_executor) -> None:
    ended, other = new_executor(keep_warm=3600), new_executor(keep_warm=3600)
    pids = pid_in(ended), pid_in(other)
    ended.shutdown()
    await_that(lambda: state_of(pids[0]) is None)
    assert pid_in(other) == pids[1]


def test_data_names_local_paths(node: Node, new_executor, project: Path) -> None:
    assert node.client.run(["cat", "input.txt"], data=[project / "input.txt"]).stdout == "input"
    executor = new_executor(project=project, data=["input.txt", "src"])
    read = executor.map(Path.read_text, [Path("input.txt"), Path("src/own_module.py")])
    assert list(read) == ["input", "value = 1"]
    with pytest.raises(flockrun.FlockworkError, match="data: none does not exist"):
        new_executor(data=["none"])


def test_map_with_buffersize_takes_endless_arguments(new_executor) -> None:
    numbers = itertools.count()
    assert list(itertools.islice(new_executor().map(abs, numbers, buffersize=2), 5)) == [0, 1, 2, 3, 4]
    assert next(numbers) == 7


def test_path_from_windows_arrives_as_a_path(new_executor) -> None:
    class FromWindows:
        def __reduce__(self):
            return WindowsPath, ("data\\a", "b.txt")

    assert new_executor().submit(lambda path: path, FromWindows()).result() == Path("data/a/b.txt")


def test_calls_of_a_new_function_can_be_cancelled(new_executor, tmp_path: Path) -> None:
    def wait() -> None:
        while not (tmp_path / "go").exists():
            time.sleep(0.02)

    executor = new_executor()
    list(executor.map(abs, range(20)))
    with no_job_starts():
        futures = [executor.submit(wait) for _ in range(9)]
    await_that(futures[0].running)
    executor.shutdown(wait=False, cancel_futures=True)
    (tmp_path / "go").touch()
    assert sum(future.cancelled() for future in futures) == 8
