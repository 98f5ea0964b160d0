#!/usr/bin/env python3
"""Runs the manual's recipes for other tools from a laptop: `tests/end_to_end/laptop/recipes.py BINARY [HEADING...]`.

The machines have no internet. They install from a read-only mirror, which this script fills from PyPI and conda-forge.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

from lab import Machine, lab, obstacle

ROOT = Path(__file__).resolve().parents[3]
PACKAGES = ["dask==2026.11.0", "dask-jobqueue==0.9.0", "hydra-core==1.3.8"]
OF_FLOCKRUN = ["blake3", "cryptography", "h11", "tomli"]
TRAIN = """
import logging, socket, hydra

@hydra.main(config_path=".", config_name="config", version_base=None)
def train(config):
    logging.info("loss %s on %s", config.lr * config.seed, socket.gethostname())

train()
"""


def blocks(heading: str) -> dict[str, str]:
    """Returns the first code block of each language below a heading."""
    page = (ROOT / "docs/use-from/workflow-tools.md").read_text()
    section = page.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return dict(reversed(re.findall(r"^```(\w+)\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)))


def mirror_pypi(mirror: Path) -> None:
    pip = [sys.executable, "-m", "pip", "--python", "/usr/bin/python3", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*pip, "wheel", "--use-pep517", "-w", mirror, "uv==0.14.1", *PACKAGES, *OF_FLOCKRUN], check=True)
    with zipfile.ZipFile(next(mirror.glob("uv-*.whl"))) as wheel:
        (mirror / "uv").write_bytes(wheel.read(next(name for name in wheel.namelist() if name.endswith("scripts/uv"))))
    (mirror / "uv").chmod(0o755)


def mirror_conda_forge(mirror: Path) -> None:
    shutil.copy(shutil.which("micromamba"), mirror)
    channel = mirror / "conda-forge"
    indexes: dict[str, dict] = {"noarch": {}}
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "environment.yml").write_text(blocks("conda")["yaml"])
        create = ["micromamba", "create", "-qy", "-p", f"{directory}/env", "-f", f"{directory}/environment.yml"]
        subprocess.run(create, env=os.environ | {"CONDA_PKGS_DIRS": f"{directory}/packages"}, check=True)
        for file in Path(directory, "packages").rglob("repodata_record.json"):
            record = json.loads(file.read_text())
            del record["url"], record["channel"]
            (channel / record["subdir"]).mkdir(parents=True, exist_ok=True)
            shutil.copy(file.parents[2] / record["fn"], channel / record["subdir"])
            kind = "packages.conda" if record["fn"].endswith(".conda") else "packages"
            indexes.setdefault(record["subdir"], {}).setdefault(kind, {})[record["fn"]] = record
    for platform, index in indexes.items():
        (channel / platform).mkdir(exist_ok=True)
        (channel / platform / "repodata.json").write_text(json.dumps(index))


def use_mirror(machine: Machine, mirror: Path) -> None:
    for program in ("uv", "micromamba"):
        (machine.root / "local/bin" / program).symlink_to(mirror / program)
    (machine.root / "etc/uv").mkdir()
    (machine.root / "etc/uv/uv.toml").write_text(f'offline = true\nno-index = true\nfind-links = ["{mirror}"]\n')
    # micromamba demands certificates even for a local channel.
    shutil.copytree("/etc/ssl/certs", machine.root / "etc/ssl/certs", symlinks=True)
    (machine.home / ".condarc").write_text(f"channel_alias: file://{mirror}\n")


def in_project(laptop: Machine, files: dict[str, str], code: str) -> str:
    for name, text in files.items():
        (laptop.home / "study" / name).write_text(text)
    laptop.own_files()
    return laptop.run(f"cd study\n{code}").stdout


def dask(laptop: Machine, hosts: dict[str, Machine]) -> None:
    output = in_project(laptop, {"bag.py": blocks("Dask")["python"]}, "PYTHONPATH=~/lib uv run bag.py")
    assert int(output) == sum(number**2 for number in range(1000))
    assert laptop.run("flockwork ps --all -o id").stdout


def dask_jobqueue(laptop: Machine, hosts: dict[str, Machine]) -> None:
    code = blocks("Nextflow")["text"] + "timeout 200 uv run workers.py"
    output = in_project(laptop, {"workers.py": blocks("dask-jobqueue")["python"]}, code)
    assert int(output.split()[-1]) == sum(number**2 for number in range(100))
    assert any("Registered to" in log.read_text() for host in hosts.values() for log in host.root.glob("tmp/slurm-*"))


def hydra(laptop: Machine, hosts: dict[str, Machine]) -> None:
    in_project(laptop, {"train.py": TRAIN, "config.yaml": "lr: 1\nseed: 0\n"}, blocks("Hydra")["text"])
    for lr, seed in [(0.1, 1), (0.1, 2), (0.01, 1)]:
        run = laptop.home / f"study/runs/{lr}-{seed}"
        *_, loss, _, host = (run / "train.log").read_text().split()
        assert float(loss) == lr * seed and host in hosts
        assert (run / ".hydra/config.yaml").read_text() == f"lr: {lr}\nseed: {seed}\n"


def conda(laptop: Machine, hosts: dict[str, Machine]) -> None:
    shown = blocks("conda")

    def builds(environment: str) -> set[str]:
        """Runs four tasks on one node. Returns the path of their program, with the time of its environment."""
        task = """bash in-env.sh sh -c 'echo $(command -v jq) $(stat -c %y "$CONDA_PREFIX/ready")'"""
        code = "trap 'flockwork logs last' EXIT\n"
        code += f"flockwork submit --project --require node=a --array 1-4 --wait -- {task} >&2"
        return set(in_project(laptop, {"environment.yml": environment, "in-env.sh": shown["bash"]}, code).splitlines())

    [first] = builds(shown["yaml"])
    assert "/mamba/envs/" in first, first
    [edited] = builds(shown["yaml"] + "# edited\n")
    assert edited != first and builds(shown["yaml"]) == {first}
    assert in_project(laptop, {}, shown["text"]) == "42\n"


def main() -> None:
    if why := obstacle():
        print(f"skipped: {why}")
        return
    checks = {"Dask": dask, "dask-jobqueue": dask_jobqueue, "Hydra": hydra, "conda": conda}
    headings = sys.argv[2:] or list(checks)
    if "conda" in headings and not shutil.which("micromamba"):
        print("skipped: the recipe for conda, because micromamba is missing")
        headings.remove("conda")
    os.umask(0o022)
    with tempfile.TemporaryDirectory(prefix="flockwork-mirror-") as directory:
        mirror = Path(directory)
        mirror_pypi(mirror)
        if "conda" in headings:
            mirror_conda_forge(mirror)
        subprocess.run(["chmod", "-R", "a+rX", mirror], check=True)
        with lab(sys.argv[1], "ab", [mirror]) as (laptop, hosts):
            for machine in (laptop, *hosts.values()):
                use_mirror(machine, mirror)
            shutil.copytree(ROOT / "python/flockrun", laptop.home / "lib/flockrun")
            laptop.run("flockwork add --new-cluster ana@a ana@b")
            laptop.run(f"uv init --bare study; cd study; uv add {' '.join(PACKAGES + OF_FLOCKRUN)}")
            for heading in headings:
                checks[heading](laptop, hosts)
                print(f"{heading}: passed", flush=True)


if __name__ == "__main__":
    main()
