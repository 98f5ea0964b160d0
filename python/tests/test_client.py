import asyncio
import os
import select
import socket
import subprocess
import sys
import time
from datetime import datetime, timedelta, timezone
from pathlib import Path

import pytest

import flockrun
from flockrun import AsyncClient, Client, ClusterUnreachable, FlockworkError, JobFailed, system
from flockrun.program import find_program
from flockrun.settings import parse_address
from flockrun.transport import Endpoint


@pytest.mark.quick
def test_run_returns_the_output(client: Client) -> None:
    done = client.run(["sh", "-c", "echo out; echo err >&2; cat"], stdin=b"\xff in")
    assert (done.exit_code, done.stdout, done.stderr) == (0, "out\n\ufffd in", "err\n")


def test_lines_end_only_at_a_line_feed(client: Client) -> None:
    text = "a\u2028b\u2029c\x85d\x0be\x0cf\rg\n" + "€" * 100_000
    done = client.run(["cat"], stdin=text)
    assert done.stdout == text
    assert list(client.job(done.id).logs()) == [text[:14], text[14:]]


@pytest.mark.quick
def test_files_travel_in_both_directions(client: Client, tmp_path: Path) -> None:
    large = os.urandom(9 << 20)
    (tmp_path / "file").write_bytes(large[: 4 << 20])
    inputs = {"large": client.store(large), "piece": client.store(tmp_path / "file"), "empty": client.store(b"")}
    script = "mkdir out; cat large piece empty > 'out/a b%?'"
    job = client.submit(["sh", "-c", script], files_in=inputs, files_out=["out"]).wait()
    assert job.files() == ["out/a b%?"]
    assert job.read_file("./out/a b%?") == large + large[: 4 << 20]
    with pytest.raises(FlockworkError, match="left no file `none`"):
        job.read_file("none")
    with pytest.raises(FlockworkError, match="none: it does not exist"):
        client.store(tmp_path / "none")
    with pytest.raises(TypeError, match="pathlib.Path"):
        client.store("file")


class CountingClient(AsyncClient):
    """Notes the sizes of its uploads. `before` gets the path of each request."""

    def __init__(self, client: Client, before=lambda path: path) -> None:
        super().__init__(client.nodes()[0]["addresses"]["http"])
        self.uploads, self.before = [], before

    async def _request(self, method, path, **options):
        self.uploads += [len(options["content"])] if path == "/v1/files" else []
        return await super()._request(method, self.before(path), **options)


def test_only_missing_pieces_are_sent(tmp_path: Path, monkeypatch) -> None:
    content = os.urandom(4 << 20) * 2 + os.urandom(100)

    async def store(counting: CountingClient) -> None:
        first, second = await asyncio.gather(counting.store(content), counting.store(bytearray(content)))
        assert first == second and first["size"] == len(content)
        assert sorted(counting.uploads) == [100, 4 << 20]
        await counting.store(content + b"more")
        assert counting.uploads[2:] == [104]

    # Of several nodes, a slow one could report a piece as missing.
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with flockrun.up(nodes=1) as single:
        asyncio.run(store(CountingClient(single)))


@pytest.mark.quick
def test_file_that_changes_during_its_upload_arrives_whole(client: Client, tmp_path: Path) -> None:
    file, later = tmp_path / "file", os.urandom(5 << 20)
    file.write_bytes(os.urandom(6 << 20))

    def change(path: str) -> str:
        if path == "/v1/pieces/missing":
            file.write_bytes(later)
        return path

    assert asyncio.run(CountingClient(client, change).store(file)) == client.store(later)


def test_file_that_keeps_changing_gets_a_warning(client: Client, tmp_path: Path) -> None:
    file = tmp_path / "database"
    file.write_bytes(os.urandom(100))

    def change(path: str) -> str:
        file.write_bytes(os.urandom(file.stat().st_size + 1))
        return path

    with pytest.warns(UserWarning, match="database changed during the upload"):
        asyncio.run(CountingClient(client, change).store(file))


@pytest.mark.quick
def test_requests_name_the_version_of_the_program() -> None:
    version = subprocess.check_output([find_program(), "--version"], text=True).split()[1]
    endpoint = Endpoint(parse_address("127.0.0.1:7070", None, is_for_all=True), None, lambda _: True)
    assert ("User-Agent", f"flockrun/{version}") in endpoint._headers


@pytest.mark.quick
def test_too_large_request_is_refused_before_it_is_sent(closed_port: str) -> None:
    with pytest.raises(FlockworkError, match="larger than 16 MiB"):
        Client(closed_port).submit(["true"], stdin="x" * (16 << 20))


