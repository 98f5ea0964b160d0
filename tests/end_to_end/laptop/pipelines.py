#!/usr/bin/env python3
"""Runs Snakemake from a laptop on three hosts that share nothing: `pipelines.py BINARY [CASE...]`.

Only the laptop has uv and Snakemake, and index.py stands in for PyPI. No machine has a Rust compiler.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from index import Index
from lab import USER_ID, Machine, lab, obstacle

REPOSITORY = Path(__file__).resolve().parents[3]
PLUGIN = "snakemake-executor-plugin-flockwork"
DEPENDENCIES = (REPOSITORY / "python" / PLUGIN / "pyproject.toml").read_text()
OLDEST = "snakemake==" + re.search(r'"snakemake>=([\d.]+)', DEPENDENCIES)[1]
LOCAL = "~/venv/bin/snakemake --cores 2"
REMOTE = "~/venv/bin/snakemake --executor flockwork --jobs 3"
SINGLE = f"{REMOTE} --snakefile ~/snakefiles/single_rules.smk"

Hosts = dict[str, Machine]


def download(index: Index, tools: Path) -> None:
    index.add_wheels(REPOSITORY / "python" / PLUGIN, "pytest", "hatchling")
    index.add_wheels(OLDEST)
    index.download_uv(tools)
    subprocess.run(["git", "clone", "--quiet", "--bare", "--no-hardlinks", REPOSITORY, tools / "git"], check=True)
    subprocess.run(["chown", "-hR", str(USER_ID), tools], check=True)


def install(laptop: Machine, tools: Path) -> None:
    shutil.copy(tools / "uv", laptop.root / "local/bin")
    shutil.copytree(Path(__file__).with_name("snakefiles"), laptop.home / "snakefiles")
    results = shutil.ignore_patterns(".snakemake", "reads", "results")
    shutil.copytree(REPOSITORY / "examples/snakemake", laptop.home / "example", ignore=results)
    laptop.own_files()
    laptop.run(f"ln -s {tools}/git git; uv venv venv; uv pip install -p venv --compile-bytecode {PLUGIN} pytest")
    laptop.run("flockwork add --new-cluster ana@a ana@b ana@c")


def jobs_of(laptop: Machine, log: str) -> dict[str, dict]:
    """Returns the jobs of one call of Snakemake, by rule and wildcards."""
    listing = log[log.index("flockwork ps --name") :].partition("`")[0]
    ids = laptop.run(f"{listing} -o id").stdout.split()
    jobs = [json.loads(laptop.run(f"flockwork job {id} -o json").stdout) for id in ids]
    return {job["name"].split("-", 2)[2]: job for job in jobs}


def base(laptop: Machine, _: Hosts) -> None:
    assert "2 passed" in laptop.run("venv/bin/pytest snakefiles/test_base.py", timeout=900).stdout


def files(laptop: Machine, _: Hosts) -> None:
    laptop.run("""echo far >outside; mkdir here; cd here; cp ../snakefiles/files.smk Snakefile
        echo word >.word; echo 1 >.note-a; echo 2 >.note-b; echo 'color: red' >../color.yaml
        echo 'echo "$@"' >helper.sh; echo first >notes
        echo 'import iniconfig; print(open(snakemake.input[0]).read().upper(), file=open(snakemake.output[0], "w"))' \
            >upper.py
        cp -r . ../there""")
    laptop.run(f"cd here; {LOCAL} --configfile ../color.yaml")
    command = f"cd there; {REMOTE} --configfile ../color.yaml"
    log = laptop.run(command, timeout=900).stderr
    assert "cannot take their place" not in log, log
    laptop.run("diff here/notes there/notes && test -e there/stray")
    warnings = re.findall(r"rule (\w+) names files that its node does not get: (\S+)", log)
    # `link` gets the log of the step before it, and lacks a file only if a step beside it has been quicker.
    assert sorted(warnings) in ([("upper", "out")], [("link", "out"), ("upper", "out")]), log
    laptop.run("diff -r here/out there/out; grep max_rss there/split.tsv; test ! -w there/out/all*")
    assert "Nothing to be done" in laptop.run(command).stderr


def temporary(laptop: Machine, _: Hosts) -> None:
    for name, command in (("local", LOCAL), ("remote", REMOTE)):
        laptop.run(f"mkdir -p temporary/{name}; cd temporary/{name}; {command} --snakefile ~/snakefiles/temporary.smk")
    laptop.run("cd temporary; diff -r -x .snakemake local remote")
    assert laptop.run("ls temporary/remote").stdout.split() == ["last", "left.copy"]


def failures(laptop: Machine, _: Hosts) -> None:
    laptop.run("touch only-here; mkdir -p failures/data; cd failures; echo old >precious; truncate -s 2M data/big")
    log = laptop.run(f"cd failures; {SINGLE} --keep-going broken absolute undeclared", expect=1).stderr
    for text in ("error 42", "lacks /home/ana/only-here", "cat: data/big: No such file", "of these rules: image"):
        assert text in log, log
    assert "nodes: data/big. Undeclared files are sent only up to 1 MiB each" in log, log
    assert "does not get: data/* (such as data/big)" in log, log
    assert re.findall(r"rule (\w+): these files exist here, but were not sent: (\S+)\.", log) == [
        ("undeclared", "data/big")
    ], log
    assert not re.search(r"  \| .*(localrule|Forced|Storing output|mem_mb|Error in rule|At least one)", log), log
    assert laptop.run("cd failures; test ! -e broken; cat broken.log precious").stdout == "noted\nold\n"
    assert laptop.run(f"cd failures; {SINGLE} optional >&2; cat optional").stdout == "2097152\n"
    laptop.run("cd failures; mkdir qc; echo qc >.flockworkignore; echo report >qc/report; echo mine >.mine")
    assert "cat: qc/report: No such file" in laptop.run(f"cd failures; {SINGLE} scan", expect=1).stderr
    assert laptop.run(f"cd failures; {SINGLE} report >&2; cat report").stdout == "a\nb\n"
    assert laptop.run(f"cd failures; {SINGLE} report-c >&2; cat report-c").stdout == "c\n"
    kept = laptop.run(f"cd failures; {SINGLE} scribble >&2; cat .mine .snakemake/undeclared/*/*").stdout
    assert kept == "mine\ntheirs\n"
    assert "resource `gpu_model`" in laptop.run(f"cd failures; {SINGLE} model", expect=1).stderr
    assert "image; use `--sdm conda`" in laptop.run(f"cd failures; {SINGLE} image --sdm apptainer", expect=1).stderr
    log = laptop.run(f"cd failures; SNAKEMAKE_OUTPUT_CACHE=. {SINGLE} image --cache", expect=1).stderr
    assert "flockwork refuses --cache" in log and "Traceback" not in log, log


def later_snakemake(laptop: Machine, _: Hosts) -> None:
    """Python removes two methods at each start, here and on the node."""
    laptop.run("mkdir -p later_snakemake/site")
    (laptop.home / "later_snakemake/site/sitecustomize.py").write_text(
        "import contextlib\n"
        "with contextlib.suppress(ImportError):\n"
        "    import snakemake.api, snakemake.dag, snakemake.workflow\n"
        "    del snakemake.dag.DAG.create_conda_envs, snakemake.workflow.Workflow.workdir\n"
    )
    precommand = "'export PYTHONPATH=$PWD/root/home/ana/later_snakemake/site'"
    log = laptop.run(f"cd later_snakemake; PYTHONPATH=site {SINGLE} methods --precommand {precommand}").stderr
    assert laptop.run("cat later_snakemake/methods").stdout == "False\n", log
    assert re.findall(r"lacks the internal `(\S+)`", log) == ["snakemake.workflow:Workflow.workdir"], log


def same_values(laptop: Machine, _: Hosts) -> None:
    remote = f"{REMOTE} --cores 9999"
    laptop.run("""mkdir same_values; cd same_values; cp ../snakefiles/values.smk Snakefile
        mkdir .resources data; touch .resources/adapters ../linked short long data/{a..h}; ln -s ../linked link
        printf 'import os\ndef token(): return os.urandom(8).hex()' >helpers.py""")
    laptop.run(f"cd same_values; {remote} natural inherited second; test -e natural -a -e inherited -a -e second")
    labels = {
        "parameter": "params.mode",
        "number": "params.0",
        "variable": "{MODE}",
        "key": "{config[mode]}",
        "command": "command",
        "body": "{MODE}",
        "choice": "input",
        "merge": "len(input)",
        "environment": "params.0",
    }
    for rule, label in labels.items():
        log = laptop.run(f"cd same_values; COLOR=red {remote} {rule}", expect=1).stderr
        assert re.search(rf"rule {rule}: `{re.escape(label)}` is '.+' on your machine, but '.+' on the node", log), log
        assert "runner.py" not in log and not (laptop.home / "same_values" / rule).exists(), log
    laptop.run(f"cd same_values; COLOR=red {remote} environment --envvars COLOR; grep red environment")


def absolute_outputs(laptop: Machine, hosts: Hosts) -> None:
    laptop.run("mkdir absolute_outputs; cd absolute_outputs; cp ../snakefiles/absolute.smk Snakefile")
    for directory in "/home/ana/absolute_outputs/results", "/home/ana/elsewhere":
        log = laptop.run(f"cd absolute_outputs; {REMOTE} -w 1 --config outdir={directory}", expect=1).stderr
        assert f"the output {directory}/count would stay on the node, because its path is absolute" in log, log
        assert not any((host.root / directory[1:] / "count").exists() for host in hosts.values())
    assert laptop.run(f"cd absolute_outputs; {REMOTE} >&2; cat results/count").stdout == "42\n"
    laptop.run("cd absolute_outputs; echo 7 >reads")
    log = laptop.run(f"cd absolute_outputs; {REMOTE} -w 1 copy", expect=1).stderr
    assert "the input /home/ana/absolute_outputs/reads has an absolute path" in log, log
    # A node on the laptop shares its disk.
    assert laptop.run(f"""cd absolute_outputs; export XDG_CONFIG_HOME=$PWD/.own XDG_STATE_HOME=$PWD/.own
        export FLOCKWORK_ADDR=127.0.0.1:7070; flockwork node --data-dir .own/node --docker off &>.log &
        trap "kill $!; wait" EXIT; until flockwork nodes | grep -q serving; do kill -0 $!; sleep 0.2; done
        {REMOTE} --config outdir=/home/ana/elsewhere >&2; cat ~/elsewhere/count""").stdout == "42\n"
    assert not list(laptop.home.glob(".flockwork-*")) + list(laptop.home.glob("absolute_outputs/**/.flockwork-*"))


def packages(laptop: Machine, hosts: Hosts) -> None:
    """A rule finds the same programs as in a local run, wherever the environment is in the user's PATH."""
    laptop.run("mkdir packages; cd packages; cp ../snakefiles/packages.smk Snakefile")
    for path, expected in [
        ("$PATH", "iniconfig True missing"),
        ("~/venv/bin:$PATH", "iniconfig False found"),
        ("$PATH:~/venv/bin", "iniconfig True found"),
    ]:
        for command in LOCAL, REMOTE:
            script = f"cd packages; PATH={path} {command} --forceall --config module=iniconfig >&2; cat programs"
            assert laptop.run(script, timeout=900).stdout.split() == expected.split(), (path, command)

    run = f"cd packages; FLOCKWORK_NODE_SOFTWARE=1 {REMOTE} --forceall"
    assert "has neither uv nor Snakemake" in laptop.run(run, expect=1).stderr
    for host in hosts.values():
        shutil.copy(laptop.root / "local/bin/uv", host.root / "local/bin")
    assert laptop.run(f"{run} >&2; cat programs", timeout=900).stdout.split() == ["json", "True", "missing"]
    for host in hosts.values():
        (host.root / "local/bin/uv").unlink()


