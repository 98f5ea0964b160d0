"""The Slurm executor of Snakemake runs a workflow with threads, a GPU and an array, while a node is killed."""

import os
import pathlib
import signal
import subprocess
import sys
import time

if __name__ == "__main__":
    # Snakemake waits 40 s before it first asks for the state of its jobs, unless another time is given.
    # Each task of an array runs up to three Snakemake processes, and also waits for the file of the first task.
    options = ["--jobs=5", "--cores=8", "--executor=slurm", "--slurm-array-jobs=write", "--latency-wait=120",
               "--seconds-between-status-checks=2",
               "--slurm-init-seconds-before-status-checks=2", "--default-resources", "runtime=5", "mem_mb=1000"]
    snakefile = pathlib.Path(__file__).with_name("Snakefile")
    workflow = subprocess.Popen(["snakemake", f"--snakefile={snakefile}", "--directory=.", *options])
    while not subprocess.check_output(["squeue", "-h", "-t", "R"]) and workflow.poll() is None:
        time.sleep(0.2)
    os.kill(int(sys.argv[1]), signal.SIGKILL)
    assert workflow.wait() == 0
    assert pathlib.Path("joined.txt").read_text() == "a\nb\nc\n2 threads on 2 CPUs\nGPU 7\n"
    assert subprocess.check_output(["sacct", "-nP", "-o", "JobID"]).count(b"_") == 3, "the letters are tasks"
