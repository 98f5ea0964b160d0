"""simple_slurm submits jobs that depend on each other, lists them, signals one and cancels the rest."""

import pathlib

from simple_slurm import Slurm
from waiting import output, until, until_state

if __name__ == "__main__":
    first = Slurm(job_name="first", time="00:10:00", mem="100M").sbatch("srun sh -c 'touch started; exec sleep 600'")
    second = Slurm(job_name="second", dependency={"afterany": first}).sbatch("sleep 600")
    until(pathlib.Path("started").exists)
    until_state(first, "RUNNING")

    slurm = Slurm()
    slurm.squeue.update_squeue()
    states = {job: (row["NAME"], row["ST"]) for job, row in slurm.squeue.jobs.items()}
    assert states == {first: ("first", "R"), second: ("second", "PD")}, states
    assert slurm.squeue.jobs[second]["NODELIST(REASON)"] == "(Dependency)"

    # The signal ends the step, and the script ends with its exit code.
    slurm.scancel.signal_job(first)
    until_state(first, "FAILED")
    until_state(second, "RUNNING")
    slurm.scancel.cancel_all()
    until_state(second, "CANCELLED")
    listed = output("sacct", "-n", "-S", "now-1hour", "-o", "jobid,state,exitcode").split()
    assert listed[:5] == [str(first), "FAILED", "143:0", str(second), "CANCELLED"], listed