def interrupt(laptop: Machine, _: Hosts) -> None:
    log = laptop.run(f"""mkdir interrupt; cd interrupt
        env --default-signal=INT {SINGLE} endless greedy 2>log &
        until grep -qs 'no live node can run' log; do kill -0 $!; sleep 0.2; done
        name=$(grep -om 1 'smk-[0-9a-f]*-' log)endless
        until flockwork logs $(flockwork ps --name $name -o id) | grep sleeping; do kill -0 $!; sleep 0.2; done
        kill -INT $!; wait; cat log""").stdout
    assert laptop.run("cd interrupt; cat endless*", expect=None).stdout == "begun\n", log
    for job in jobs_of(laptop, log).values():
        laptop.run(f"flockwork wait {job['id']}", expect=None)
    jobs = jobs_of(laptop, log)
    assert [job["state"] for job in jobs.values()] == ["cancelled"] * 2, jobs
    spec = jobs["greedy"]["spec"]
    assert [spec[name] for name in ("cpus", "gpus", "memory", "timeout")] == [1, 3, "1250000000B", "2h 1m"], spec
    assert not jobs["endless"]["spec"].get("memory")


def traffic(laptop: Machine, _: Hosts) -> None:
    # The first job also sends uv.
    laptop.run(f"mkdir traffic; cd traffic; {REMOTE} --snakefile ~/snakefiles/packages.smk", timeout=900)
    sent = "cat /sys/class/net/eth0/statistics/tx_bytes"
    script = f"cd traffic; {sent}; {SINGLE} checksum --cores 9999; md5sum --quiet -c checksum; {sent}"
    result = laptop.run(script)
    assert int(laptop.run("cat traffic/threads").stdout) == jobs_of(laptop, result.stderr)["large"]["spec"]["cpus"]
    before, after = map(int, result.stdout.split())
    assert after - before < 3_000_000, after - before


