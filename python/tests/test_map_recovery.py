"""A map keeps its finished results on every kind of exit, and repeats only the missing items."""

import json
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import yardwork as yard
from yardwork._map._plan import format_tasks

pytestmark = pytest.mark.usefixtures("shared_directory")


def traced(action=None, at=None):
    """A function that logs its calls. For the item `at`, it runs `action` until `repair()`."""
    directory = Path.cwd()

    def square(item):
        with open(directory / "calls", "a") as file:
            print(item, file=file)
        if item == at and not (directory / "repaired").exists():
            action()
        return item * item

    return square


def repair():
    Path("repaired").touch()


def calls():
    return sorted(map(int, Path("calls").read_text().split())) if Path("calls").exists() else []


def test_a_killed_process_keeps_its_results_and_a_retry_runs_only_the_rest(run):
    kill = traced(lambda: os.kill(os.getpid(), signal.SIGKILL), at=2)
    with pytest.raises(yard.JobFailedError) as caught:
        yard.map(kill, range(4), batch=4)
    job = yard.job("last")
    assert caught.value.partial_results == job.partial_results() == {0: 0, 1: 1}
    call = f"yard.job({job.id}).retry().result()"
    assert call in str(caught.value)
    repair()
    assert "[0, 1, 4, 9]" in run(f"python -c 'import yardwork as yard; print({call})'")
    assert job.retry().id == yard.job("last").id == job.id + 1
    assert calls() == [0, 1, 2, 2, 3]


@pytest.mark.parametrize(
    "interruption", [signal.SIGINT, pytest.param(signal.SIGTERM, marks=pytest.mark.slow)]
)
def test_an_interrupted_caller_cancels_the_job_and_names_its_results(interruption, until):
    script = f"""import pathlib, signal, time, yardwork
signal.signal(signal.SIGINT, signal.default_int_handler)
def wait(seconds):
    if seconds:
        pathlib.Path({os.path.abspath("started")!r}).touch()
    time.sleep(seconds)
    return seconds
try:
    yardwork.map(wait, [0, 600, 0], batch=2, max_running=1)
except KeyboardInterrupt as error:
    print(error.partial_results)"""
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(
        [sys.executable, "-c", script], start_new_session=True, **pipes
    ) as caller:
        until(Path("started").exists)
        os.killpg(caller.pid, interruption)
        output, messages = caller.communicate()
    expected = ("{0: 0}\n", 0) if interruption == signal.SIGINT else ("", -signal.SIGTERM)
    assert (output, caller.returncode) == expected
    job = yard.job("last").wait(60, check=False)
    assert job.state == "Cancelled" and job.partial_results() == {0: 0}
    assert f"yard.job({job.id}).retry().result()" in messages


@pytest.mark.slow
def test_an_exit_with_code_0_keeps_the_results_of_all_tasks():
    with pytest.raises(yard.Error, match=r"3 results for 4 items: task \d+\[1\]") as caught:
        yard.map(traced(lambda: os._exit(0), at=3), range(4), batch=2)
    assert caught.value.partial_results == {0: 0, 1: 1, 2: 4}


def test_a_result_that_cannot_be_unpickled_hides_no_other():
    class Foreign:
        def __reduce__(self):
            return __import__, ("only_on_the_node",)

    with pytest.raises(yard.Error, match=r"items\[1\] of job \d+.*only_on_the_node") as caught:
        yard.map(lambda item: item or Foreign(), [1, 0, 3], batch=3)
    assert caught.value.partial_results == {0: 1, 2: 3}


@pytest.mark.slow
def test_exceptions_are_returned_for_several_iterables():
    results = yard.map(divmod, [7, 1, 9, 5], iter([2, 0, 4]), batch=3, return_exceptions=True)
    assert results[::2] == [(3, 1), (2, 1)] and len(results) == 3
    assert isinstance(results[1], ZeroDivisionError) and "items[1]" in str(results[1].__cause__)


@pytest.mark.slow
def test_a_retry_from_the_command_line_includes_the_tasks_that_it_omits(run):
    with pytest.raises(ZeroDivisionError):
        yard.map(traced(lambda: 1 / 0, at=1), range(2))
    repair()
    run("yard retry last --failed")
    assert yard.job("last").result() == [0, 1]
    assert calls() == [0, 1, 1]


def test_the_items_of_a_task_never_share_a_checkpoint():
    for fields in [{"batch": 3, "checkpoint": "/c"}, {"checkpoint": {"per_task": False}}]:
        with pytest.raises(yard.InvalidError, match="would share one checkpoint"):
            yard.map(abs, [1, 2, 3], **fields)
    assert yard.map(lambda _: yard.checkpoint_dir(), [1, 2], batch=2) == [None, None]


