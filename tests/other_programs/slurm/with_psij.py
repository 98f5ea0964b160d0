"""PSI/J runs a job that succeeds and one that fails, attaches to a third one, and cancels it."""

import pathlib

from psij import Job, JobExecutor, JobSpec, JobState, ResourceSpecV1
from psij.executors.batch.slurm import SlurmExecutorConfig
from waiting import until_state


def submit(command: str, **settings: object) -> Job:
    job = Job(JobSpec(executable="/bin/sh", arguments=["-c", command], **settings))
    executor.submit(job)
    return job


if __name__ == "__main__":
    here = pathlib.Path.cwd()
    config = SlurmExecutorConfig(work_directory=here, queue_polling_interval=1, initial_queue_polling_delay=1)
    executor = JobExecutor.get_instance("slurm", config=config)
    two = ResourceSpecV1(process_count=2)
    good = submit("echo hello", name="with a space", stdout_path=here / "out", launcher="srun", resources=two)
    bad = submit("exit 3")
    endless = submit("sleep 600")

    assert good.wait().state == JobState.COMPLETED, good.status
    assert (here / "out").read_text() == "hello\nhello\n"
    assert (bad.wait().state, bad.status.exit_code) == (JobState.FAILED, 3), bad.status

    assert endless.wait(target_states=[JobState.ACTIVE]).state == JobState.ACTIVE, endless.status
    assert endless.native_id in executor.list()
    attached = Job()
    executor.attach(attached, endless.native_id)
    endless.cancel()
    for job in (endless, attached):
        assert job.wait().state == JobState.CANCELED, job.status
    until_state(endless.native_id, "CANCELLED")