def example(laptop: Machine, hosts: Hosts) -> None:
    laptop.run(f"cd example; ./simulate.py a b; {REMOTE}", timeout=900)

    laptop.run(f"uv pip uninstall -p venv {PLUGIN}")
    laptop.run(f"uv pip install -p venv git+file://$(realpath git)#subdirectory=python/{PLUGIN}")
    log = laptop.run(f"cd example; ./simulate.py c; {REMOTE}").stderr
    assert jobs_of(laptop, log).keys() == {"trim-c", "drop_short-c", "count-c", "merge"}, log

    # The jobs on the victim cannot end before it dies. The laptop talks to this host, too.
    hold = "if [ $HOSTNAME = a ]; then touch ~/held; sleep 1000; fi"
    command = laptop.command(f"cd example; ./simulate.py d e f; timeout 900 {REMOTE} --precommand '{hold}' 2>../log")
    with subprocess.Popen(command, stdin=subprocess.DEVNULL) as snakemake:
        hosts["a"].run("until [ -e held ]; do sleep 0.1; done")
        hosts["a"].kill()
    log = (laptop.home / "log").read_text()
    assert snakemake.returncode == 0, log
    assert any(len(job["attempts"]) > 1 for job in jobs_of(laptop, log).values())
    laptop.run(f"cp -r example local; cd local; rm -r results; {LOCAL}; diff -r results ../example/results")


