"""Runs one job of Snakemake on a node. It travels with the job, and needs only Snakemake.

- `root/` stands for `/` of the user's machine, so relative paths with `..` keep their meaning.
- A placeholder stands for a file that was not sent. It is a link to nothing, so `glob_wildcards` finds its name, and
  no rule reads wrong content. Within Snakemake, `os.stat` describes it as a file of the true size.
- The product with the number N leaves as `outputs/N/NAME`, because a spec has at most 100 patterns.
- Other new and changed files leave as `outputs/written/N`. The file `outputs/written.json` lists their paths.
"""

import filecmp
import json
import logging
import numbers
import os
import pkgutil
import re
import shlex
import shutil
import stat
import string
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypedDict

ROOT = "root"
INPUTS = "inputs"
OUTPUTS = "outputs"
WRITTEN = "written"
WRITTEN_PATHS = "written.json"
MANIFEST = "plugin/job.json"
COMMON_PLACEHOLDERS = "plugin/placeholders.json"

JOB_DIRECTORY = Path(__file__).resolve().parents[1]
# The target of a placeholder is `NUMBER.SIZE` in this directory.
UNSENT = JOB_DIRECTORY / "not-an-input-of-this-rule"

# The plugin replaces or observes these methods. They are no part of Snakemake's interface for plugins, so a later
# version may lack one. Each text says what the user loses then.
INTERNALS = {
    "dag:DAG.collect_potential_dependencies": "jobs after a checkpoint may fail",
    "dag:DAG.create_conda_envs": "jobs that build one conda environment at the same time may fail",
    "dag:DAG.handle_temp": "a checkpoint's `temp()` output may be removed too early",
    "dag:DAG.is_needed_tempfile": "a checkpoint's `temp()` output may be removed too early",
    "executors.local:Executor.get_python_executable": "a `run:` within a group may fail",
    "jobs:Job.prepare": "the nodes do not check the parameters and the absolute outputs of a rule",
    "rules:Rule.apply_input_function": "all jobs get the files that input functions read before the first job",
    "workflow:Workflow.execute": "jobs after a checkpoint may fail",
    "workflow:Workflow.workdir": "an absolute `workdir:` does not work",
}
# The fields of `shell:` that do not come from a variable of the Snakefile.
JOB_FIELDS = "input output params wildcards threads resources log rule jobid bench_iteration".split()
MAX_SHOWN_CHARACTERS = 200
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
    # The results of `values_of` for each job, by `key_of`.
    values: dict[str, dict[str, str]]
    # For each absolute output, a file that exists on its disk while the job runs.
    markers: dict[str, str]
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


def has_internal(name: str) -> bool:
    try:
        pkgutil.resolve_name(f"snakemake.{name}")
    except (ImportError, AttributeError):
        return False
    return True


def replaces(name: str) -> Callable[[Callable[..., Any]], None]:
    """Replaces a method if Snakemake has it. The decorated function gets the original as its first argument."""

    def install(function: Callable[..., Any]) -> None:
        if has_internal(name):
            owner, _, method = f"snakemake.{name}".rpartition(".")
            original = pkgutil.resolve_name(f"snakemake.{name}")
            setattr(pkgutil.resolve_name(owner), method, lambda *args, **options: function(original, *args, **options))

    return install


def key_of(job: Any) -> str:
    return json.dumps([job.name, job.wildcards_dict], sort_keys=True, default=str)


def param_labels(job: Any) -> list[str]:
    names = list(job.params.keys())
    return [f"params.{name}" for name in [*range(len(job.params) - len(names)), *names]]


def values_of(job: Any) -> dict[str, str]:
    """Returns the command of a job, its inputs and parameters, and the variables that the command uses."""
    rule = job.rule
    variables = rule.run_func.__globals__
    values = dict(zip(param_labels(job), job.params, strict=True))
    values["command"] = rule.shellcmd or rule.script or rule.notebook or rule.wrapper
    values["input"] = ["copy" if file.is_storage or file.flags.get("sourcecache_entry") else file for file in job.input]
    values["len(input)"] = len(job.input)  # also counts if the names are volatile
    with suppress(ValueError):  # Snakemake reports the wrong braces
        for _, field, _, _ in string.Formatter().parse(rule.shellcmd or ""):
            if field and re.split(r"\W", field)[0] not in JOB_FIELDS:
                with suppress(LookupError, AttributeError, TypeError):
                    values[f"{{{field}}}"] = string.Formatter().get_field(field, (), variables)[0]
    if job.is_run:
        # A list or a dictionary may be a cache, which has more entries on the user's machine.
        names = [name for name in rule.run_func.__code__.co_names if isinstance(variables.get(name), str | int | float)]
        values.update((f"{{{name}}}", variables[name]) for name in names)
    return {label: text_of(value) for label, value in values.items()}


def text_of(value: object) -> str:
    if isinstance(value, Mapping):
        return " ".join(f"{text_of(key)}={text_of(entry)}" for key, entry in value.items())
    if isinstance(value, list | tuple | set | frozenset):
        return " ".join(map(text_of, value))
    # The text of another object can contain its address, or depend on the terminal.
    return str(value) if isinstance(value, str | Path | numbers.Number | None) else "<object>"


