import asyncio
import os
import select
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import flockrun
from flockrun import AsyncClient, Client, ClusterUnreachable, FlockworkError, JobFailed
from flockrun.program import find_program


def test_run_returns_the_output(client: Client) -> None:
    done = client.run(["sh", "-c", "echo out; echo err >&2; cat"], stdin=b"\xff in")
    assert (done.exit_code, done.stdout, done.stderr) == (0, "out\n\ufffd in", "err\n")


def test_failed_job_raises_its_reason(client: Client) -> None:
    with pytest.raises(JobFailed, match="(?s)exit code 3.*no such luck") as raised:
        client.run(["sh", "-c", "echo no such luck >&2; exit 3"])
    assert raised.value.stderr == "no such luck\n"
    assert client.run(["false"], check=False).exit_code == 1


def test_job_starts_like_a_command_of_the_shell(client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert client.run(["pwd"]).stdout == f"{tmp_path}\n"
    assert client.run(["pwd"], cwd="..").stdout == f"{tmp_path.parent}\n"


def test_job_can_be_followed_and_read(client: Client) -> None:
    script = "for i in 1 2 3; do echo line $i; sleep 0.1; done; printf end; head -c 100000 /dev/zero > $FLOCKWORK_RESULT_FILE"
    job = client.submit(["sh", "-c", script], name="follow me")
    assert list(job.logs(follow=True)) == ["line 1\n", "line 2\n", "line 3\n", "end"]
    job.wait()
    assert (job.name, job.state, job.exit_code, len(job.attempts)) == ("follow me", "succeeded", 0, 1)
    assert job.result() == bytes(100_000)
    assert [found.id for found in client.jobs(name="follow*", state="succeeded")] == [job.id]
    assert "follow me" in job._repr_html_()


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


def test_errors_say_what_is_wrong(client: Client) -> None:
    with pytest.raises(FlockworkError, match="timeout: -1"):
        client.submit(["true"], timeout=-1)
    with pytest.raises(FlockworkError, match="no job"):
        client.job("ffffffffff")
    with pytest.raises(TypeError, match=r"\['echo', 'hi'\]"):
        client.submit("echo hi")
    with pytest.raises(ClusterUnreachable, match="flockwork up"):
        Client("127.0.0.1:1").nodes()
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


def test_token_is_sent_over_https(client: Client) -> None:
    address = client.nodes()[0]["addresses"]["http"]
    create = [find_program(), "--addr", address, "token", "create", "ana", "--role", "read", "-o", "id"]
    token = subprocess.run(create, capture_output=True, text=True, check=True).stdout.strip()
    with Client(address, token=token) as reader:
        assert len(reader.nodes()) == 3
        with pytest.raises(FlockworkError, match="ana has read"):
            reader.submit(["true"])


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
