"""Tests live files, checkpoints, resumed retries and a longer ttl."""

import time
from pathlib import Path

import pytest

from flockrun import Client, Executor, FlockworkError

SCRIPT = """
if [ -e "$FLOCKWORK_CHECKPOINT_FILE" ]; then cp "$FLOCKWORK_CHECKPOINT_FILE" out-2; exit; fi
echo one > out-1; echo state | flockwork pod checkpoint -; echo ready; sleep 600
"""


@pytest.mark.quick
def test_work_of_a_cancelled_job_can_be_read_resumed_and_kept(client, tmp_path):
    job = client.submit(["sh", "-c", SCRIPT], cwd=tmp_path, files_out=["out-*"])
    assert next(iter(job.logs(follow=True))).strip() == "ready"
    assert job.read_file("out-1", running=True) == b"one\n"
    assert job.read_file("checkpoint", checkpoint=True) == b"state\n"
    job.cancel()
    job.wait(60)
    (tmp_path / "out-1").unlink()
    resumed = job.retry(resume=True, timeout=60).wait(60)
    assert (resumed.files(), resumed.files(attempt=1)) == (["out-1", "out-2"], ["out-2"])
    before = resumed.kept_until
    resumed.update(ttl="90days")
    assert resumed.kept_until > before


def test_resume_without_a_checkpoint_is_refused(client):
    with pytest.raises(FlockworkError, match="no checkpoint"):
        client.submit(["false"]).wait(60).retry(resume=True)


def is_uncollected(client: Client, id: str) -> bool:
    return bool(client.job(id)._answer.get("uncollected"))


def test_reading_a_result_or_a_checkpoint_collects_it(client: Client, tmp_path: Path) -> None:
    returns = client.submit(["sh", "-c", "echo 1 | flockwork pod result -"]).wait(60)
    saves = client.submit(["sh", "-c", "echo 1 | flockwork pod checkpoint -; false"]).wait(60)
    assert is_uncollected(client, returns.id) and is_uncollected(client, saves.id)
    assert returns.result() == b"1\n"
    saves.fetch(to=tmp_path, checkpoint=True)
    assert not is_uncollected(client, saves.id)
    # The node sets this mark after its response.
    deadline = time.monotonic() + 60
    while is_uncollected(client, returns.id):
        assert time.monotonic() < deadline


def test_future_leaves_no_uncollected_result(client: Client) -> None:
    with Executor(client, name="collected") as executor:
        assert executor.submit(abs, -1).result() == 1
    [job] = client.jobs(name="collected")
    assert not is_uncollected(client, job.id)
