"""Parsl starts its workers as a job, computes with them, sees that the job runs, and cancels it at its end."""

import parsl
from parsl.config import Config
from parsl.executors import HighThroughputExecutor
from parsl.jobs.states import JobState
from parsl.launchers import SrunLauncher
from parsl.providers import SlurmProvider
from waiting import until_state


@parsl.python_app
def square(number: int) -> int:
    return number * number


if __name__ == "__main__":
    provider = SlurmProvider(init_blocks=1, max_blocks=1, launcher=SrunLauncher(), cmd_timeout=120)
    executor = HighThroughputExecutor(address="127.0.0.1", max_workers_per_node=1, provider=provider)
    with parsl.load(Config(executors=[executor], strategy="none", strategy_period=0.5)):
        futures = [square(number) for number in range(10)]
        assert [future.result() for future in futures] == [number * number for number in range(10)]
        [job] = provider.resources
        until_state(job, "RUNNING")
        assert [status.state for status in provider.status([job])] == [JobState.RUNNING]
    until_state(job, "CANCELLED")
