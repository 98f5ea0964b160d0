"""Tests the backend for joblib."""

import os
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import flockrun
from flockrun import Client

pytest.importorskip("sklearn", reason="scikit-learn is not installed")

import numpy
from joblib import Parallel, delayed, parallel_config

import flockrun.joblib


@pytest.fixture
def backend(client: Client, request: pytest.FixtureRequest) -> Iterator[None]:
    with parallel_config("flockwork", client=client, name=request.node.name):
        yield


@pytest.mark.parametrize("good_calls", [0, 1, 20])
def test_error_in_the_input_is_raised(backend: None, good_calls: int) -> None:
    def calls() -> Iterator[object]:
        yield from (delayed(abs)(number) for number in range(good_calls))
        raise ValueError("bad input")

    with pytest.raises(ValueError, match="bad input"):
        Parallel(n_jobs=2)(calls())


def test_late_argument_that_cannot_be_pickled_is_an_error(backend: None) -> None:
    with pytest.raises(TypeError, match="pickle"):
        Parallel(n_jobs=2)(delayed(id)(value) for value in [*range(20), threading.Lock()])


def test_input_is_read_as_far_as_needed(backend: None, client: Client) -> None:
    def endless() -> Iterator[object]:
        while True:
            yield delayed(abs)(-len(client.nodes()))

    results = Parallel(n_jobs=2, batch_size=1, return_as="generator")(endless())
    assert [next(results) for _ in range(9)] == [3] * 9
    with pytest.warns(UserWarning, match="adjusting the input"):
        results.close()


def test_initializer_of_parallel_works_as_with_loky(backend: None, tmp_path: Path) -> None:
    options = {"initializer": os.chdir, "initargs": (tmp_path,), "idle_worker_timeout": 5}
    calls = [delayed(os.getcwd)()] * 8
    assert Parallel(2, **options)(calls) == Parallel(2, "loky", **options)(calls) == [str(tmp_path)] * 8
    assert Parallel(2)(calls[:1]) == [os.getcwd()]


def test_maxtasksperchild_works_as_with_multiprocessing(backend: None) -> None:
    for name in [None, "multiprocessing"]:
        assert len(set(Parallel(2, name, batch_size=1, maxtasksperchild=1)([delayed(os.getpid)()] * 7))) == 7


def test_unknown_option_of_parallel_gets_a_warning(backend: None) -> None:
    with pytest.warns(RuntimeWarning, match="options of Parallel: initialiser$"):
        assert Parallel(2, initialiser=print, env={"WORD": "a"})([delayed(os.getenv)("WORD")]) == ["a"]
    with pytest.raises(ValueError, match="idle_worker_timeout"):
        Parallel(2, idle_worker_timeout="1m")([])


def test_n_jobs_limits_the_calls_at_a_time(backend: None) -> None:
    def span() -> tuple[float, float]:
        begin = time.monotonic()
        time.sleep(0.2)
        return begin, time.monotonic()

    spans = Parallel(n_jobs=2)(delayed(span)() for _ in range(8))
    assert max(sum(begin <= moment < end for begin, end in spans) for moment, _ in spans) <= 2


def test_cluster_with_one_slot_makes_the_calls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with flockrun.up(nodes=1, slots=1) as client, parallel_config("flockwork", client=client):
        assert os.getpid() not in Parallel(n_jobs=-1)(delayed(os.getpid)() for _ in range(3))


def test_write_to_a_memmap_is_an_error(backend: None, tmp_path: Path) -> None:
    mapped = numpy.memmap(tmp_path / "array", dtype="i8", shape=(300, 300), mode="w+")
    mapped[:] = 1
    views = [mapped, mapped.T, mapped[::2, ::3], numpy.asarray(mapped)]
    assert Parallel(n_jobs=2)(delayed(numpy.sum)(view) for view in views) == [view.size for view in views]
    for view in views:
        with pytest.raises(ValueError, match="read-only"):
            Parallel(n_jobs=2)([delayed(numpy.copyto)(view, 2)])
    Parallel(n_jobs=2)(delayed(numpy.copyto)(array, 2) for array in [numpy.array(mapped), mapped.copy()])


def test_error_cancels_the_running_calls(backend: None, client: Client, request: pytest.FixtureRequest) -> None:
    with Parallel(n_jobs=2) as parallel:
        with pytest.raises(ZeroDivisionError):
            parallel([delayed(time.sleep)(600), delayed(divmod)(1, 0)])
        assert parallel(delayed(abs)(-number) for number in range(3)) == [0, 1, 2]
    assert all(job.wait(120) for job in client.jobs(name=request.node.name))


def test_grid_search_survives_a_killed_node(cluster, tmp_path: Path) -> None:
    from sklearn.datasets import load_digits
    from sklearn.model_selection import GridSearchCV
    from sklearn.svm import SVC

    pids, marker = {node["name"]: node["pid"] for node in cluster.nodes}, tmp_path / "killed"

    class Fatal(SVC):
        """Kills its node during one of the last fits."""

        def fit(self, X, y):
            if self.C == 10 and self.gamma == 0.01 and "FLOCKWORK_NODE" in os.environ:
                try:
                    marker.symlink_to(os.environ["FLOCKWORK_JOB_ID"])
                except FileExistsError:
                    return super().fit(X, y)
                os.kill(pids[os.environ["FLOCKWORK_NODE"]], signal.SIGKILL)
                signal.pause()
            return super().fit(X, y)

    X, y = (values[:600] for values in load_digits(return_X_y=True))
    search = GridSearchCV(Fatal(), {"C": [0.1, 1, 10], "gamma": [0.0001, 0.001, 0.01]}, cv=4, n_jobs=-1)
    with parallel_config("flockwork", client=cluster.client, max_workers=4):
        distributed = search.fit(X, y).cv_results_["mean_test_score"]
    phases = [attempt["phase"] for attempt in cluster.client.job(os.readlink(marker)).attempts]
    assert "lost" in phases and "succeeded" in phases
    with parallel_config("sequential"):
        assert list(search.fit(X, y).cv_results_["mean_test_score"]) == list(distributed)