def test_too_many_ranges_of_tasks_are_joined_across_the_smallest_gaps():
    assert format_tasks([7, 0, 1, 2]) == "0-2,7-7"
    ranges = format_tasks([*range(0, 5120, 10), 12]).split(",")
    assert len(ranges) == 512 and ranges[:3] == ["0-0", "10-12", "20-20"]


@pytest.mark.slow
def test_a_retry_can_raise_the_time_limit_and_has_the_same_code(run):
    Path("data").write_text("d")
    run("git init -q && git add data && echo data > .gitignore")
    square = traced(lambda: time.sleep(6), at=1)
    with pytest.raises(yard.JobFailedError, match="TimedOut") as caught:
        yard.map(
            lambda item: Path("data").read_text() * square(item),
            range(3),
            batch=3,
            time_limit="5s",
            code=".",
        )
    assert caught.value.partial_results == {0: ""}
    assert yard.job("last").retry(time_limit="5m", cpus=0.5).result() == ["", "d", "dddd"]
    assert calls() == [0, 1, 1, 2]


@pytest.mark.slow
def test_a_restarted_item_resumes_from_its_own_checkpoint(run, until):
    directory = Path.cwd()

    def accumulate(item):
        step, total = (
            json.loads(Path(yard.resume_from()).read_text()) if yard.resume_from() else (0, 0)
        )
        for step in range(step + 1, 4):  # noqa: B020
            total += item
            path = Path(yard.checkpoint_dir(), f"step-{step}")
            path.write_text(json.dumps([step, total]))
            yard.report_checkpoint(path, step, wait=item == 1)
            if (item, step, yard.attempt()) == (1, 2, 1):
                (directory / "saved").touch()
                time.sleep(600)
        return total

    checkpoint = {"dir": directory / "checkpoints", "mode": "published", "notice": "0s"}
    with ThreadPoolExecutor() as threads:
        # From 17 items on, a task would get several by default.
        results = threads.submit(yard.map, accumulate, range(1, 18), checkpoint=checkpoint)
        until(lambda: results.done() or Path("saved").exists())
        run("yard requeue 'last[0]'")
    assert results.result() == [3 * item for item in range(1, 18)]


@pytest.mark.slow
def test_a_retry_continues_from_the_checkpoint_of_each_item():
    def save_and_fail(item):
        if yard.resume_from():
            return Path(yard.resume_from()).read_text()
        path = Path(yard.checkpoint_dir(), "step-2")
        path.write_text(item)
        yard.report_checkpoint(path, 2, wait=True)
        yard.report_checkpoint(path, 1)

    errors = yard.map(save_and_fail, "ab", checkpoint={"mode": "published"}, return_exceptions=True)
    assert isinstance(errors[0], subprocess.CalledProcessError) and "not decrease" in str(errors[0])
    assert yard.job("last").retry().result() == ["a", "b"]


@pytest.mark.slow
def test_an_item_does_not_get_the_checkpoint_directory_of_an_earlier_map():
    def remember(item):
        path = Path(yard.checkpoint_dir(), "state")
        if not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(item)
        return path.read_text()

    for _ in range(2):
        assert yard.map(remember, "a", checkpoint=Path.cwd() / "checkpoints") == ["a"]
    with pytest.raises(FileExistsError, match="an earlier map's item"):
        yard.map(remember, "b", checkpoint=Path.cwd() / "checkpoints")


@pytest.mark.slow
def test_a_requeued_task_skips_its_finished_items(run, until):
    square = traced(lambda: time.sleep(600), at=2)
    with ThreadPoolExecutor() as threads:
        slow = lambda item: (time.sleep(1.1), square(item))[1]
        results = threads.submit(yard.map, slow, range(4), batch=4)
        until(lambda: 2 in calls() and "safe: step 2" in yard.job("last").why())
        repair()
        run("yard requeue last")
    assert results.result() == [0, 1, 4, 9] and calls() == [0, 1, 2, 2, 3]


@pytest.mark.slow
def test_the_results_on_a_lost_node_are_read_from_its_checkpoint(until, kill_node):
    square = traced(lambda: time.sleep(600), at=2)
    slow = lambda item: (time.sleep(1.1), square(item))[1]
    with ThreadPoolExecutor() as threads:
        results = threads.submit(yard.map, slow, range(4), batch=4, retry="none")
        until(lambda: 2 in calls() and "safe: step 2" in yard.job("last").why())
        repair()
        kill_node(yard.job("last").info()["nodes_held"][0])
        assert "NodeLost" in str(results.exception())
        assert results.exception().partial_results == {0: 0, 1: 1}
        assert yard.job("last").retry().result() == [0, 1, 4, 9]
    assert calls() == [0, 1, 2, 2, 3]
