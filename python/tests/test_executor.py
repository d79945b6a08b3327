import asyncio
import functools
import importlib
import operator
import os
import pickle
import signal
import subprocess
import sys
import threading
import time
import tracemalloc
import weakref
from concurrent import futures
from pathlib import Path

import pytest
import yardwork as yard
from yardwork._executor import _pool

pytestmark = pytest.mark.usefixtures("shared_directory")


@pytest.fixture(scope="module")
def executor():
    with yard.Executor(2, cpus=0.1, memory="1GiB", name="shared") as executor:
        yield executor


def gate():
    """A function that returns its argument once `open_gate()` has been called."""
    directory = Path.cwd()

    def wait(value):
        (directory / "started").touch()
        while not (directory / "open").exists():
            time.sleep(0.02)
        return value

    return wait


def open_gate():
    Path("open").touch()


def job_count():
    return len(yard.jobs(all=True))


def test_results_arrive_as_they_finish(executor):
    slow, fast = executor.submit(gate(), value="slow"), executor.submit(int, "11", base=2)
    finished = futures.as_completed([slow, fast], timeout=120)
    assert next(finished).result() == 3 and not slow.done()
    open_gate()
    assert next(finished).result() == "slow"


def test_map_takes_several_iterables_a_chunksize_and_a_timeout(executor):
    assert list(executor.map(pow, range(7), [2] * 9, chunksize=3)) == [x * x for x in range(7)]
    with pytest.raises(futures.TimeoutError):
        next(executor.map(gate(), [1], timeout=0.1))
    open_gate()


def test_a_failure_affects_only_its_own_future(executor):
    with pytest.raises(ZeroDivisionError) as caught:
        executor.submit(lambda: 1 / 0).result()
    assert "in <lambda>" in str(caught.value.__cause__)
    assert "cannot send the arguments" in str(executor.submit(id, threading.Lock()).exception())
    assert "exited with code 0" in str(executor.submit(os._exit, 0).exception())
    assert executor.submit(print, "not part of the result").result() is None


def test_asyncio_and_callbacks_submit_calls_without_new_jobs(executor):
    async def count():
        total = 0
        for _ in range(20):
            total = await asyncio.get_running_loop().run_in_executor(
                executor, operator.add, total, 1
            )
        return total

    assert asyncio.run(count()) == 20
    jobs, last = job_count(), futures.Future()

    def submit_next(future):
        if future.result() == 20:
            last.set_result(None)
        else:
            executor.submit(operator.add, future.result(), 1).add_done_callback(submit_next)

    executor.submit(int).add_done_callback(submit_next)
    last.result(timeout=120)
    assert job_count() == jobs


def test_a_call_has_the_modules_and_values_of_its_submission(executor, monkeypatch):
    executor.submit(int).result()
    Path("imported_later.py").write_text("K = 1\ndef f(x): return K * x")
    monkeypatch.syspath_prepend(Path.cwd())
    module = importlib.import_module("imported_later")
    calls = []
    for module.K in [2, 3, 2, 1]:
        calls.append(executor.submit(module.f, 10))
    assert [call.result() for call in calls] == [20, 30, 20, 10]
    del sys.modules["imported_later"]


def test_a_cached_function_runs_once_per_worker(executor):
    load = functools.cache(lambda: os.urandom(8))
    predict = lambda _: load()
    calls = [executor.submit(functools.partial(predict, item)) for item in range(6)]
    assert len({call.result() for call in calls}) <= 2


@pytest.mark.slow
def test_shutdown_cancels_queued_calls_and_waits_for_running_ones(until):
    executor = yard.Executor(1)
    running, canceled, queued = (executor.submit(gate(), item) for item in range(3))
    until(Path("started").exists)
    assert canceled.cancel() and not running.cancel()
    executor.shutdown(wait=False, cancel_futures=True)
    with pytest.raises(RuntimeError, match="after shutdown"):
        executor.submit(int)
    assert not futures.wait([canceled, queued], timeout=60).not_done and queued.cancelled()
    open_gate()
    executor.shutdown()
    assert running.result(timeout=0) == 0
    assert yard.job("wait").state == "Succeeded"