def test_other_systems_send_none_of_their_paths(client: Client, tmp_path: Path, monkeypatch) -> None:
    address = client.nodes()[0]["addresses"]["http"]
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", "C:\\Windows;C:\\Python")
    monkeypatch.setattr(system, "IS_LINUX", False)
    with Client(address) as other:
        shown = other.run(["sh", "-c", "pwd; echo $PATH"]).stdout
        assert str(tmp_path) not in shown and "Windows" not in shown
        assert other.run(["pwd"], cwd="/usr").stdout == "/usr\n"
    with pytest.raises(FlockworkError, match="runs only on Linux"), flockrun.up():
        pass
    with pytest.raises(ClusterUnreachable, match="flockrun login"):
        Client().nodes()


@pytest.mark.quick
def test_failed_job_raises_its_reason(client: Client) -> None:
    with pytest.raises(JobFailed, match="(?s)exit code 3.*no such luck") as raised:
        client.run(["sh", "-c", "echo no such luck >&2; exit 3"])
    assert raised.value.stderr == "no such luck\n"
    assert client.run(["false"], check=False).exit_code == 1


@pytest.mark.quick
def test_job_starts_like_a_command_of_the_shell(client: Client, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert client.run(["pwd"]).stdout == f"{tmp_path}\n"
    assert client.run(["pwd"], cwd="..").stdout == f"{tmp_path.parent}\n"


@pytest.mark.quick
def test_job_can_be_followed_and_read(client: Client) -> None:
    script = "for i in 1 2 3; do echo line $i; sleep 0.1; done; printf end; "
    script += "head -c 100000 /dev/zero > $FLOCKWORK_RESULT_FILE"
    job = client.submit(["sh", "-c", script], name="follow me")
    assert list(job.logs(follow=True)) == ["line 1\n", "line 2\n", "line 3\n", "end"]
    job.wait()
    assert (job.name, job.state, job.exit_code, len(job.attempts)) == ("follow me", "succeeded", 0, 1)
    assert job.result() == bytes(100_000)
    assert [found.id for found in client.jobs(name="follow*", state="succeeded")] == [job.id]
    assert "follow me" in job._repr_html_()


def test_jobs_are_selected_by_their_end_and_user(client: Client) -> None:
    early = client.submit(["sleep", "600"], name="selected")
    late = client.submit(["true"], name="selected").wait()
    assert [job.id for job in client.jobs(name="selected", since=0)] == [early.id]
    early.cancel()
    for since in ["1h", 3600, timedelta(hours=1)]:
        assert {job.id for job in client.jobs(name="selected", since=since, user="(no token)")} == {early.id, late.id}
    assert late.user is None and not list(client.jobs(user="nobody"))
    with pytest.raises(FlockworkError, match="yesterday"):
        list(client.jobs(since="yesterday"))


def test_failed_call_stays_as_long_as_other_jobs(client: Client) -> None:
    for name, text, options, days in [("good", "1", {}, 1), ("bad", "x", {}, 7), ("own", "x", {"ttl": "2days"}, 2)]:
        with flockrun.Executor(client, name=f"kept-{name}", **options) as executor:
            executor.submit(int, text).exception()
        [job] = client.jobs(name=f"kept-{name}")
        until = datetime.fromisoformat(str(client.job(job.id).kept_until).replace("Z", "+00:00"))
        assert round((until - datetime.now(timezone.utc)) / timedelta(days=1)) == days


@pytest.mark.quick
def test_job_can_be_cancelled_and_retried(client: Client) -> None:
    job = client.submit(["sleep", "600"])
    with pytest.raises(TimeoutError):
        job.wait(timeout=0.1)
    job.cancel("not needed")
    assert job.wait(timeout=60).state == "cancelled"
    assert "not needed" in client.job(job.id[:12]).reason
    again = job.retry()
    assert again.id != job.id
    again.cancel()


@pytest.mark.quick
def test_errors_say_what_is_wrong(client: Client, closed_port: str) -> None:
    with pytest.raises(FlockworkError, match="timeout: -1"):
        client.submit(["true"], timeout=-1)
    with pytest.raises(FlockworkError, match="no job"):
        client.job("ffffffffff")
    with pytest.raises(TypeError, match=r"\['echo', 'hi'\]"):
        client.submit("echo hi")
    with pytest.raises(ClusterUnreachable, match="flockwork up"):
        Client(closed_port).nodes()
    with pytest.raises(FlockworkError, match="not the address of a node"):
        Client("a b").nodes()


def test_jobs_are_listed_over_several_pages(client: Client) -> None:
    async def submit_many() -> None:
        async with AsyncClient() as many:
            await asyncio.gather(*(many.submit(["true"], name="page") for _ in range(120)))

    asyncio.run(submit_many())
    assert len(list(client.jobs(name="page"))) == 120


def test_async_client_has_the_same_methods(client: Client) -> None:
    async def use() -> None:
        async with AsyncClient() as local:
            job = await local.submit(["echo", "hi"])
            assert [line async for line in job.logs(follow=True)] == ["hi\n"]
            assert (await local.job(job.id)).id == job.id
            assert (await local.run(["echo", "hi"])).stdout == "hi\n"
            assert len(await local.nodes()) == 3

    asyncio.run(use())
    public = {name for name in vars(Client) if not name.startswith("_")}
    assert public == {name for name in vars(AsyncClient) if not name.startswith("_")}


@pytest.mark.quick
def test_token_is_sent_over_https(client: Client) -> None:
    address = client.nodes()[0]["addresses"]["http"]
    create = [find_program(), "--addr", address, "token", "create", "ana", "--role", "read", "-o", "id"]
    token = subprocess.run(create, capture_output=True, text=True, check=True).stdout.strip()
    with Client(address, token=token) as reader:
        assert len(reader.nodes()) == 3
        with pytest.raises(FlockworkError, match="ana has read"):
            reader.submit(["true"])


def test_client_with_a_token_outlives_the_node_that_it_names(cluster) -> None:
    first, *others = [node["http_addr"] for node in cluster.nodes]
    create = [find_program(), "--addr", first, "token", "create", "ana", "--role", "read", "-o", "id"]
    token = subprocess.run(create, capture_output=True, text=True, check=True).stdout.strip()
    deadline = time.monotonic() + 60
    for address in others:
        while subprocess.run([find_program(), "--addr", address, "nodes"], env={"FLOCKWORK_TOKEN": token}).returncode:
            assert time.monotonic() < deadline, f"the token has not reached {address}"
    with Client(first, token=token) as reader:
        reader.nodes()
        cluster.kill("node-1")
        assert len(reader.nodes()) == 3


@pytest.mark.quick
def test_client_goes_on_at_another_node(cluster) -> None:
    job = cluster.client.submit(["sh", "-c", "echo first; sleep 3; echo last"])
    lines = job.logs(follow=True)
    assert next(lines) == "first\n"
    cluster.kill("node-1")
    assert "last\n" in list(lines)
    assert job.wait().state == "succeeded"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can listen as another OS user")
def test_client_sends_nothing_to_another_user_on_the_port_of_a_dead_node(cluster) -> None:
    cluster.client.nodes()
    node = os.pidfd_open(cluster.nodes[0]["pid"])
    cluster.kill("node-1")
    select.select([node], [], [], 10)  # the port is free when the process has ended
    host, port = cluster.nodes[0]["http_addr"].split(":")
    with socket.socket() as thief:
        os.fchown(thief.fileno(), 65534, 65534)
        thief.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        thief.bind((host, int(port)))
        thief.listen()
        thief.settimeout(10)
        assert len(cluster.client.nodes()) == 3
        assert thief.accept()[0].recv(100) == b""


def test_client_works_after_a_fork(client: Client) -> None:
    program = "import os, flockrun as f; c = f.Client(); c.nodes(); os.fork(); print(len(c.nodes()), flush=True)"
    forked = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert forked.stdout == "3\n3\n", forked.stderr


def test_module_runs_the_program() -> None:
    shown = subprocess.run([sys.executable, "-m", "flockrun", "--version"], capture_output=True, text=True)
    assert shown.stdout.startswith("flockwork ")


def test_second_local_cluster_is_refused(client: Client) -> None:
    with pytest.raises(FlockworkError, match="already runs"), flockrun.up():
        pass
    assert os.environ["XDG_STATE_HOME"]


def test_hooks_are_for_jobs_and_not_for_calls(client: Client, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "told")
    with open(os.open(tmp_path / "told", os.O_RDWR)) as told:
        client.submit(["false"], on_failure=f"echo $FLOCKWORK_HOOK_STATE >{tmp_path}/told")
        assert select.select([told], [], [], 60)[0] and told.readline() == "failed\n"
    with pytest.raises(TypeError, match="on_end"):
        flockrun.Executor(client, on_end="true")
