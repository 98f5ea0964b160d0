"""Runs the same scripts with `ProcessPoolExecutor` and with `flockrun.Executor`, and compares what they print."""

import os
import subprocess
import sys
import textwrap

import pytest
from test_workers import started_node

HEAD = """
import collections, dataclasses, enum, fcntl, functools, multiprocessing, pickle, random, sqlite3, sys, threading
import concurrent.futures, flockrun
Pool = concurrent.futures.ProcessPoolExecutor if sys.argv[1] == "pool" else flockrun.Executor
def show(work, prepare=None, values=(1, 2, 3)):
    with Pool(1, multiprocessing.get_context("fork"), prepare) as pool:
        print([pool.submit(work, value).result() for value in values], list(pool.map(work, values)))
"""

SCRIPTS = {
    "global of the initializer": """
        factor, settings = 1, {}
        def prepare():
            global factor, offset
            factor, offset, settings["lock"] = 7, 100, threading.Lock()
        def work(x): return x * factor + offset, list(settings)
        show(work, prepare)""",
    "aliases and state of functions": """
        inner = {}
        outer = {"inner": inner}
        def count(seen=[]): return seen.append(0) or len(seen)
        def prepare(): inner["k"] = work.factor = 7
        def work(x): return str(outer), work.factor, count()
        show(work, prepare)""",
    "state between calls": """
        calls, seen, rng = 0, [], random.Random(1)
        def count():
            global calls
            calls += 1
        def work(x):
            count(), seen.append(x)
            return calls, len(seen), rng.random()
        show(work)""",
    "attribute of a class": """
        class Model:
            weights = None
            @classmethod
            def load(cls): cls.weights = [5, 6, 7, 8]
            def predict(self, x): return self.weights[x]
        show(Model().predict, Model.load)""",
    "result whose methods use a connection": """
        database = None
        @dataclasses.dataclass
        class Row:
            value: int
            def doubled(self): return Row(*database.execute("select 2 * ?", [self.value]).fetchone())
        def prepare():
            global database
            database = sqlite3.connect(":memory:")
        def work(x): return Row(x).doubled()
        show(work, prepare)
        print(Row.doubled.__globals__ is globals())""",
    "pickle of own classes": """
        Point, Color = collections.namedtuple("Point", "x y"), enum.Enum("Color", "RED BLUE")
        @dataclasses.dataclass
        class State: epoch: int
        def work(x): return pickle.loads(pickle.dumps((x, State(1))))
        show(work, values=[Point(1, 2), Color.RED])""",
    "own exception": """
        class Refused(Exception): pass
        def work(x): raise Refused(x)
        try: show(work)
        except Refused as error: print(repr(error))""",
    "cached function": """
        @functools.cache
        def fib(n): return n if n < 2 else fib(n - 1) + fib(n - 2)
        def work(x): return fib(x + 9), fib.cache_info()
        def shown(x): return str(work(x))
        show(shown)""",
    "sentinel and registry": """
        MISSING, handlers = object(), {}
        def work(x, default=MISSING): return default is MISSING, handlers["work"] is work
        handlers["work"] = work
        show(work)""",
    "pool in a call": """
        def square(x): return x * x
        def work(x):
            with multiprocessing.get_context("fork").Pool(1) as inner: return inner.map(square, range(x))
        show(work, values=[3])""",
    "lock ends with the pool": """
        def prepare():
            global file
            fcntl.flock(file := open("lock", "w"), fcntl.LOCK_EX)
        show(abs, prepare)
        fcntl.flock(open("lock"), fcntl.LOCK_EX | fcntl.LOCK_NB)""",
}


@pytest.fixture(scope="module")
def output_of(tmp_path_factory):
    """Calls on several nodes would have several workers."""
    directory = tmp_path_factory.mktemp("scripts")
    with started_node(tmp_path_factory.mktemp("state")) as node:

        def run(script, kind):
            (directory / "main.py").write_text(HEAD + textwrap.dedent(script))
            variables = os.environ | {"FLOCKWORK_ADDR": node.address}
            return subprocess.check_output([sys.executable, "main.py", kind], cwd=directory, env=variables, text=True)

        yield run


@pytest.mark.parametrize("name", SCRIPTS)
def test_script_prints_the_same(output_of, name):
    assert output_of(SCRIPTS[name], "cluster") == output_of(SCRIPTS[name], "pool") != ""


def test_later_change_of_the_caller_reaches_a_warm_worker(output_of):
    script = """
        def work():
            rates.append(0)
            return rates, helper()
        with Pool(1) as pool:
            for rates, helper in [([1], lambda: "a"), ([2], lambda: "b")]: print(*pool.submit(work).result())"""
    assert output_of(script, "cluster") == "[1, 0] a\n[2, 0] b\n"


def test_checkpoint_of_an_own_class_is_loaded_again(output_of):
    script = """
        @dataclasses.dataclass
        class State: epoch: int
        def train():
            if state := flockrun.load_checkpoint(None): return state
            flockrun.save_checkpoint(State(4))
            raise OSError
        with Pool(1, retries=1) as pool: print(pool.submit(train).result() == State(4))"""
    assert output_of(script, "cluster") == "True\n"