def test_invalid_arguments_are_rejected():
    for fields in [{"max_workers": 0}, {"nodes": 2}, {"initializer": print}]:
        with pytest.raises(yard.InvalidError, match=next(iter(fields))):
            yard.Executor(**fields)
    with yard.Executor(memory="lots") as executor, pytest.raises(yard.InvalidError, match="lots"):
        executor.submit(int)


@pytest.mark.slow
def test_dask_and_thousands_of_calls_use_one_job(executor):
    import dask

    assert sum(executor.map(abs, range(2000))) == sum(range(2000))
    jobs, level = job_count(), [dask.delayed(lambda x: x * x)(x) for x in range(64)]
    while len(level) > 1:
        level = [dask.delayed(operator.add)(*pair) for pair in zip(level[::2], level[1::2])]
    assert level[0].compute(scheduler=executor) == sum(x * x for x in range(64))
    assert job_count() == jobs


@pytest.mark.slow
def test_a_call_runs_again_after_a_requeue_and_fails_after_a_cancellation(run, until):
    with yard.Executor(1) as executor:
        call = executor.submit(gate(), 1)
        until(Path("started").exists)
        Path("started").unlink()
        run("yard requeue wait")
        until(lambda: call.done() or Path("started").exists())
        assert not call.done()
        run("yard cancel wait")
        with pytest.raises(futures.BrokenExecutor, match="Cancelled"):
            call.result(timeout=60)
        with pytest.raises(futures.BrokenExecutor):
            executor.submit(int)


@pytest.mark.slow
def test_a_job_that_cannot_start_breaks_the_executor():
    with yard.Executor(4, prepare="echo no driver >&2; false") as executor:
        assert isinstance(error := executor.submit(int).exception(120), futures.BrokenExecutor)
    assert "PrepareFailed" in str(error)


@pytest.mark.slow
def test_a_new_job_replaces_one_that_was_idle_or_has_reached_its_time_limit(monkeypatch):
    def job_id():
        return int(os.environ["YARD_JOB_ID"])

    for idle_seconds, fields in [(0.5, {}), (600, {"time_limit": "5s"})]:
        monkeypatch.setattr(_pool, "IDLE_SECONDS", idle_seconds)
        with yard.Executor(2, **fields) as executor:
            first = executor.submit(job_id).result()
            yard.job(first).wait(60, check=False)
            assert executor.submit(job_id).result() > first


@pytest.mark.slow
@pytest.mark.parametrize("interruption", [None, signal.SIGINT, signal.SIGKILL])
def test_the_job_stops_when_the_caller_exits(interruption, until):
    script = f"""import os, signal, yardwork
signal.signal(signal.SIGINT, signal.default_int_handler)
line = "cd {Path.cwd()}; touch started; until [ -e open ]; do sleep 0.1; done; touch finished"
call = yardwork.Executor(3).submit(os.system, line)
if {bool(interruption)}:
    call.result()"""
    with subprocess.Popen([sys.executable, "-c", script], start_new_session=True) as caller:
        until(Path("started").exists)
        os.killpg(caller.pid, interruption) if interruption else open_gate()
    assert Path("finished").exists() == (not interruption)
    yard.job("system").wait(120, check=False)


@pytest.mark.slow
def test_a_call_on_a_lost_node_runs_on_another(until, kill_node):
    with yard.Executor(1) as executor:
        call = executor.submit(gate(), 1)
        until(Path("started").exists)
        kill_node(yard.job("wait").info()["nodes_held"][0])
        open_gate()
        assert call.result(timeout=300) == 1
        assert "NodeLost" in str(yard.job("wait").info()["attempts"])


def test_a_worker_frees_the_cached_model_of_an_earlier_function(run):
    Path("main.py").write_text("""import functools, sys, weakref, yardwork
@functools.cache
def load(): return set()
def first(): sys.model = weakref.ref(load())
def second():
    return sys.model() is None
with yardwork.Executor(1) as executor:
    executor.submit(first).result()
    assert executor.submit(second).result()""")
    run(f"{sys.executable} main.py")


