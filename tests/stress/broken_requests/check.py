"""Breaks request number N of each command, for every N, while the client's second address is a node that lags.

- Exit code 0 must mean that all bytes are right. After another end, the advised command must bring them.
- Each task must run exactly once.
- The lagging node is cut off, either before the jobs exist or while they run. Many trials share one cut.
"""

import argparse
import contextlib
import fcntl
import json
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cases import CASES
from local_cluster import LocalCluster, local_cluster, wait_until
from relay import Fault
from trial import Trial

LAGS = ["misses-end", "misses-job"]
QUICK_CASES = ["run", "run-sync", "fetch-array", "results", "logs", "parallel-trc"]
TRIALS_IN_ROUND = 48
# For how long after a fault the node still lags, if a client waits for it. The command gives up after 60 seconds.
LAG_SECONDS = 3
LONG_LAG_SECONDS = 75

# The name of a case, its fault, and the number of the request that breaks.
Plan = tuple[str, Fault | None, int]


def start_nodes(cluster: LocalCluster) -> None:
    for name in ["a", "b", "lagging"]:
        options = ["--enable-fault-injection", "--insecure", *(["--only-when", "false"] if name == "lagging" else [])]
        cluster.start_node(name, *options, slots=4 * TRIALS_IN_ROUND, profile="lan")
    cluster.wait_for_agreement()


def await_members(cluster: LocalCluster, state: str, counts: list[int]) -> None:
    """Waits until each node sees its number of members in this state."""

    def count_at(node: dict[str, str]) -> int:
        return sum(member["state"] == state for member in json.loads(cluster.get("/v1/nodes", node))["nodes"])

    for node, count in zip(cluster.nodes, counts, strict=True):
        wait_until(f"{count} members are {state}", lambda node=node, count=count: count_at(node) == count)


def cut(cluster: LocalCluster) -> None:
    cluster.output("cut", "lagging")
    await_members(cluster, "down", [1, 1, 2])


def is_idle(cluster: LocalCluster) -> bool:
    lists = (cluster.get(f"/v1/jobs?state={state}&fields=row&limit=1") for state in ["pending", "running"])
    # A list lacks the jobs of a node that has not answered in time.
    return not any(page["jobs"] or page.get("missing") for page in map(json.loads, lists))


def has_met_lag(trial: Trial) -> bool:
    seconds = LONG_LAG_SECONDS if trial.relay.fault is Fault.LONG_OUTAGE else LAG_SECONDS
    since = trial.relay.broken_at or trial.relay.changed_node_at
    return trial.has_ended() or since is not None and time.monotonic() > since + seconds


@contextlib.contextmanager
def run_round(program: Path, package: Path, lag: str | None, plans: list[Plan]) -> Iterator[list[Trial]]:
    """Runs trials at once in a new cluster, and returns them when the cluster is whole again."""
    with local_cluster(program) as cluster, contextlib.ExitStack() as stack:
        start_nodes(cluster)
        trials = [stack.enter_context(contextlib.closing(Trial(cluster, package, *plan))) for plan in plans]
        if lag == "misses-job":
            cut(cluster)
        with (cluster.home / "gate").open("w") as gate:
            fcntl.flock(gate, fcntl.LOCK_EX)  # no task ends
            with ThreadPoolExecutor(4) as pool:
                list(pool.map(Trial.prepare, trials))
            for trial in trials:
                if not trial.case.reads_ended_job:
                    trial.start()
            wait_until("the tasks run", lambda: all(map(Trial.is_under_way, trials)))
            if lag == "misses-end":
                cut(cluster)
            for trial in trials:
                trial.relay.expects_polls = False
        # With the other lag, a job waits for the heal if its input has gone to the lagging node.
        if lag != "misses-job":
            wait_until("the jobs end", lambda: is_idle(cluster))
        for trial in trials:
            if trial.case.reads_ended_job:
                wait_until(f"the job of {trial.name} ends", trial.has_ended_job)
                trial.start()
        for trial in trials:
            what = f"{trial.name} ends or meets the lagging node after {trial.relay.requests}"
            wait_until(what, lambda trial=trial: has_met_lag(trial))
        cluster.output("heal")
        for trial in trials:
            trial.relay.end_outage()
        await_members(cluster, "alive", [3, 3, 3])
        yield trials
        for node in cluster.processes:
            node.kill()  # an orderly stop takes longer than the trials


def plans_for(requests: dict[str, int], fault: Fault) -> Iterator[Plan]:
    for name, count in requests.items():
        # A command that has only heard the lagging node cannot know of the job that another command has submitted.
        skips_first = CASES[name].before and fault in (Fault.OUTAGE, Fault.LONG_OUTAGE)
        if fault is not Fault.LONG_OUTAGE or CASES[name].has_long_outage:
            yield from ((name, fault, number) for number in range(2 if skips_first else 1, count + 1))


def count_wrong(trials: list[Trial]) -> int:
    reports = list(filter(None, map(Trial.judge, trials)))
    for report in reports:
        print(f"WRONG {report}")
    return len(reports)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=lambda path: Path(path).resolve(), help="the binary for nodes and commands")
    parser.add_argument("--package", type=Path, default=Path(__file__).parents[3] / "python", help="has `flockrun`")
    parser.add_argument("--case", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--fault", nargs="+", type=Fault, default=list(Fault))
    parser.add_argument("--lag", nargs="+", choices=LAGS, default=LAGS)
    parser.add_argument("--quick", action="store_true", help="a few cases, with one fault and one lag")
    parser.add_argument("--requests", action="store_true", help="only list the requests of each case without faults")
    args = parser.parse_args()
    if args.quick:
        args.case, args.fault, args.lag = QUICK_CASES, [Fault.OUTAGE], LAGS[:1]
    package = args.package.resolve()

    with run_round(args.program, package, None, [(name, None, 0) for name in args.case]) as trials:
        wrong = count_wrong(trials)
    requests = {trial.name: len(trial.relay.requests) for trial in trials}
    for trial in trials:
        listed = trial.relay.requests if args.requests else []
        print(f"{trial.name}: {requests[trial.name]} requests without faults", *listed, sep="\n    ")
    if args.requests or wrong:
        return min(wrong, 1)

    plans = [plan for fault in args.fault for plan in plans_for(requests, fault)]
    broken = lagged = advised = 0
    for lag in args.lag:
        for first in range(0, len(plans), TRIALS_IN_ROUND):
            print(f"{lag}: {first} of {len(plans)} trials done")
            with run_round(args.program, package, lag, plans[first : first + TRIALS_IN_ROUND]) as trials:
                wrong += count_wrong(trials)
            broken += sum(trial.relay.broken_at is not None for trial in trials)
            lagged += sum(bool(trial.relay.lagging_answers) for trial in trials)
            advised += sum(trial.process.returncode != 0 for trial in trials)
    total = len(plans) * len(args.lag)
    print(f"{total} trials: {broken} broke a request, {lagged} met the lagging node, {advised} gave up, {wrong} WRONG")
    has_tested = broken > total / 2 and (lagged > 0 or Fault.OUTAGE not in args.fault)
    return 0 if has_tested and not wrong else 1


if __name__ == "__main__":
    sys.exit(main())
