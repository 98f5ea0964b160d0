#!/usr/bin/env python3
"""Names the steps of .ci/long that the changed paths need: `.ci/needed_steps.py [COMMIT]`.

Uncommitted changes count. Without COMMIT, the changes are those that the upstream branch lacks. If there are none, as
in a fresh clone, or if there is no upstream, they are those since the last release, before which all steps have run.
"""

import re
import subprocess
import sys
from pathlib import Path

# Steps, and the beginnings of the paths that need them. PREVIOUS stands for the last release.
NEEDS = {
    "stories simulate sabotage days": "src/model/ src/protocol/ tests/simulation/ .cargo/",
    # Messages and stored data.
    "history from-PREVIOUS versions": "src/model/ src/protocol/ src/io/net/ src/io/store src/api/ src/cli/client/"
    " tests/releases/ tests/cluster/compat/upgrades Cargo.lock",
    "fuzz": "src/model/ src/io/net/ src/api/ tests/stress/fuzz/",
    "chaos": "src/model/ src/protocol/ src/io/ src/node/ src/cli/client/ src/cli/jobs/fetch tests/stress/chaos/",
    # Its tests use all layers.
    "slowest": "src/ tests/cluster/harness/ tests/common/ Cargo.lock",
    "docs": "src/",
    "spreading": "src/protocol/placement/ src/model/capacity/ src/io/os/ tests/stress/spreading",
    "sbatch slurm slurm-more": "src/cli/compat/slurm/ tests/other_programs/slurm/",
    "parallel": "src/cli/compat/parallel/ tests/other_programs/parallel/",
    "python": "python/ src/api/ src/views/ src/executor/drivers/workers docs/use-from/python",
    "old-kernel": "src/executor/ src/io/os/ tests/cluster/execution/old_kernel/ Cargo.lock",
    "mpi training": "src/executor/ranks/ tests/other_programs/mpi_and_torch/ tests/cluster/jobs/mpi_and_torch",
    "projects local-data everyday": "src/executor/ src/cli/submit/ tests/end_to_end/projects/"
    " tests/end_to_end/local_data",
    "systemd": "src/cli/add/ src/cli/node/ src/node_command/ src/node/start/ src/executor/handover/"
    " tests/platforms/systemd/",
    "new-cluster": "src/cli/add/ src/cli/access/ src/cli/node/addresses/ tests/end_to_end/laptop/"
    " docs/guide/from-a-laptop",
    "podman": "src/executor/drivers/container src/executor/drivers/docker src/executor/drivers/podman"
    " tests/other_programs/podman_and_nginx/",
    "nginx": "src/api/http/ src/api/auth/ docs/operations/console tests/other_programs/podman_and_nginx/",
    "sync": "src/executor/files/ src/cli/submit/input_files/ src/cli/jobs/fetch tests/end_to_end/laptop/",
    "recipes": "python/flockrun/ src/cli/compat/slurm/ tests/end_to_end/laptop/ docs/use-from/workflow-tools",
    "snakemake": "python/snakemake python/flockrun/ src/executor/files/ examples/snakemake/ tests/end_to_end/laptop/",
    "package": "packaging/ Cargo.toml",
    "portable arm": "packaging/build src/allocator src/io/os/ src/executor/sandbox/ tests/platforms/portable/"
    " Cargo.lock",
    "release work": "src/model/jobs/ src/node/work/ src/cli/jobs/ tests/cluster/jobs/work/",
    "release relay": "src/api/jobs/ src/cli/client/ src/cli/jobs/ src/cli/submit/ src/cli/compat/parallel/"
    " python/flockrun/ tests/stress/broken_requests/",
    "release lives": "src/protocol/cluster/ src/protocol/parts/cluster/ src/protocol/verdict/ src/node/joining"
    " src/node/seeds src/node/address src/cli/node/addresses/ src/cli/cluster/ tests/stress/changing_members/",
    "release loads": "src/model/cluster/timeouts src/protocol/cluster/failure_detector src/io/net/ src/node/node_loop"
    " src/executor/cgroups/ src/executor/launch/ tests/stress/busy_machines/",
}


def git(*words: str) -> str:
    """Returns no text if the command fails."""
    done = subprocess.run(["git", *words], capture_output=True, text=True, errors="replace")
    return done.stdout.strip() if done.returncode == 0 else ""


def changed_paths(commit: str) -> list[str] | None:
    """Returns None if the history lacks the commit."""
    base = git("merge-base", commit, "HEAD")
    if not base:
        return None
    changed = git("diff", "-z", "--name-only", "--no-renames", base)
    untracked = git("ls-files", "-z", "--others", "--exclude-standard")
    return (changed + untracked).split("\0")[:-1]


def steps_for(path: str) -> set[str]:
    needed = set()
    for steps, beginnings in NEEDS.items():
        if path.startswith(tuple(beginnings.split())):
            needed.update(steps.split())
    # A file with tests needs the steps that their tiers name.
    if path.endswith(".rs") and not path.startswith("tests/simulation/") and Path(path).is_file():
        for step in re.findall(r'#\[ignore = "\.ci/long ?(.*?)"', Path(path).read_text()):
            needed.add(step.replace("VERSION", "PREVIOUS") or "slowest")
    return needed


def last_release() -> Path:
    releases = (file.parent for file in Path("tests/releases").glob("*/commit"))
    return max(releases, key=lambda release: [int(number) for number in release.name.split(".")])


def advice(commit: str | None) -> str:
    release = last_release()
    since = commit or "the upstream branch"
    paths = changed_paths(commit or "@{upstream}")
    if not paths and not commit:
        since = f"release {release.name}"
        paths = changed_paths((release / "commit").read_text().strip())
    if paths is None:
        return f"the Git history lacks {since}, so the changes may need all steps: bash .ci/long"
    steps = {step.replace("PREVIOUS", release.name) for path in paths for step in steps_for(path)}
    if not steps:
        return f"the changes since {since} need no step of .ci/long"
    return f"the changes since {since} also need: bash .ci/long build {' '.join(sorted(steps))}"


if __name__ == "__main__":
    print(advice(sys.argv[1] if sys.argv[1:] else None))
