"""The table of paths says which checks a change can affect. needed_steps.py applies it."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Needs:
    """A part of .ci/run. Each field is a list of words."""

    steps: str = ""
    # Modules of Rust tests, as tiers.py names them.
    tests: str = ""
    # Commands of flockwork. They select the tests in tests/cluster, and the steps of CALLERS, that call them.
    commands: str = ""


# Steps whose scripts call commands, and the folders of these scripts.
CALLERS = {
    "relay": "tests/stress/broken_requests",
    "old-cluster": "tests/end_to_end/laptop/old_cluster.py",
    "jump-host": "tests/end_to_end/laptop/through_ssh.py",
    "interfaces": "tests/other_programs/openapi_and_metrics",
    "python": "python",
}

PROGRAM_STEPS = "doctests faults relay old-cluster jump-host python interfaces releases"
COMMAND_TESTS = (
    "flockwork_client flockwork_workspace flockwork_run flockwork_setup flockwork_compat flockwork_cli"
    " cli architecture documentation help"
)
# All test programs but those of `model` and `protocol`.
UPPER_TESTS = (
    f"{COMMAND_TESTS} flockwork flockwork_io flockwork_executor flockwork_node flockwork_views flockwork_api"
    " api executor pod_api transport examples stores cluster"
)


def command(names: str, tests: str = "") -> Needs:
    """For the code of some commands. `names` also lists the commands that use a part of this code."""
    return Needs("releases", f"{COMMAND_TESTS} {tests}", names)


def page(steps: str = "", tests: str = "") -> Needs:
    return Needs(f"site {steps}", f"documentation {tests}")


# Beginnings of paths, and what they need of .ci/run. The longest beginning that fits counts.
# A path that has no row needs everything. That is right for `model`, `protocol`, the manifests and .ci.
# needed_steps.py adds the formatter and the linters, and the tests that a file of tests/cluster holds or helps.
RUN_NEEDS = {
    "src/io/ src/executor/ src/node/ src/views/ src/api/ src/node_command/": Needs(PROGRAM_STEPS, UPPER_TESTS),
    "src/api/console/": Needs(tests="flockwork_api api cluster::access cluster::commands"),
    # The code that several commands share.
    "src/client/ src/workspace/ src/run/ src/setup/ src/compat/ src/cli/": Needs(
        PROGRAM_STEPS, f"{COMMAND_TESTS} examples cluster"
    ),
    "src/setup/access/secrets": command("secret"),
    "src/setup/add/": command("add upgrade restart"),
    "src/setup/cluster/autoscale": command("autoscale", "cluster::operations::autoscaling"),
    "src/setup/cluster/cut": command("cut heal demo", "examples"),
    "src/setup/cluster/merges": command("merges"),
    "src/setup/cluster/restart": command("restart upgrade add"),
    "src/setup/cluster/status": command("status"),
    "src/compat/parallel/": command("parallel"),
    "src/compat/slurm/": command("slurm sbatch srun squeue scontrol pod", "cluster::compat cluster::jobs::rounds"),
    "src/cli/jobs/backup": command("export import"),
    "src/cli/jobs/events": command("events"),
    "src/cli/jobs/ps": command("ps list job"),
    "src/cli/jobs/queue": command("queue"),
    "src/cli/jobs/results": command("results fetch"),
    "src/cli/jobs/services": command("services"),
    "src/cli/jobs/space": command("df rm"),
    "src/cli/jobs/top": command("top job"),
    "src/cli/jobs/traces": command("traces"),
    "src/cli/jobs/trigger": command("trigger"),
    "src/cli/jobs/update": command("update pause resume"),
    "src/cli/jobs/usage": command("usage job"),
    "src/setup/local/demo": command("demo"),
    "python/": Needs("types python relay releases"),
    "python/tests/ python/snakemake": Needs("types python"),
    # The command and the Python package both read these files.
    "python/flockrun/file_rules.toml tests/cluster/files/sync/cases.toml": Needs(
        "python", f"{COMMAND_TESTS} cluster::files"
    ),
    "docs/ README.md ARCHITECTURE.md CONTRIBUTING.md CHANGELOG.md tests/README.md": page(),
    # Further tests read these pages.
    "docs/coming-from/cron.md": page(tests="cluster::jobs::settings"),
    "docs/coming-from/slurm.md": page(tests="flockwork_compat"),
    "docs/internals/protocol.md": page(tests="cluster::operations::protocol_log"),
    "docs/use-from/": page("python"),
    "examples/": Needs("interfaces", "examples documentation cluster::jobs::examples cluster::files::checkpoints"),
    "packaging/": Needs(tests="flockwork_setup documentation"),
    "tests/cluster/": Needs(tests="architecture"),
    "tests/documentation/": Needs(tests="architecture documentation examples help"),
    "tests/layers/": Needs(tests="architecture api cli executor pod_api transport"),
    "tests/releases/": Needs("releases relay", "architecture stores"),
    "tests/simulation/": Needs("simulator", "architecture"),
    "tests/other_programs/mpi_and_torch/": Needs(tests="cluster::jobs::mpi_and_torch"),
    "tests/other_programs/openapi_and_metrics/": Needs("interfaces"),
    "tests/stress/broken_requests/": Needs("relay"),
    "tests/end_to_end/laptop/": Needs("old-cluster jump-host"),
    # .ci/run only lints these.
    ".github/ benches/ tests/end_to_end/ tests/other_programs/ tests/platforms/ tests/stress/": Needs(),
}

# Steps of .ci/long, and the beginnings of the paths that call for them. Every row that fits counts, because these steps
# come on top of .ci/run. FOLDER stands for each folder of tests/cluster.
LONG_NEEDS = {
    "stories simulate sabotage days": "src/model/ src/protocol/ tests/simulation/ .cargo/",
    # Messages and stored data.
    "history versions": "src/model/ src/protocol/ src/io/net/ src/io/store src/api/ src/client/"
    " src/workspace/input_files/ledger tests/releases/ tests/cluster/compat/upgrades Cargo.lock",
    "fuzz": "src/model/ src/io/net/ src/api/ tests/stress/fuzz/",
    "chaos": "src/model/ src/protocol/ src/io/ src/node/ src/client/ src/workspace/fetch/ tests/stress/chaos/",
    # Their tests use all layers.
    "cluster-FOLDER layers": "src/ tests/cluster/harness/ tests/common/ Cargo.lock",
    "docs": "src/",
    # The helpers in tests/common.
    "new-cluster manage ages sync long-work guides recipes software snakemake": "tests/common/host_files",
    "projects python package": "tests/common/laptop_and_nodes",
    "sbatch slurm slurm-more parallel projects everyday": "tests/common/local_cluster",
    "spreading": "src/protocol/placement/ src/model/capacity/ src/io/os/ tests/stress/spreading",
    "sbatch slurm slurm-more": "src/compat/slurm/ tests/other_programs/slurm/",
    "parallel": "src/compat/parallel/ tests/other_programs/parallel/",
    "python": "python/ src/api/ src/views/ src/executor/drivers/workers docs/use-from/python",
    "old-kernel": "src/executor/ src/io/os/ tests/cluster/execution/old_kernel/ Cargo.lock",
    "mpi training": "src/executor/ranks/ tests/other_programs/mpi_and_torch/ tests/cluster/jobs/mpi_and_torch",
    "projects local-data everyday": "src/executor/ src/workspace/ src/run/submit/ tests/end_to_end/projects/"
    " tests/end_to_end/local_data docs/guide/sync",
    "systemd": "src/setup/add/ src/setup/node/ src/client/settings/node src/node_command/ src/node/start/"
    " src/executor/handover/ tests/platforms/systemd/",
    "new-cluster": "src/setup/add/ src/setup/access/ src/setup/stored_login src/setup/node/addresses/"
    " tests/end_to_end/laptop/ docs/guide/from-a-laptop",
    "manage": "src/setup/add/ src/setup/access/ src/setup/stored_login src/client/ tests/end_to_end/laptop/",
    "through-ssh": "src/setup/add/ src/setup/access/ src/setup/stored_login src/client/ python/flockrun/"
    " tests/end_to_end/laptop/",
    "ages": "src/model/cluster/roster src/io/security/ src/protocol/cluster/ src/protocol/parts/retention/"
    " src/setup/add/ tests/end_to_end/laptop/",
    "podman": "src/executor/drivers/container src/executor/drivers/docker src/executor/drivers/podman"
    " tests/other_programs/podman_and_nginx/",
    "nginx": "src/api/http/ src/api/auth/ docs/operations/console tests/other_programs/podman_and_nginx/",
    "sync": "src/executor/files/ src/workspace/input_files/ src/workspace/fetch/ tests/end_to_end/laptop/",
    "long-work": "src/executor/files/checkpoint_path/ src/setup/cluster/ src/cli/jobs/traces"
    " src/protocol/placement/restarts tests/end_to_end/laptop/",
    "guides": "src/setup/add/ src/workspace/input_files/ src/workspace/fetch/ tests/end_to_end/laptop/"
    " docs/guide/from-a-laptop docs/guide/environments docs/guide/test-suites",
    "recipes": "python/flockrun/ src/compat/slurm/ tests/end_to_end/laptop/ docs/use-from/workflow-tools",
    "software": "src/workspace/software/ src/executor/software/ src/client/ python/flockrun/"
    " tests/end_to_end/laptop/",
    "snakemake": "python/snakemake python/flockrun/ src/workspace/software/ src/executor/software/ src/executor/files/"
    " examples/snakemake/ tests/end_to_end/laptop/",
    "package": "packaging/ Cargo.toml",
    "portable arm": "packaging/build src/allocator src/build.rs src/io/os/ src/executor/sandbox/"
    " tests/platforms/portable/ Cargo.lock",
    "work": "src/model/jobs/ src/node/work/ src/client/jobs/ src/workspace/fetch/ src/run/logs/ src/cli/jobs/"
    " tests/cluster/jobs/work/",
    "relay": "src/api/jobs/ src/client/ src/workspace/ src/run/submit/ src/run/logs/ src/compat/parallel/"
    " src/cli/jobs/ python/flockrun/ tests/stress/broken_requests/",
    "lives": "src/protocol/cluster/ src/protocol/parts/cluster/ src/protocol/verdict/ src/node/joining"
    " src/node/seeds src/node/address src/setup/node/addresses/ src/setup/cluster/ tests/stress/changing_members/",
    "loads": "src/model/cluster/timeouts src/protocol/cluster/failure_detector src/io/net/ src/node/node_loop"
    " src/executor/cgroups/ src/executor/launch/ tests/stress/busy_machines/",
}
