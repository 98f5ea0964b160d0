#!/usr/bin/env python3
"""Runs a laptop's environments on bare hosts, through port 22 alone: `software.py BINARY [CASE...]`.

- Only the laptop has uv, pixi and micromamba. The hosts have the Python in /usr, and reach the index of index.py.
- The laptop reaches the hosts only through a jump host.
"""

import base64
import hashlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

import tomllib
from index import PASSWORD, PRIVATE, PYPI, Index
from lab import Machine, lab, obstacle

SKIPPED = 77
ROOT = Path(__file__).resolve().parents[3]
PYTHON = ROOT / "python"
# They found the cluster, activate .venv, and run train.py.
README_LINES = (ROOT / "README.md").read_text().split("```text\n")[1].splitlines()[:3]
OF_FLOCKRUN = tomllib.loads((PYTHON / "pyproject.toml").read_text())["project"]["dependencies"]
# The index also has a later version, which no host may take.
OLD = "iniconfig==2.0.0"
TRAIN = """
import importlib.metadata, json, socket, sys
import iniconfig

with open(sys.argv[1] if sys.argv[1:] else "result.json", "w") as file:
    json.dump({"host": socket.gethostname(), "version": importlib.metadata.version("iniconfig")}, file)
"""
MAP = """
import socket
import flockrun, helper, iniconfig

def work(number):
    print("working on", number)
    return socket.gethostname(), helper.double(number), iniconfig.IniConfig("", "[a]\\nb=c")["a"]["b"]

if __name__ == "__main__":
    with flockrun.Executor() as executor:
        for result in executor.map(work, range(3)):
            print("result", *result)
"""
PROJECT = """
[project]
name = "study"
version = "1"
requires-python = "=={python}.*"
dependencies = ["{dependency}"]
"""

Hosts = dict[str, Machine]


