"""A program that changes its directory at random, and the check of what it has left.

    power_cuts.py run SEED STOP_FILE    continues from its checkpoint, and works until STOP_FILE exists
    power_cuts.py check SEED            repeats that run locally, and prints how often the program has started

Each change is one system call or SQL statement, and the file `trace` gets a line before it. At each start, the trace
also gets all that the program has found. So `check` knows, to within one change, where each attempt was cut off. It
kills a local run at the same places, and must get the same directories.
"""

import contextlib
import hashlib
import json
import os
import random
import shutil
import sqlite3
import sys
import tempfile
import time
from pathlib import Path

# The seed chooses how the program saves. The test passes the matching path to `--checkpoint`.
IN_PLACE, RENAMED, LINKED, IN_DATABASE = range(4)
NAMES = ["a", "b", "c", "d/a", "d/b", "x", "x/a"]
APPEND = os.O_WRONLY | os.O_CREAT | os.O_APPEND
REPLACE = os.O_WRONLY | os.O_CREAT | os.O_TRUNC


def rows_of_database():
    if not os.path.exists("db"):
        return []
    with contextlib.closing(sqlite3.connect("db")) as db:
        assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
        has_table = db.execute("select 1 from sqlite_master").fetchall()
        return db.execute("select * from steps order by rowid").fetchall() if has_table else []


def digest(data):
    return f"{len(data)} bytes, {hashlib.sha256(data).hexdigest()[:12]}"


def contents():
    """Describes the current directory. A database counts by its rows, after SQLite has applied its journal."""
    found = {"db": digest(repr(rows_of_database()).encode())}
    for path in Path().rglob("*"):
        if str(path).startswith(("db", "trace", ".flockwork")):
            continue
        if path.is_symlink():
            found[str(path)] = f"link to {os.readlink(path)}"
        else:
            found[str(path)] = "directory" if path.is_dir() else digest(path.read_bytes())
    return found


class Program:
    def __init__(self, seed, before_change, after_change):
        self.seed = seed
        self.before_change = before_change
        self.after_change = after_change
        self.changes = 0
        self.is_writing = False

    def change(self, call, *arguments):
        """A random change may be impossible, such as the removal of a missing file. It then does nothing."""
        self.changes += 1
        self.before_change(self.changes)
        result = None
        with contextlib.suppress(FileNotFoundError, FileExistsError, IsADirectoryError, NotADirectoryError):
            result = call(*arguments)
        self.after_change(self.changes)
        return result

    def write(self, name, flags, *parts):
        self.is_writing = True
        if (file := self.change(os.open, name, flags, 0o644)) is not None:
            for part in parts:
                self.change(os.write, file, part)
            os.close(file)
        self.is_writing = False

    def move_link(self, name, target):
        self.change(os.unlink, "new-link")
        self.change(os.symlink, target, "new-link")
        self.change(os.rename, "new-link", name)

    def remove_directory(self, name):
        if os.path.isdir(name):
            for file in sorted(os.listdir(name)):
                self.change(os.unlink, f"{name}/{file}")
            self.change(os.rmdir, name)

    def change_at_random(self, rng):
        name, other = rng.sample(NAMES, 2)
        kind = rng.choice(["append", "append", "replace", "rename", "delete", "link", "mkdir", "rmdir"])
        if kind in ("append", "replace"):
            self.write(name, APPEND if kind == "append" else REPLACE, rng.randbytes(20), rng.randbytes(20))
        elif kind == "rename" and not os.path.isdir(name) and not os.path.isdir(other):
            self.change(os.rename, name, other)
        elif kind == "delete":
            self.change(os.unlink, name)
        elif kind == "link":
            self.move_link("best", name)
        elif kind == "mkdir":
            self.change(os.mkdir, rng.choice("dx"))
        elif kind == "rmdir":
            self.remove_directory(rng.choice("dx"))

    def load(self):
        if self.seed % 4 == IN_DATABASE:
            return max((step for step, _ in rows_of_database()), default=0)
        state = Path("state/step" if self.seed % 4 == LINKED else "state")
        if not state.exists():
            return 0
        first, second = state.read_text().split()
        assert first == second, "the checkpoint is torn"
        return int(first)

    def save(self, step):
        half = b"%09d\n" % step
        if self.seed % 4 == IN_PLACE:
            self.write("state", REPLACE, half, half)
        elif self.seed % 4 == RENAMED:
            self.write("state.tmp", REPLACE, half, half)
            self.change(os.rename, "state.tmp", "state")
        elif self.seed % 4 == LINKED:
            self.change(os.mkdir, f"step-{step}")
            self.write(f"step-{step}/step", REPLACE, half, half)
            self.move_link("state", f"step-{step}")
            self.remove_directory(f"step-{step - 1}")

    def run(self, is_done):
        step = self.load()
        db = sqlite3.connect("db", isolation_level=None)
        # With this small cache, a transaction changes the database before its commit, so the journal is needed.
        journal = ("delete", "wal", "truncate")[self.seed % 3]
        db.executescript(f"pragma synchronous = off; pragma cache_size = 2; pragma journal_mode = {journal}")
        self.change(db.execute, "create table if not exists steps (step, data)")
        while not is_done(self.changes):
            step += 1
            rng = random.Random(f"{self.seed} {step}")
            self.write("log", APPEND, b"step %d\n" % step)
            if self.seed % 5 == 4:
                # A file of several pieces that grows all the time.
                self.write("frames", APPEND, rng.randbytes(5 << 20 if step == 1 else 10_000))
            self.change(db.execute, "begin")
            self.change(db.execute, "delete from steps where step < ?", [step - 3])
            self.change(db.executemany, "insert into steps values (?, ?)", [(step, rng.randbytes(3000))] * 6)
            self.change_at_random(rng)
            self.change(db.execute, "commit")
            for _ in range(4):
                self.change_at_random(rng)
            self.save(step)
        db.close()