def test_each_call_starts_from_the_submitted_values_but_keeps_its_caches(run):
    Path("own.py").write_text("SEEN = []\ndef add(x):\n    SEEN.append(x)\n    return SEEN")
    Path("main.py").write_text("""import functools, os, own, yardwork
def factory():
    seen = []
    return lambda x: seen.append(x) or seen
history = []
@functools.cache
def token(): return os.urandom(8)
@functools.cache
def length(x): return len(history)
def remember(x):
    history.append(x)
    return length(x), token()
class Model:
    fits = 0
    def fit(self, x):
        Model.fits += 1
        return Model.fits, token()
with yardwork.Executor(1) as executor:
    for make in [factory, lambda: own.add]:
        assert [executor.submit(make(), x).result() for x in range(3)] == [[0], [1], [2]]
    for function in [remember, Model().fit]:
        results = set(executor.map(function, range(3)))
        assert [count for count, _ in results] == [1], (function, results)
    tokens = {executor.submit(lambda f, n=n: f(), token).result() for n in range(3)}
    assert len(tokens) == 1
    history.append(0)
    assert executor.submit(length, 0).result() == 1
    history.append(0)
    assert executor.submit(length, 0).result() == 2""")
    assert run(f"{sys.executable} main.py") == ""


def test_variables_that_a_call_creates_are_reset_and_a_cached_setup_runs_again(run):
    source = """import functools
TABLE, MODEL = {}, None
@functools.cache
def fill(): TABLE["a"] = 1
@functools.cache
def load():
    global MODEL
    MODEL = "model"
    return True
class Counter:
    def count(self):
        Counter.calls = getattr(Counter, "calls", 0) + 1
        return Counter.calls
def call(_):
    global NEW
    NEW = globals().get("NEW", 0) + 1
    call.calls = getattr(call, "calls", 0) + 1
    fill(), load()
    return TABLE.get("a"), MODEL, NEW, call.calls, Counter().count()
"""
    Path("own.py").write_text(source)
    Path("main.py").write_text(f"""{source}import own, yardwork
with yardwork.Executor(1) as executor:
    for function in [call, own.call]:
        results = list(executor.map(function, range(2)))
        assert results == [(1, "model", 1, 1, 1)] * 2, results""")
    assert run(f"{sys.executable} main.py") == ""


def test_queued_calls_share_equal_arguments(executor):
    wait, common = gate(), os.urandom(2 << 20)
    function = functools.partial(lambda data, tag, *, again: wait(len(data) + len(tag)), common)
    tracemalloc.start()
    try:
        calls = [executor.submit(function, "x" * n, again=[common[1:]]) for n in range(30)]
        size, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        open_gate()
    assert [call.result() for call in calls] == [len(common) + n for n in range(30)]
    assert size < 4 * len(common)


def test_exits_and_pickling_errors_fail_their_future(executor):
    class ExitAtUnpickle:
        def __reduce__(self):
            return sys.exit, (3,)

    assert "SystemExit: 3" in str(executor.submit(ExitAtUnpickle).exception(60))
    assert executor.submit(sys.exit, 4).exception(60).code == 4
    assert isinstance(executor.submit(id, threading.Lock()).exception(), pickle.PicklingError)


def test_an_idle_worker_does_not_keep_its_last_result_alive(executor, until):
    reference = weakref.ref(executor.submit(set).result())
    # An idle executor stops after a minute, which would also free the result.
    deadline = time.monotonic() + _pool.IDLE_SECONDS / 4
    until(lambda: reference() is None or time.monotonic() > deadline)
    assert reference() is None


def test_the_job_has_the_name_of_the_function_succeeds_and_reports_stray_files(capfd):
    def save_Model(name):
        Path(name).write_text("weights")

    with yard.Executor(1, outputs={"kept": {"path": "kept.pt"}}) as executor:
        list(executor.map(save_Model, ["stray.pt", "kept.pt"], chunksize=2))
    job = yard.job("save_model")
    assert job.state == "Succeeded" and "stray.pt" in capfd.readouterr().err
    assert next(job.download("kept").rglob("kept.pt")).read_text() == "weights"