def create_wheel(directory: Path, name: str, files: dict[str, bytes]) -> None:
    metadata = f"{name}-1.dist-info"
    files = files | {
        f"{metadata}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n".encode(),
        f"{metadata}/WHEEL": b"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    record = f"{metadata}/RECORD,,\n"
    with zipfile.ZipFile(directory / f"{name}-1-py3-none-any.whl", "w") as wheel:
        for path, content in files.items():
            wheel.writestr(path, content)
            digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")
            record += f"{path},sha256={digest},{len(content)}\n"
        wheel.writestr(f"{metadata}/RECORD", record)


def create_flockrun_wheel(directory: Path) -> None:
    """The real wheel would need a build of the program, which the laptop has already."""
    files = (file for file in (PYTHON / "flockrun").rglob("*") if file.is_file() and file.suffix != ".pyc")
    create_wheel(directory, "flockrun", {str(file.relative_to(PYTHON)): file.read_bytes() for file in files})


def fill(index: Index) -> None:
    index.add_wheels("iniconfig", "markupsafe", "six", *OF_FLOCKRUN)
    index.add_wheels(OLD)
    index.add_conda("python=3.14", "pip", "jq")
    for host in PYPI, PRIVATE:
        create_wheel(index.directory / host, "labtools", {"labtools.py": f"ORIGIN = {host!r}\n".encode()})


def create_project(laptop: Machine, name: str, files: dict[str, str]) -> None:
    (laptop.home / name).mkdir()
    for path, text in files.items():
        (laptop.home / name / path).write_text(text)
    laptop.own_files()


def uv_project(laptop: Machine, dependency: str) -> str:
    python = laptop.run("python3 -c 'import sys; print(*sys.version_info[:2], sep=\".\")'").stdout.strip()
    return PROJECT.format(python=python, dependency=dependency)


def host_of(result: Path) -> str:
    """Checks a result of train.py."""
    values = json.loads(result.read_text())
    assert values["version"] == "2.0.0" and values["host"] != "laptop", values
    return values["host"]


def venv(laptop: Machine, hosts: Hosts, _: Index) -> None:
    create_project(laptop, "venv", {"train.py": f"import markupsafe._speedups\n{TRAIN}"})
    laptop.run(f"cd venv; uv venv; uv pip install {OLD} markupsafe")
    laptop.run("\n".join(["cd venv", *README_LINES[1:]]))
    host = hosts[host_of(laptop.home / "venv/result.json")]
    host.run("command -v uv || python3 -c 'import iniconfig, markupsafe'", expect=1)


def other_python(laptop: Machine, _: Hosts, __: Index) -> None:
    """The hosts lack this version of Python, and take it from conda-forge."""
    create_project(laptop, "other_python", {"version.py": "import six, sys; print(*sys.version_info[:2])"})
    laptop.run("""cd other_python; micromamba create -qy -p ~/python -c conda-forge python
        uv venv -p ~/python/bin/python; uv pip install six""")
    output = laptop.run("cd other_python; flockwork run --sync -- .venv/bin/python version.py").stdout
    assert output == laptop.run("cd other_python; .venv/bin/python version.py").stdout


def conda(laptop: Machine, _: Hosts, __: Index) -> None:
    steps = "set -e\npython train.py\npython --version\njq -r .version result.json\ndirname $(command -v jq) >place"
    create_project(laptop, "conda", {"train.py": TRAIN, "steps.sh": steps})
    activate = 'cd conda; eval "$(micromamba shell hook -s bash)"; micromamba activate bio'
    laptop.run(f"micromamba create -qy -n bio -c conda-forge python pip jq; {activate}; pip install {OLD}")
    local = laptop.run(f"{activate}; bash steps.sh").stdout
    assert laptop.run(f"{activate}; flockwork run --sync -- bash steps.sh").stdout == local
    host_of(laptop.home / "conda/result.json")
    assert (laptop.home / "conda/place").read_text() != "/usr/bin\n"


def uv_run(laptop: Machine, _: Hosts, __: Index) -> None:
    create_project(laptop, "uv_run", {"train.py": TRAIN, "pyproject.toml": uv_project(laptop, OLD)})
    laptop.run("cd uv_run; uv sync; flockwork run --sync -- uv run train.py")
    host_of(laptop.home / "uv_run/result.json")


def pixi_run(laptop: Machine, hosts: Hosts, _: Index) -> None:
    create_project(laptop, "pixi_run", {"answer.sh": "hostname; command -v jq; jq -n '6 * 7'"})
    laptop.run("cd pixi_run; pixi init; pixi add jq")
    for command in "flockwork run --sync -- pixi run sh answer.sh", "pixi run flockwork run --sync -- sh answer.sh":
        host, program, answer = laptop.run(f"cd pixi_run; {command}").stdout.split()
        assert host in hosts and program.endswith("/.pixi/envs/default/bin/jq") and answer == "42", (host, program)


def executor(laptop: Machine, hosts: Hosts, _: Index) -> None:
    create_project(laptop, "executor", {"map.py": MAP, "helper.py": "def double(number): return 2 * number"})
    create_flockrun_wheel(laptop.home)
    (laptop.home / "requirements.txt").write_text("\n".join([OLD, *OF_FLOCKRUN]))
    laptop.run("cd executor; uv venv; uv pip install ~/flockrun-*.whl -r ~/requirements.txt")
    lines = laptop.run("cd executor; .venv/bin/python map.py").stdout.splitlines()
    results = [line.split()[1:] for line in lines if line.startswith("result ")]
    assert [values for _, *values in results] == [["0", "c"], ["2", "c"], ["4", "c"]], lines
    assert all(host in hosts for host, *_ in results), lines
    assert all(f"working on {number}" in lines for number in range(3)), lines
    code = "import flockrun; print(flockrun.load_checkpoint(7))"
    script = f"source .venv/bin/activate; flockwork run {{}} -- python -c '{code}'"
    assert laptop.run(f"cd executor; {script.format('--sync')}").stdout == "7\n"
    assert "hint: --sync sends" in laptop.run(f"cd executor; {script.format('')}", expect=None).stderr


def private_index(laptop: Machine, hosts: Hosts, index: Index) -> None:
    """Both indexes have `labtools` in the same version, and only the private one has the user's."""
    origin = "import labtools; print(labtools.ORIGIN)"
    create_project(laptop, "private", {"origin.py": origin, "pyproject.toml": uv_project(laptop, "labtools")})
    url = f"https://ana:{PASSWORD}@{PRIVATE}/simple"
    laptop.run(f"cd private; UV_INDEX={url} uv sync")
    laptop.run(f"mkdir by_pip; cd by_pip; cp ../private/origin.py .; uv venv; uv pip install --index {url} labtools")
    ways = [
        f"cd by_pip; source .venv/bin/activate; PIP_EXTRA_INDEX_URL={url} flockwork run --sync -- python origin.py",
        f"cd private; source .venv/bin/activate; UV_INDEX={url} flockwork run --sync -- python origin.py",
        f"cd private; UV_INDEX={url} flockwork run --sync -- uv run origin.py",
    ]
    for way in ways:
        assert "flockwork secret set INDEX_NETRC" in laptop.run(way, expect=2).stderr
    for password in "wrong", PASSWORD:
        laptop.run(f"echo 'machine {PRIVATE} login ana password {password}' | flockwork secret set INDEX_NETRC")
        for way in ways:
            done = laptop.run(way, expect=None)
            expected = (True, f"{PRIVATE}\n") if password == PASSWORD else (False, "")
            assert (done.returncode == 0, done.stdout) == expected and PASSWORD not in done.stderr, done
    assert not [seen for seen in index.requests if seen.host == PYPI and seen.path.startswith("/labtools")]
    # Nothing on the laptop says any more where this package came from.
    done = laptop.run("cd by_pip; source .venv/bin/activate; flockwork run --sync -- python origin.py", expect=None)
    assert PYPI not in done.stdout, done
    records = laptop.run("for id in $(flockwork ps --all -o id); do flockwork job $id -o json; done").stdout
    assert "origin.py" in records and PASSWORD not in records
    for host in hosts.values():
        assert not host.run(f"grep -rlsF {PASSWORD} .", expect=None).stdout


def late_host(laptop: Machine, hosts: Hosts, _: Index) -> None:
    """The tasks on the first hosts wait until one has run on the new host."""
    task = "set -e\npython train.py result-$1.json\ntouch ~/started\nuntil [ -e ~/go ]; do sleep 0.2; done"
    create_project(laptop, "sweep", {"train.py": TRAIN, "task.sh": task})
    first_hosts = [hosts[name] for name in "abc"]
    tasks = sum(node["slots"]["total"] for node in json.loads(laptop.run("flockwork nodes -o json").stdout)) + 2
    laptop.run(f"""cd sweep; uv venv; uv pip install {OLD}; source .venv/bin/activate
        flockwork submit --sync --array 1-{tasks} -- bash task.sh {{}}""")
    for host in first_hosts:
        host.run("until [ -e started ]; do sleep 0.2; done")
    laptop.run("flockwork add ana@d")
    hosts["d"].run("until [ -e started ]; do sleep 0.2; done")
    for host in hosts.values():
        host.run("touch go")
    laptop.run("cd sweep; flockwork wait last; flockwork fetch last")
    results = [host_of(laptop.home / f"sweep/result-{number}.json") for number in range(1, tasks + 1)]
    assert set(results) == set(hosts), results


def no_index(laptop: Machine, hosts: Hosts, _: Index) -> None:
    """The hosts forget the names of the indexes, so this case comes last."""
    create_project(laptop, "no_index", {"where.py": "import sys; print(sys.prefix)"})
    laptop.run("cd no_index; uv venv; uv pip install six")
    run = "cd no_index; source .venv/bin/activate; flockwork run --sync"
    for host in hosts.values():
        (host.root / "etc/hosts").write_text(f"127.0.0.1 localhost\n127.0.1.1 {host.name}\n")
    done = laptop.run(f"{run} -- python3 where.py", expect=None)
    assert done.returncode and not done.stdout and PYPI in done.stderr and "--node-software" in done.stderr, done
    assert laptop.run(f"{run} --node-software -- python3 where.py").stdout == "/usr\n"


CASES = venv, other_python, conda, uv_run, pixi_run, executor, private_index, late_host, no_index


def main() -> None:
    reason = obstacle() or (None if shutil.which("micromamba") else "micromamba is missing")
    if reason:
        print(f"skipped: environments on bare hosts, because {reason}")
        sys.exit(SKIPPED)
    os.umask(0o022)
    with tempfile.TemporaryDirectory(prefix="flockwork-index-") as directory:
        index = Index(Path(directory))
        fill(index)
        tools = Path(directory, "tools")
        subprocess.run(["micromamba", "create", "-qy", "-p", tools, "-c", "conda-forge", "uv", "pixi"], check=True)
        with lab(sys.argv[1], "abcd", jump_host=True) as (laptop, hosts), index.serving(laptop, *hosts.values()):
            for program in tools / "bin/uv", tools / "bin/pixi", shutil.which("micromamba"):
                shutil.copy(program, laptop.root / "local/bin")
            laptop.run(README_LINES[0])
            for case in CASES:
                if len(sys.argv) == 2 or case.__name__ in sys.argv[2:]:
                    case(laptop, hosts, index)
                    print(f"{case.__name__}: passed", flush=True)


if __name__ == "__main__":
    main()
