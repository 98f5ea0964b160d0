"""submitit runs a function once, one that exceeds its time limit, and one for many values while a node is killed."""

import os
import signal
import sys
import time

import submitit


def square(number: int) -> int:
    time.sleep(1)
    return number * number


def rank_for_torch() -> int:
    return submitit.helpers.TorchDistributedEnvironment().export(set_cuda_visible_devices=False).rank


class Resumable(submitit.helpers.Checkpointable):
    """Needs longer than its time limit. submitit saves it when the limit is near, and lets its job begin again."""

    def __init__(self) -> None:
        self.saved = 0

    def __call__(self) -> int:
        if self.saved:
            return self.saved + 1
        self.saved = 41
        time.sleep(60)
        return 0


if __name__ == "__main__":
    # Each task has a folder of its own, which may not exist yet when the task starts.
    executor = submitit.SlurmExecutor(folder="logs/%j")
    executor.update_parameters(time=5, cpus_per_task=1, mem="100MB", array_parallelism=6)
    # submitit asks for the state only every 10 minutes by default.
    submitit.SlurmJob.watcher.delay_s = 1
    assert executor.submit(square, 7).result() == 49

    on_two_nodes = submitit.AutoExecutor(folder="logs/%j")
    on_two_nodes.update_parameters(nodes=2, tasks_per_node=1, slurm_setup=["unset MASTER_ADDR MASTER_PORT"])
    assert on_two_nodes.submit(rank_for_torch).results() == [0, 1]

    executor.update_parameters(time=1, signal_delay_s=55)
    assert executor.submit(Resumable()).result() == 42
    executor.update_parameters(time=5, signal_delay_s=90)

    jobs = executor.map_array(square, range(24))
    while sum(job.done() for job in jobs) < 2:
        time.sleep(0.2)
    os.kill(int(sys.argv[1]), signal.SIGKILL)
    assert [job.result() for job in jobs] == [number * number for number in range(24)]
    # A job runs for a moment after it has written its result. If its node is killed then, the job runs again.
    states = {"RUNNING"}
    while states & {"PENDING", "RUNNING", "COMPLETING"}:
        time.sleep(0.2)
        states = {job.watcher.get_state(job.job_id, mode="force") for job in jobs}
    assert states == {"COMPLETED"}, states
