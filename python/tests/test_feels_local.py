"""Runs scripts with a plain `Executor()`, also on nodes that lack their directory."""

import json
import os
import pty
import re
import subprocess
import sys
from pathlib import Path

import pytest
from test_workers import Node, await_that, is_root, node  # noqa: F401

import flockrun
from flockrun import Executor, FlockworkError, JobFailed, system
from flockrun.program import find_program

# The nodes then take the current directory for another one with the same path.
ELSEWHERE = """
from flockrun import current_dir
identity = current_dir.directory_id() | {"host": 1, "boot": 1, "inode": 1}
current_dir.directory_id = lambda: identity
"""


@pytest.fixture(autouse=True)
def logged_in(node: Node, tmp_path: Path, monkeypatch) -> None:  # noqa: F811
    monkeypatch.setenv("FLOCKWORK_ADDR", node.address)
    monkeypatch.chdir(tmp_path)


def run_script(text: str, **options: object) -> str:
    Path("main.py").write_text(f"import flockrun, os\n{text}")
    return subprocess.check_output([sys.executable, "-B", "main.py"], text=True, timeout=200, **options)


def test_modules_travel_and_cache_sees_their_edits() -> None:
    Path("model").mkdir()
    Path("model/fit.py").write_text("def fit():\n    from . import lazy\n    return lazy.value")
    Path("unused.py").touch()
    script = f"""{ELSEWHERE}
from importlib.util import find_spec
from model.fit import fit
work = lambda: (fit(), "model" in os.getcwd(), find_spec("unused"), os.urandom(8).hex())
print(*flockrun.Executor(cache=True).submit(work).result())"""

    def result_with(value: int) -> str:
        Path("model/lazy.py").write_text(f"value = {value}")
        return run_script(script)

    first, again, edited = map(result_with, [1, 1, 22])
    assert first == again and first.startswith("1 False None") and edited.startswith("22 False None")


@pytest.mark.quick
def test_reload_reaches_nodes_without_the_directory(monkeypatch) -> None:
    monkeypatch.setenv("FLOCKWORK_NODE_SOFTWARE", "1")
    Path("model.py").write_text("def get(): return 1")
    script = f"""{ELSEWHERE}
import importlib, pathlib, model
executor = flockrun.Executor()
print(executor.submit(model.get).result())
pathlib.Path("model.py").write_text("def get(): return 22")
print(executor.submit(importlib.reload(model).get).result())"""
    assert run_script(script) == "1\n22\n"


@pytest.mark.quick
def test_call_that_misses_a_file_fails(monkeypatch) -> None:
    monkeypatch.setenv("FLOCKWORK_NODE_SOFTWARE", "1")
    for file in map(Path, ["data/a.csv", "model/x.csv", "model/__init__.py"]):
        file.parent.mkdir(exist_ok=True)
        file.write_text("import pathlib\nHERE = pathlib.Path(__file__).resolve().parent")
    script = f"""{ELSEWHERE}
import functools, glob, importlib.metadata, importlib.resources, inspect, model, shutil, subprocess, tempfile, traceback
from pathlib import Path
executor = flockrun.Executor()
def harmless():
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "data").touch()
        shutil.copy2(Path(directory, "data"), Path(directory, "copy"))
    importlib.metadata.entry_points(), inspect.stack(), traceback.format_stack(), subprocess.run(["echo"], stdout=-1)
    return model.HERE.name, os.path.exists("absent"), (model.HERE / "absent").exists(), glob.glob("absent/*")
for call in [
    "glob.glob('data/*.csv')", "glob.glob('*')", "os.listdir()", "list(os.walk('data'))", "os.path.isdir('data')",
    "list(Path().rglob('*.csv'))", "Path('data/a.csv').exists()", "open('data/a.csv')", "os.access('data', os.R_OK)",
    "(model.HERE / 'x.csv').exists()", "list(model.HERE.glob('*.csv'))", "(model.HERE.parent / 'data').exists()",
    "importlib.resources.files('model').joinpath('x.csv').is_file()", "glob.glob('{Path.cwd()}/data/*')",
    "subprocess.getoutput('cat data/*.csv | wc -l')", "os.system('ls')", "Path('data/a.csv').unlink(missing_ok=True)",
]:
    names = dict(glob=glob, os=os, Path=Path, model=model, importlib=importlib, subprocess=subprocess)
    error = executor.submit(eval, "__import__('importlib.resources') and " + call, names).exception()
    assert isinstance(error, flockrun.JobFailed) and 'project="."' in str(error), (call, error)
    assert executor.submit(harmless).result() == ("model", False, False, [])
cached = lambda: flockrun.Executor(cache=True).submit(os.path.exists, "new")
assert cached().result() is False
Path("new").touch()
print(cached().exception())"""
    assert re.match("a call of job .* needs `.*/new`", run_script(script))


@pytest.mark.quick
def test_job_remembers_its_directory() -> None:
    with Executor() as executor:
        job = executor.submit(os.getenv, "FLOCKWORK_JOB_ID").result()
    assert flockrun.Client().job(job)._answer["spec"]["submitted_from"] == {"directory": os.getcwd()}


@pytest.mark.quick
def test_cache_sees_an_installation(tmp_path: Path, monkeypatch) -> None:
    (site := tmp_path / "site-packages").mkdir()
    monkeypatch.syspath_prepend(site)
    first, again = (Executor(cache=True).submit(os.urandom, 8).result() for _ in range(2))
    (site / "new-2.dist-info").mkdir()
    assert first == again != Executor(cache=True).submit(os.urandom, 8).result()