def oldest(laptop: Machine, hosts: Hosts) -> None:
    """Repeats the cases with the oldest Snakemake that the plugin accepts."""
    laptop.run(f"uv pip install -p venv --compile-bytecode {OLDEST}")
    for case in CASES:
        laptop.run(f"rm -rf {case.__name__} here there linked elsewhere")
        case(laptop, hosts)
    laptop.run("uv pip install -p venv --compile-bytecode --upgrade-package snakemake snakemake")


CASES = base, files, temporary, failures, later_snakemake, same_values, absolute_outputs, packages, interrupt, traffic


def main() -> None:
    if why := obstacle():
        print(f"skipped: {why}")
        return
    if subprocess.run("test -x /usr/bin/seqtk && /usr/bin/python3 -c 'import tomllib'", shell=True).returncode:
        print("skipped: /usr/bin lacks seqtk, or Python 3.11 or later")
        return
    os.umask(0o022)
    with tempfile.TemporaryDirectory(prefix="flockwork-tools-") as directory:
        index = Index(Path(directory, "index"))
        tools = Path(directory, "tools")
        tools.mkdir()
        download(index, tools)
        with lab(sys.argv[1], tools=[tools]) as (laptop, hosts), index.serving(laptop, *hosts.values()):
            install(laptop, tools)
            for case in (*CASES, oldest, example):
                if len(sys.argv) == 2 or case.__name__ in sys.argv[2:]:
                    case(laptop, hosts)
                    print(f"{case.__name__}: passed", flush=True)


if __name__ == "__main__":
    main()