def run(seed, stop_file):
    def trace(line):
        file = os.open("trace", APPEND, 0o644)
        os.write(file, f"{line}\n".encode())
        os.close(file)

    trace(json.dumps(contents()))
    # The node gives up a try that meets a half-written file, and then waits. So these moments are short.
    program = Program(seed, lambda _: trace("."), lambda _: time.sleep(0.001 if program.is_writing else 0.02))
    program.run(lambda _: os.path.exists(stop_file))


def run_locally(seed, changes, cut):
    """Makes so many changes. `cut` kills the program "before" or "after" the last one, and "never" lets it finish."""

    def exit_at(moment):
        return lambda count: os._exit(0) if moment == cut and count == changes else None

    if changes == 0:
        return
    if (child := os.fork()) == 0:
        Program(seed, exit_at("before"), exit_at("after")).run(lambda count: cut == "never" and count >= changes)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0, "the local run has failed"


def journals():
    return sorted(map(str, Path().glob("db-*")))


def differences(found, local):
    names = sorted(name for name in found.keys() | local.keys() if found.get(name) != local.get(name))
    return [f"{name}: {found.get(name)}, but locally {local.get(name)}" for name in names]


def check(seed, scratch):
    starts, changes = [], []
    for line in Path("trace").read_text().splitlines():
        if line == ".":
            changes[-1] += 1
        else:
            starts.append(json.loads(line))
            changes.append(0)
    returned_journals = journals()
    returned = contents()

    os.chdir(shutil.copytree("../sent", scratch / "sent"))
    assert not (wrong := differences(starts[0], contents())), f"at the first start: {wrong}"
    fitting = [Path.cwd()]
    for number, found in enumerate(starts[1:], 1):
        earlier, fitting = fitting[0], []
        for cut in ("before", "after"):
            os.chdir(shutil.copytree(earlier, scratch / f"{number}-{cut}", symlinks=True))
            run_locally(seed, changes[number - 1], cut)
            if not (wrong := differences(found, contents())):
                fitting.append(Path.cwd())
        assert fitting, f"no power cut leaves the directory of restart {number}: {wrong}"
    # Both cuts at the first write of a transaction leave the same rows, but only the later one makes SQLite roll back
    # and delete its journal. That shows at the end if the last attempt had no step left to do.
    for directory in fitting:
        os.chdir(directory)
        run_locally(seed, changes[-1], "never")
        if journals() == returned_journals:
            break
    assert journals() == returned_journals, f"these journals have returned: {returned_journals}"
    assert not (wrong := differences(returned, contents())), f"at the end: {wrong}"
    print(len(starts))


if sys.argv[1] == "run":
    run(int(sys.argv[2]), sys.argv[3])
else:
    scratch = tempfile.mkdtemp(dir="..")
    check(int(sys.argv[2]), Path(scratch).resolve())
