"""Runs one job of Snakemake on a node. It travels with the job, and needs only Snakemake.

- `root/` stands for `/` of the user's machine, so relative paths with `..` keep their meaning.
- A placeholder stands for a file that was not sent. It is a link to nothing, so `glob_wildcards` finds its name, and
  no rule reads wrong content. Within Snakemake, `os.stat` describes it as a file of the true size.
- The product with the number N leaves as `outputs/N/NAME`, because a spec has at most 100 patterns.
"""

import json
import logging
import os
import pkgutil
import shlex
import shutil
import stat
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypedDict

ROOT = "root"
INPUTS = "inputs"
OUTPUTS = "outputs"
UNDECLARED = "undeclared"
MANIFEST = "plugin/job.json"
COMMON_PLACEHOLDERS = "plugin/placeholders.json"

JOB_DIRECTORY = Path(__file__).resolve().parents[1]
# The target of a placeholder is `NUMBER.SIZE` in this directory.
UNSENT = JOB_DIRECTORY / "not-an-input-of-this-rule"

# The plugin replaces or observes these methods. They are no part of Snakemake's interface for plugins.
INTERNALS = (
    "snakemake.dag:DAG.collect_potential_dependencies",
    "snakemake.dag:DAG.create_conda_envs",
    "snakemake.dag:DAG.handle_temp",
    "snakemake.dag:DAG.is_needed_tempfile",
    "snakemake.executors.local:Executor.get_python_executable",
    "snakemake.jobs:Job.prepare",
    "snakemake.rules:Rule.apply_input_function",
    "snakemake.workflow:Workflow.execute",
    "snakemake.workflow:Workflow.workdir",
)
CLOSING_ERRORS = "Exiting because a job execution failed", "At least one job did not complete successfully"

# The size of each file, or `None` for a directory.
Placeholders = dict[str, int | None]


class Manifest(TypedDict):
    """Describes a job. The paths are those of the user's machine."""

    arguments: list[str]
    start_directory: str
    working_directory: str
    products: list[str]
    inputs: list[str]
    absolute_inputs: list[str]
    input_counts: dict[str, list[int]]
    checkpoint_outputs: list[str]
    placeholders: Placeholders


def mirrored(path: str) -> Path:
    return JOB_DIRECTORY / ROOT / path.lstrip("/")


def files_below(top: Path) -> Iterator[Path]:
    for directory, directories, names in os.walk(top):
        directories[:] = [name for name in directories if name not in (".snakemake", "__pycache__")]
        yield from (Path(directory, name) for name in names if not is_placeholder(Path(directory, name)))


def merge(source: Path, target: Path) -> None:
    if source.is_dir() and target.is_dir():
        for entry in list(source.iterdir()):
            merge(entry, target / entry.name)
    elif source.exists():
        source.replace(target)


def create_placeholders(manifest: Manifest) -> None:
    products = {mirrored(name) for name in manifest["products"]}
    common: Placeholders = json.loads((JOB_DIRECTORY / COMMON_PLACEHOLDERS).read_bytes())
    UNSENT.mkdir()
    for number, (name, size) in enumerate((common | manifest["placeholders"]).items()):
        path = mirrored(name)
        if path.exists() or not products.isdisjoint([path, *path.parents]):
            continue
        path.parent.mkdir(parents=True, exist_ok=True)
        if size is None:
            path.mkdir()
        else:
            path.symlink_to(UNSENT / f"{number}.{size}")


def is_placeholder(path: Any) -> bool:
    is_dangling = os.path.islink(path) and not os.access(path, os.F_OK)
    return is_dangling and Path(os.fsdecode(os.readlink(path))).parent == UNSENT