def difference(job: Any, manifest: Manifest) -> str | None:
    """Says why the job would compute another result here than on the user's machine."""
    values = values_of(job)
    for label, expected in manifest["values"].get(key_of(job), {}).items():
        found = values.get(label, "").replace(str(mirrored("/")), "")
        # Sets and the entries of a directory have another order on each machine.
        if sorted(re.findall(r"\w+|\S", found)) != sorted(re.findall(r"\w+|\S", expected)):
            start = max(0, len(os.path.commonprefix([found, expected])) - MAX_SHOWN_CHARACTERS // 2)
            shown = slice(start, start + MAX_SHOWN_CHARACTERS)
            return (
                f"rule {job.name}: `{label}` is {expected[shown]!r} on your machine, but {found[shown]!r} on the node. "
                "The Snakefile probably tests for a file or an environment variable that the node lacks. "
                "Add the file to the rule's `input:` or the variable to `envvars:`, or pass the value with --config."
            )
    return None


def unshared_output(job: Any, manifest: Manifest) -> str | None:
    """Says which output would stay on this node. An output below `workflow.basedir` has another path here."""
    deadline = time.monotonic() + job.dag.workflow.execution_settings.latency_wait
    for file in map(str, job.products()):
        while file in manifest["markers"] and not os.path.exists(manifest["markers"][file]):
            if time.monotonic() > deadline:
                return (
                    f"rule {job.name}: the output {file} would stay on the node, because its path is absolute, and "
                    "the node does not share that disk. Use a relative path, or one from `workflow.basedir`."
                )
            time.sleep(0.1)
    return None


def unshared_input(job: Any) -> str | None:
    """Says which input was sent, but would be read at its absolute path, where this node lacks that file."""
    deadline = time.monotonic() + job.dag.workflow.execution_settings.latency_wait
    for file in map(str, job.input):
        sent = mirrored(file)
        if not os.path.isabs(file) or not sent.exists():
            continue
        while not (os.path.exists(file) and (sent.is_dir() or filecmp.cmp(file, sent))):
            if time.monotonic() > deadline:
                return (
                    f"rule {job.name}: the input {file} has an absolute path, and the node does not share that disk. "
                    "Use a relative path, or one from `workflow.basedir`."
                )
            time.sleep(0.5)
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
        if "in checked_prepare" in record.msg:
            record.msg = record.msg.partition('\n  File "')[0]  # the traceback of the runner's own refusal
        if record.levelno < logging.WARNING:
            return origin.is_relative_to(package / "deployment")  # conda can take minutes
        is_summary = getattr(record, "event", None) in ("job_error", "group_error")
        return not is_summary and not any(text in record.msg for text in CLOSING_ERRORS)

    logger.addFilter(keep)


def adapt_snakemake(manifest: Manifest) -> None:
    """Changes the steps of Snakemake that expect the user's disk, and have no option."""
    import fcntl

    from snakemake.exceptions import WorkflowError

    inputs = {*manifest["inputs"], *(str(mirrored(name)) for name in manifest["inputs"] if os.path.isabs(name))}

    @replaces("workflow:Workflow.workdir")
    def mirrored_workdir(workdir: Any, workflow: Any, path: str) -> None:
        is_outside = os.path.isabs(path) and not Path(path).is_relative_to(JOB_DIRECTORY)
        workdir(workflow, mirrored(manifest["working_directory"]) if is_outside else path)

    @replaces("workflow:Workflow.execute")
    def execute_after_checkpoints(execute: Any, workflow: Any, *args: Any, **options: Any) -> Any:
        workflow.checkpoints.created_output.update(manifest["checkpoint_outputs"])
        return execute(workflow, *args, **options)

    @replaces("dag:DAG.collect_potential_dependencies")
    def dependencies_within_group(dependencies: Any, dag: Any, job: Any, known_producers: dict[str, Any]) -> Any:
        # With checkpoints, Snakemake would evaluate all earlier rules, whose files are not here.
        known_producers.update((file, None) for file in job.input if str(file) in inputs)
        return dependencies(dag, job, known_producers)

    @replaces("jobs:Job.prepare")
    async def checked_prepare(prepare: Any, job: Any) -> None:
        if why := unshared_output(job, manifest) or unshared_input(job) or difference(job, manifest):
            raise WorkflowError(why)
        await prepare(job)

    @replaces("dag:DAG.create_conda_envs")
    def create_conda_envs_in_turn(create_conda_envs: Any, dag: Any, *args: Any, **options: Any) -> None:
        # Snakemake deletes an environment that another job has not finished yet.
        if dag.conda_envs:
            with open(Path(os.environ["FLOCKWORK_CACHE_DIR"], "snakemake-conda.lock"), "w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                create_conda_envs(dag, *args, **options)

    @replaces("executors.local:Executor.get_python_executable")
    def this_runner(*_: Any) -> str:
        # A `run:` in a group starts a further Snakemake, which needs the same changes.
        return shlex.join([sys.executable, "-P", __file__])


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
    others = [path for path in written if not path.exists() or declared.isdisjoint([path, *path.parents])]
    (outputs / WRITTEN).mkdir()
    for number, path in enumerate(others):
        export(path, outputs / WRITTEN / str(number), path)
    (outputs / WRITTEN_PATHS).write_text(json.dumps([str(path.relative_to(mirrored("/"))) for path in others]))


def run_snakemake(manifest: Manifest, arguments: list[str]) -> None:
    from snakemake import cli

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
