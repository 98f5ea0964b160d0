"""The commands that go through the relay. To add one, add an entry to `CASES`.

Commands are lines for `sh`, in a directory that has the files `1` and `2`, and `FILES`. `$WORK N` is the task number N.
It prints `output(N)`, writes `content(N)` to `N.out`, and returns `{"square": N * N}`.
"""

from dataclasses import dataclass, field


@dataclass(frozen=True)
class Case:
    command: str
    tasks: int
    # Submits a job without the relay. Its output is `$ID` in `command`.
    before: str = ""
    # Whether `command` starts only when that job has ended.
    reads_ended_job: bool = False
    # Texts that the standard output must have exactly once.
    prints: list[str] = field(default_factory=list)
    files: dict[str, str] = field(default_factory=dict)
    # Whether the command outlasts each outage.
    never_gives_up: bool = False
    # False for a program that gets an exception in a long outage, and decides itself what to do.
    has_long_outage: bool = True


WORK = """#!/bin/sh
here=$(dirname "$0")
echo "begin $1"
echo "$1" >>"$here/runs"
flock --shared "$here/../gate" true
seq "$1" 20000 >"$1.out"
echo "{\\"square\\": $(($1 * $1))}" >"$FLOCKWORK_RESULT_FILE"
echo "end $1"
"""


def output(task: int) -> str:
    return f"begin {task}\nend {task}\n"


def content(task: int) -> str:
    return "".join(f"{number}\n" for number in range(task, 20001))


FILES = {
    "flow.toml": """
[steps.one]
run = "$WORK 1"
files_out = ["1.out"]
[steps.two]
run = "$WORK 2"
files_out = ["2.out"]
""",
    "futures.py": """
import os, subprocess, flockrun
def work():
    subprocess.run(["$WORK", "1"], env={**os.environ, "FLOCKWORK_RESULT_FILE": "/dev/null"}, check=True)
    return open("1.out").read() * 20  # too large for the record of the job
with flockrun.Executor(env={"PYTHONPATH": os.environ["PYTHONPATH"]}) as executor:
    result = executor.submit(work).result()
open("returned", "w").write(result)
""",
    "job.py": """
import flockrun
job = flockrun.Client().submit(["$WORK", "1"], files_out=["1.out"], files_in={}).wait()
for name in job.files():
    open("returned", "wb").write(job.read_file(name))
print("".join(job.logs()))
""",
}

JOB = "flockwork submit --in 1 --out 1.out -- $WORK 1"
ARRAY = "flockwork submit --array 1-2 --in 1 --out {}.out -- $WORK {}"
FLOW = "flockwork submit -f flow.toml | sed -n 1p"
FAILED = "flockwork submit --wait -- sh -c 'mkdir $WORK.failed && exit 1; $WORK 1' || true"
FETCHED = {"to/1.out": content(1), "to/2.out": content(2)}
RETURNED = {"1.out": content(1), "2.out": content(2)}
STEPS = {"to/one/1.out": content(1), "to/two/2.out": content(2)}
OUTPUTS = [output(1), output(2)]

CASES = {
    "run": Case("flockwork run -- $WORK 1", 1, prints=[output(1)]),
    "run-sync": Case("flockwork run --sync -- $WORK 1", 1, files={"1.out": content(1)}),
    "submit-sync": Case("flockwork submit --sync --wait --array 1-2 -- $WORK {}", 2, files=RETURNED),
    "parallel-sync": Case("flockwork parallel --sync $WORK ::: 1 2", 2, files=RETURNED),
    "submit-wait": Case("flockwork submit --wait --array 1-2 --in 1 --out {}.out -- $WORK {}", 2),
    "submit-wait-flow": Case("flockwork submit --wait -f flow.toml", 2),
    "fetch": Case("flockwork fetch $ID --to to", 1, JOB, True, files={"to/1.out": content(1)}),
    "fetch-array": Case("flockwork fetch $ID --to to", 2, ARRAY, True, files=FETCHED),
    "fetch-flow": Case("flockwork fetch $ID --flow --to to", 2, FLOW, True, files=STEPS),
    "fetch-follow": Case("flockwork fetch --follow $ID --to to", 2, ARRAY, files=FETCHED),
    "results": Case("flockwork results $ID -o jsonl", 2, ARRAY, True, prints=['"square": 1', '"square": 4']),
    "logs": Case("flockwork logs $ID", 1, JOB, True, prints=[output(1)]),
    "logs-array": Case("flockwork logs $ID", 2, ARRAY, True, prints=OUTPUTS),
    "retry": Case("flockwork retry $ID --wait", 1, FAILED),
    "parallel-trc": Case(
        "flockwork parallel --trc {}.out $WORK ::: 1 2",
        2,
        prints=OUTPUTS,
        files={"1.out": content(1), "2.out": content(2)},
    ),
    "python-futures": Case("$PYTHON futures.py", 1, files={"returned": content(1) * 20}, never_gives_up=True),
    "python-job": Case("$PYTHON job.py", 1, prints=[output(1)], files={"returned": content(1)}, has_long_outage=False),
}