@is_root
def test_node_that_lacks_the_directory_takes_part(node: Node, tmp_path: Path, monkeypatch) -> None:  # noqa: F811
    (work := tmp_path / "work").mkdir()
    (work / "model.py").write_text("import os\ndef where(): return os.environ['FLOCKWORK_NODE'], os.getcwd()")
    seed = flockrun.Client().nodes()[0]["addresses"]["cluster"]
    hide = ["unshare", "-m", "sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"', work]
    options = f"node --name bare --cluster local --data-dir data --listen 127.0.0.1:0 --http 127.0.0.1:0 --seed {seed}"
    # Each call waits until both nodes have run one.
    script = f"""
import model, pathlib, time
def work(_):
    pathlib.Path("{tmp_path}/on-" + model.where()[0]).touch()
    while len(list(pathlib.Path("{tmp_path}").glob("on-*"))) < 2: time.sleep(0.02)
    return model.where()[0], model.where()[1] == "{work}"
print(sorted(set(flockrun.Executor().map(work, range(6)))))"""
    with subprocess.Popen([*hide, find_program(), *options.split()], env=node.environment) as bare:
        try:
            await_that(lambda: re.search("bare .*serving", node.command("nodes")))
            monkeypatch.chdir(work)
            assert run_script(script) == "[('bare', False), ('node-1', True)]\n"
            assert re.search(r"succeeded +(\d+)/\1 jobs.* work", node.command("ps"))
        finally:
            bare.terminate()


@pytest.mark.quick
def test_output_appears_while_the_call_runs(tmp_path: Path, capsys) -> None:
    def speak() -> None:
        print("begun")
        while not (tmp_path / "go").exists():
            __import__("time").sleep(0.02)
        print("half a line", end="", file=sys.stderr)
        raise ValueError

    with Executor() as executor:
        future = executor.submit(speak)
        await_that(lambda: capsys.readouterr().out == "begun\n")
        (tmp_path / "go").touch()
        assert future.exception() and capsys.readouterr() == ("", "half a line")
        list(executor.map(print, range(50)))
        assert sorted(map(int, capsys.readouterr().out.split())) == list(range(50))


@pytest.mark.quick
def test_exception_names_its_input() -> None:
    with Executor() as executor:
        with pytest.raises(ValueError, match=r"in the call int\('x'\)"):
            list(executor.map(int, ["1", "x"]))
        with pytest.raises(JobFailed, match=r"in the call _exit\(3\)"):
            executor.submit(os._exit, 3).result()


def test_map_is_one_row_of_ps(node: Node) -> None:  # noqa: F811
    for _ in range(2):
        with Executor(name="rows", bundle_seconds=0) as executor:
            list(executor.map(abs, range(60)))
    rows = [row for row in node.command("ps").splitlines() if row.endswith("rows")]
    assert len(rows) == 2 and all(re.search("succeeded +60/60 jobs", row) for row in rows)
    assert len(json.loads(node.command("ps", "--all", "--name", "rows", "-o", "json"))) == 120


@pytest.mark.quick
def test_progress_is_a_bar_only_on_a_terminal() -> None:
    script = "print(sum(flockrun.Executor(progress=True).map(abs, range(4))))"
    assert run_script(script, stderr=subprocess.STDOUT) == "6\n"
    screen, terminal = pty.openpty()
    run_script(script, stderr=terminal)
    assert os.read(screen, 4096).endswith(b"#] 4 of 4 calls have ended\r\n")


@pytest.mark.quick
def test_wrong_keyword_is_a_type_error() -> None:
    for function in [Executor, flockrun.job, lambda **spec: flockrun.Client().submit(["true"], **spec)]:
        with pytest.raises(TypeError, match=r"\(\) got an unexpected keyword argument 'mem'. Did you mean 'memory'"):
            function(mem=1)


@pytest.mark.quick
def test_sync_returns_files_before_the_result(tmp_path: Path, monkeypatch) -> None:
    def overwrite_edit() -> None:
        (tmp_path / "a").write_text("mine")
        Path("a").write_text("theirs")

    Path("old").touch()
    with Executor(sync=True) as executor:
        list(executor.map(lambda name: Path(name).write_text(name), ["a", ".b"]))
        executor.submit(os.remove, "old").result()
        assert Path(".b").read_text() == ".b" and not Path("old").exists()
        assert executor.submit(Path("a").read_text).result() == "a"
        with pytest.raises(FlockworkError, match="not all files"):
            executor.submit(overwrite_edit).result()
        assert Path("a").read_text() == "mine"
    monkeypatch.setattr(system, "IS_LINUX", False)
    with pytest.raises(FlockworkError, match="sync needs the program flockwork"):
        Executor(sync=True)


def test_map_avoids_a_node_without_uv(client: flockrun.Client, monkeypatch) -> None:
    Path("requirements.txt").touch()
    monkeypatch.setattr(system, "IS_LINUX", False)
    monkeypatch.setattr("flockrun.launch.UV_PIP", f"mkdir -p .venv/bin; ln -s {sys.executable} .venv/bin/python")
    uv_on_one_node = 'command() { [ "$FLOCKWORK_NODE" = node-2 ]; }\n'
    monkeypatch.setattr("flockrun.launch.FROM_PROJECT", uv_on_one_node + flockrun.launch.FROM_PROJECT)
    with Executor(client, project=".", bundle_seconds=0) as executor:
        assert set(executor.map(os.getenv, ["FLOCKWORK_NODE"] * 9)) == {"node-2"}