@contextmanager
def placeholders_as_files() -> Iterator[None]:
    true_stat = os.stat

    def stat_with_placeholders(path: Any, **options: Any) -> os.stat_result:
        try:
            return true_stat(path, **options)
        except FileNotFoundError:
            if not is_placeholder(path):
                raise
        with tempfile.TemporaryFile(dir=UNSENT) as sparse:
            sparse.truncate(int(os.fsdecode(os.readlink(path)).rpartition(".")[2]))
            return os.fstat(sparse.fileno())

    for functions in os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks:
        functions.add(stat_with_placeholders)
    os.stat = stat_with_placeholders
    try:
        yield
    finally:
        os.stat = true_stat


def incompatibility() -> str | None:
    """Says why the plugin cannot work with the installed Snakemake."""
    from snakemake import __version__

    for name in INTERNALS:
        try:
            pkgutil.resolve_name(name)
        except (ImportError, AttributeError):
            advice = "update the plugin, or install `snakemake==9.27.*`"
            return f"the flockwork plugin needs the internal `{name}`, which Snakemake {__version__} lacks: {advice}"
    return None


def shorten_messages() -> None:
    """Drops the messages that the user's Snakemake prints too, and gives the others the user's paths."""
    import snakemake

    package = Path(snakemake.__file__).parent
    logger = logging.getLogger("snakemake.logging")

    def keep(record: logging.LogRecord) -> bool:
        origin = Path(record.pathname)
        if logger.isEnabledFor(logging.DEBUG) or not origin.is_relative_to(package):
            return True
        record.msg = str(record.msg).replace(str(mirrored("/")), "")
        if record.levelno < logging.WARNING:
            return origin.is_relative_to(package / "deployment")  # conda can take minutes
        is_summary = getattr(record, "event", None) in ("job_error", "group_error")
        return not is_summary and not any(text in record.msg for text in CLOSING_ERRORS)

    logger.addFilter(keep)


