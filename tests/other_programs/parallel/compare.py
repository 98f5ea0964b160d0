"""Runs each line of cases.txt with GNU parallel and with `flockwork parallel`, and compares the results.

Usage: compare.py FLOCKWORK GNU_PARALLEL [TEXT]. With TEXT, only the lines that contain it run.
`FLOCKWORK_ADDR` names the cluster. A result is the standard output, the standard error, the exit code, and all
files with their modes. The lines of differences.txt run only with flockwork, and must succeed.
For the lines of files.txt, GNU parallel runs its tasks over ssh.
"""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import ssh_host

CASES_AT_ONCE = 6
TIMEOUT_SECONDS = 300

INPUT_FILES = {
    "words": "one\ntwo words\nthree\n",
    "paths": "a/b.c/d.tar.gz\n.hidden\nend.\na.b/c\ndir/\n/top\n/\na//b\n../up.x\n",
    "table.tsv": "name\tfile\nAda L\td/a.txt\n Bo \tb.c\n",
    "table.csv": 'plain,"with, comma"\n"two\nlines","a ""quote"""\n,\n',
}

FUNCTIONS = 'refuses() { "${@:2}" 2>message; test $? = 2 && grep -- "$1" message || ! cat message; }; '

# GNU parallel keeps what it has measured about the machine there.
CACHE = ".parallel/tmp"


def install(directory, command):
    """Creates a directory with a program `parallel` that runs the command."""
    directory.mkdir()
    # Unlike dash, bash keeps exported functions.
    (directory / "parallel").write_text(f'#!/bin/bash\nexec {shlex.join(command)} "$@"\n')
    (directory / "parallel").chmod(0o755)
    return directory


def files_in(directory):
    files = {}
    for path in directory.rglob("*"):
        name = str(path.relative_to(directory))
        if name != ".parallel" and not name.startswith(CACHE):
            files[name] = (oct(path.lstat().st_mode), path.read_bytes() if path.is_file() else None)
    return files


def run(line, programs, directory):
    """Runs a line in a new directory, which is also its home."""
    directory.mkdir()
    for name, text in INPUT_FILES.items():
        (directory / name).write_text(text)
    environment = {name: os.environ[name] for name in ("FLOCKWORK_ADDR", "PERL5LIB") if name in os.environ}
    environment |= {
        "PATH": f"{programs}:/usr/bin:/bin",
        "HOME": str(directory),
        "XDG_STATE_HOME": f"{directory}.state",
        "XDG_CACHE_HOME": str(directory.parent / "cache"),
        "LC_ALL": "C",
    }
    # With a last command of its own, bash stays the parent of `parallel`.
    command = ["bash", "-c", f"{FUNCTIONS}{line}\nexit $?"]
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, cwd=directory, env=environment, start_new_session=True, **pipes) as shell:
        try:
            stdout, stderr = shell.communicate(timeout=TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            os.killpg(shell.pid, signal.SIGKILL)
            sys.exit(f"no end after {TIMEOUT_SECONDS} s with {programs.name}: {line}")
    # GNU parallel warns if the machine is slow.
    stderr = re.sub(rb"(?m)^parallel: Warning: .*\n", b"", stderr)
    result = {"stdout": stdout, "stderr": stderr, "exit code": shell.returncode} | files_in(directory)
    shutil.rmtree(directory)
    return result


def differences(line, programs, directory):
    expected, found = (run(line, of, directory) for of in programs)
    parts = [part for part in expected | found if expected.get(part) != found.get(part)]
    return "".join(
        f"  {part}\n    GNU:       {expected.get(part)!r:.400}\n    flockwork: {found.get(part)!r:.400}\n"
        for part in parts
    )


def failure(line, programs, directory):
    result = run(line, programs, directory)
    return f"  {result['stdout']!r}\n  {result['stderr']!r}\n" if result["exit code"] else ""


def lines_of(name, text):
    lines = Path(__file__).with_name(name).read_text().splitlines()
    return [line for line in lines if line and not line.startswith("#") and text in line]


def unexplained_options(flockwork, gnu):
    """Returns the options of GNU parallel that flockwork neither has nor refuses with a reason."""
    source = Path(gnu).read_text(errors="replace")
    table = source[source.index("sub options_completion_hash") :].split("\n}\n")[0]
    # An entry begins with the names of an option. Those with `_` at their beginning are internal.
    names = re.findall(r'^\s*\(?"([a-zA-Z0-9][\w-]*)(?:[|=:\[]|" *=>)', table, re.MULTILINE)
    assert len(names) > 120, f"the list of options was not found in {gnu}"
    options = {("-" if len(name) == 1 else "--") + name for name in names} - {"--linkinputsource"}

    def is_unexplained(option):
        answer = subprocess.run([flockwork, "parallel", option, "--help"], capture_output=True, timeout=TIMEOUT_SECONDS)
        return b"unexpected argument" in answer.stderr

    return sorted(filter(is_unexplained, options))


def main():
    flockwork, gnu, text = [*sys.argv[1:], ""][:3]
    cases, own = lines_of("cases.txt", text), lines_of("differences.txt", text)
    obstacle = ssh_host.obstacle()
    remote = [] if obstacle else lines_of("files.txt", text)
    with tempfile.TemporaryDirectory() as name, ExitStack() as hosts, ThreadPoolExecutor(CASES_AT_ONCE) as pool:
        top = Path(name)
        programs = [install(top / "gnu", [gnu]), install(top / "flockwork", [flockwork, "parallel"])]
        (programs[1] / "flockwork").symlink_to(flockwork)
        runs = [pool.submit(differences, line, programs, top / f"case{at}") for at, line in enumerate(cases)]
        if remote:
            command = hosts.enter_context(ssh_host.gnu_over_ssh(gnu, top / "sshd"))
            pair = [install(top / "gnu-over-ssh", command), programs[1]]
            runs += [pool.submit(differences, line, pair, top / f"files{at}") for at, line in enumerate(remote)]
            cases += remote
        runs += [pool.submit(failure, line, programs[1], top / f"own{at}") for at, line in enumerate(own)]
        wrong = [f"FAILED: {line}\n{run.result()}" for line, run in zip(cases + own, runs, strict=True) if run.result()]
    print("".join(wrong), end="")
    print(f"{len(cases)} command lines compared with GNU parallel, {len(own)} differences checked: {len(wrong)} failed")
    unexplained = [] if text else unexplained_options(flockwork, gnu)
    if unexplained:
        print("options that are refused without a reason:", *unexplained)
    if wrong or unexplained or not runs:
        return 1
    if obstacle:
        print(f"skipped: the comparison over ssh, because {obstacle}")
    return 77 if obstacle else 0


if __name__ == "__main__":
    sys.exit(main())
