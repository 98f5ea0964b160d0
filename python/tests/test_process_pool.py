"""Runs the same scripts with `ProcessPoolExecutor` and with `flockrun.Executor`, and compares what they print."""

import os
import subprocess
import sys
import textwrap

import pytest
from test_workers import started_node

HEAD = """
import collections, dataclasses, enum, fcntl, functools, multiprocessing, pickle, random, sqlite3, sys, threading
import concurrent.futures, flockrun, importlib, os, pathlib, warnings
Pool = concurrent.futures.ProcessPoolExecutor if sys.argv[1] == "pool" else flockrun.Executor
warnings.filterwarnings("error", "the calls see no later change")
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
    "directory of the initializer": """
        os.makedirs("run", exist_ok=True)
        show(os.path.abspath, lambda: os.chdir("run"), "abc")""",
    "initializer for each call": """
        args = {}
        def prepare(): args["double"] = 2 * args["rate"]
        def work(): return args
        def results(function):
            for args["rate"] in (1, 2, 3):
                with Pool(1, multiprocessing.get_context("fork"), prepare) as pool: yield pool.submit(function).result()
        if sys.argv[1] == "cluster":  # the local pool refuses this option with fork
            def results(function):
                with Pool(1, initializer=prepare, max_tasks_per_child=1) as pool:
                    return [future.result() for future in [pool.submit(function) for args["rate"] in (1, 2, 3)]]
        print(*results(work), *results(functools.partial(work)))""",
    "one version after a reload": """
        def write(version): pathlib.Path("model.py").write_text(f"version = {version}")
        def version(_): return model.version
        def meet(number):
            open("meeting", "rw"[number]).close()  # needs two workers
            return model.version
        write(1), os.mkfifo("meeting")
        import model
        with Pool(2, multiprocessing.get_context("fork")) as pool:
            pool.submit(version, 0).result()
            write(22), importlib.reload(model)
            print(len(set(pool.map(meet, range(2)))))
        os.remove("meeting")""",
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


def test_change_that_the_initializer_hides_gets_one_warning(output_of):
    script = """
        args = {}
        def prepare(): args["device"] = "cpu"
        def work(): return args["rate"]
        with warnings.catch_warnings(record=True) as told, Pool(1, multiprocessing.get_context("fork"), prepare) as p:
            warnings.simplefilter("always", RuntimeWarning)
            print([p.submit(work).result() for args["rate"] in (1, 2, 3)])
        for warning in told:
            if warning.category is RuntimeWarning: print(str(warning.message).partition(",")[0])"""
    assert output_of(script, "cluster") == output_of(script, "pool") + "the calls see no later change of args\n"


def test_worker_stays_until_an_edited_module_is_reloaded(output_of):
    script = """
        pathlib.Path("edited.py").write_text("version = 1")
        import edited
        def work(): return edited.version, os.getpid()
        with Pool(1) as pool:
            first = pool.submit(work).result()
            importlib.reload(edited)
            print(pool.submit(work).result() == first)
            pathlib.Path("edited.py").write_text("version = 22")
            import colorsys
            print(pool.submit(work).result() == first)
            importlib.reload(edited)
            print(pool.submit(work).result()[0])"""
    assert output_of(script, "cluster").split() == ["True", "True", "22"]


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
