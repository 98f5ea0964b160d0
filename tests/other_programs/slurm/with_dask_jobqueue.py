"""dask-jobqueue starts workers as jobs. One of them runs on a node that is killed, and starts again elsewhere."""

import os
import signal
import subprocess
import sys
import time

from dask_jobqueue import SLURMCluster
from distributed import Client


def square(number: int) -> int:
    time.sleep(0.5)
    return number * number


if __name__ == "__main__":
    with SLURMCluster(cores=1, memory="300MB", walltime="00:10:00", interface="lo") as cluster, Client(cluster) as client:
        cluster.scale(jobs=3)
        client.wait_for_workers(3, timeout=120)
        numbers = client.map(square, range(40))
        os.kill(int(sys.argv[1]), signal.SIGKILL)
        assert sum(client.gather(numbers)) == sum(number * number for number in range(40))
        client.wait_for_workers(3, timeout=120)
    # The end of the cluster cancels its jobs.
    deadline = time.monotonic() + 60
    while jobs := subprocess.check_output(["squeue", "-h", "-o", "%i %T"], text=True):
        assert time.monotonic() < deadline, jobs
        time.sleep(0.5)
