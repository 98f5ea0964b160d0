"""Tests live files, checkpoints, resumed retries and a longer ttl."""

import pytest

from flockrun import FlockworkError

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