def adapt_snakemake(manifest: Manifest) -> None:
    """Changes the steps of Snakemake that expect the user's disk, and have no option."""
    import fcntl

    from snakemake.dag import DAG
    from snakemake.exceptions import WorkflowError
    from snakemake.executors.local import Executor
    from snakemake.jobs import Job
    from snakemake.workflow import Workflow

    workdir = Workflow.workdir
    execute = Workflow.execute
    prepare = Job.prepare
    create_conda_envs = DAG.create_conda_envs
    dependencies = DAG.collect_potential_dependencies
    inputs = {*manifest["inputs"], *(str(mirrored(name)) for name in manifest["inputs"] if os.path.isabs(name))}

    def mirrored_workdir(workflow: Any, path: str) -> None:
        is_outside = os.path.isabs(path) and not Path(path).is_relative_to(JOB_DIRECTORY)
        workdir(workflow, mirrored(manifest["working_directory"]) if is_outside else path)

    def execute_after_checkpoints(workflow: Any, *args: Any, **options: Any) -> Any:
        workflow.checkpoints.created_output.update(manifest["checkpoint_outputs"])
        return execute(workflow, *args, **options)

    def dependencies_within_group(dag: Any, job: Any, known_producers: dict[str, Any]) -> Any:
        # With checkpoints, Snakemake would evaluate all earlier rules, whose files are not here.
        known_producers.update((file, None) for file in job.input if str(file) in inputs)
        return dependencies(dag, job, known_producers)

    async def checked_prepare(job: Any) -> None:
        # Otherwise a merge could succeed with a part of the samples.
        if len(job.input) not in manifest["input_counts"].get(job.name, [len(job.input)]):
            cause = "the Snakefile depends on a variable or a file that the node lacks"
            raise WorkflowError(f"rule {job.name} has other inputs on the node, because {cause}: {list(job.input)}")
        await prepare(job)

    def create_conda_envs_in_turn(dag: Any, *args: Any, **options: Any) -> None:
        # Snakemake deletes an environment that another job has not finished yet.
        if dag.conda_envs:
            with open(Path(os.environ["FLOCKWORK_CACHE_DIR"], "snakemake-conda.lock"), "w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                create_conda_envs(dag, *args, **options)

    Workflow.workdir = mirrored_workdir
    Workflow.execute = execute_after_checkpoints
    Job.prepare = checked_prepare
    DAG.collect_potential_dependencies = dependencies_within_group
    DAG.create_conda_envs = create_conda_envs_in_turn
    # A `run:` in a group starts a further Snakemake, which needs the same changes.
    Executor.get_python_executable = lambda _: shlex.join([sys.executable, "-P", __file__])


def export(source: Path, target: Path, product: Path) -> None:
    """Gives a product a second name. A link stays a link if it leads to another part of the same product."""
    real = source.resolve()
    if source != product and source.is_symlink() and real.is_relative_to(product.resolve()):
        target.symlink_to(os.path.relpath(real, source.parent.resolve()))
    elif real.is_dir() and not source.parent.resolve().is_relative_to(real):
        target.mkdir(mode=real.stat().st_mode | stat.S_IRWXU)
        for entry in source.iterdir():
            export(entry, target / entry.name, source if source.is_symlink() else product)
    elif real.is_file():
        try:
            target.hardlink_to(real)
        except OSError:
            shutil.copy(real, target)


def is_written(path: Path, before: os.stat_result | None) -> bool:
    now = path.lstat()
    if before is None or now.st_size != before.st_size:
        return True
    # Snakemake touches each output, and so an input to which the output is a hard link.
    return now.st_mtime_ns != before.st_mtime_ns and now.st_nlink <= before.st_nlink


def export_products(manifest: Manifest, given: dict[Path, os.stat_result]) -> None:
    written = [path for path in files_below(mirrored("/")) if is_written(path, given.get(path))]
    outputs = JOB_DIRECTORY / OUTPUTS
    outputs.mkdir()
    products = [mirrored(name) for name in manifest["products"]]
    for number, product in enumerate(products):
        (outputs / str(number)).mkdir()
        export(product, outputs / str(number) / product.name, product)
    declared = set(products)
    lost = [path for path in written if not path.exists() or declared.isdisjoint([path, *path.parents])]
    names = (os.path.relpath(path, mirrored(manifest["working_directory"])) for path in lost)
    (outputs / UNDECLARED).write_text("\n".join(names), errors="replace")


def run_snakemake(manifest: Manifest, arguments: list[str]) -> None:
    from snakemake import cli

    if why := incompatibility():
        sys.exit(why)
    adapt_snakemake(manifest)
    shorten_messages()
    with placeholders_as_files():
        cli.main(arguments)


def main() -> None:
    manifest: Manifest = json.loads((JOB_DIRECTORY / MANIFEST).read_bytes())
    if sys.argv[1:3] == ["-m", "snakemake"]:
        run_snakemake(manifest, sys.argv[3:])
        return
    if missing := [name for name in manifest["absolute_inputs"] if not os.path.exists(name)]:
        advice = "an absolute path must exist on each node, and a relative one is sent"
        sys.exit(f"node {os.environ['FLOCKWORK_NODE']} lacks {', '.join(missing)}: {advice}")
    merge(JOB_DIRECTORY / INPUTS, mirrored("/"))
    create_placeholders(manifest)
    given = {path: path.lstat() for path in files_below(mirrored("/"))}
    start = mirrored(manifest["start_directory"])
    start.mkdir(parents=True, exist_ok=True)
    os.chdir(start)
    os.environ["PWD"] = str(start)
    os.environ.setdefault("SNAKEMAKE_CONDA_PREFIX", os.path.join(os.environ["FLOCKWORK_CACHE_DIR"], "snakemake-conda"))
    try:
        run_snakemake(manifest, manifest["arguments"])
    finally:
        export_products(manifest, given)


if __name__ == "__main__":
    try:
        main()
    except SystemExit as end:
        if not isinstance(end.code, int):
            raise
        # A thread of the Snakefile, such as the producer for `from_queue`, would keep the job running for ever.
        sys.stdout.flush()
        os._exit(end.code)
