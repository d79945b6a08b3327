"""Every kind of job is retried with other fields or a corrected function, for the missing work."""

import os
import re
import sys
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest
import yardwork as yard
from yardwork._function import _bundle, _correct

# Its items are objects of the module, and their method reads a variable that the script sets.
MODULE = """
class Item:
    def __init__(self, number):
        self.number = number
    def scaled(self):
        return self.number * SCALE
SCALE = 1
ITEMS = [Item(number) for number in range(4)]
def invert(item):
    return ITEMS and {}
"""
SCRIPT = """
import collections, dataclasses, enum, sys, yardwork
Row = collections.namedtuple("Row", "other")
class Kind(enum.Enum):
    CAT = 1
    DOG = 2
@dataclasses.dataclass
class Item:
    kind: Kind
    def value(self):
        return {}
def describe(row):
    return row.item.kind == Kind.DOG, row.item.value()
if sys.argv[1:]:
    print(yardwork.job("last").retry(describe).result())
else:
    rows = map(collections.namedtuple("Row", "item"), map(Item, Kind))
    yardwork.map(describe, rows, batch=2)
"""


def test_an_array_is_retried_with_other_fields_and_another_command(capsys):
    array = {"indices": "0-2", "max_running": 1, "max_failures": 1}
    job = yard.submit(
        "test $YARD_TASK_INDEX = 0", array=array, env={"A": "a"}, cpus=0.5, workdir="/"
    )
    job.wait(check=False)
    with pytest.raises(yard.InvalidError, match="time_limt"):
        job.retry(time_limt="1h")
    command = ["sh", "-c", 'echo "$A $B"']
    retry = job.retry(command, memory="64MiB", env={"B": '["b"]\n='}).wait()
    assert [row["task"] for row in retry.results()] == [0, 1, 2]
    assert list(retry.task(2).logs()) == ['a ["b"]', "="]
    assert retry.info()["spec"]["resources"] == {"cpus": "0.5", "memory": "64MiB"}
    assert f"as a retry of job {job}" in capsys.readouterr().err


def test_a_corrected_function_gets_the_missing_items_of_a_map_as_they_were_submitted(run):
    Path("work.py").write_text(MODULE.format("60 // (item.scaled() - 20)"))
    Path("first.py").write_text(
        "import work, yardwork\nwork.SCALE = 10\nyardwork.map(work.invert, work.ITEMS, batch=4)"
    )
    assert "ZeroDivisionError" in run(f"{sys.executable} -B first.py", code=1)
    # This process cannot import the module.
    assert yard.job("last").retry(lambda item: item.scaled()).result() == [-3, -6, 20, 30]


def test_the_items_of_a_retry_get_the_classes_of_the_corrected_script(run):
    Path("script.py").write_text(SCRIPT.format("1 / (self.kind.value - 2)"))
    assert "ZeroDivisionError" in run(f"{sys.executable} script.py", code=1)
    Path("script.py").write_text(SCRIPT.format("'corrected'"))
    assert "[(False, -1.0), (True, 'corrected')]" in run(f"{sys.executable} script.py retry")


@pytest.mark.slow
def test_the_command_line_corrects_a_function_in_a_module(run):
    Path("work.py").write_text(MODULE.format("60 // (item - 2)"))
    script = "import work, yardwork; yardwork.map(work.invert, range(6), batch=3, max_running=1)"
    assert "ZeroDivisionError" in run(f"{sys.executable} -B -c '{script}'", code=1)
    Path("work.py").write_text(MODULE.format("item"))
    assert "replaces the functions in modules" in run("yard retry last --failed --code .")
    assert yard.job("last").result() == [-30, -60, 2, 3, 4, 5]


def test_a_corrected_function_scores_only_the_failed_items():
    with pytest.raises(yard.JobFailedError, match="1 of 3 items failed"):
        yard.score(lambda items: [6 // item for item in items], [1, 0, 3], batch=3)
    job = yard.job("last")
    with pytest.raises(yard.InvalidError, match="cannot change batch"):
        job.retry(batch=1)
    retry = job.retry(lambda items: ["new"] * len(items), workers=2, time_limit="1h")
    assert retry.result() == [6, "new", 2]
    spec = retry.info()["spec"]
    assert (spec["time_limit"], spec["batch"]["workers"]) == ("1h", 2)
    with pytest.raises(yard.InvalidError, match="has all results"):
        retry.retry(len)


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only a root agent limits memory")
def test_an_item_that_exceeds_the_memory_limit_is_scored_with_more():
    def allocate(sizes):
        return [len(b"x" * (size << 20)) >> 20 for size in sizes]

    scores = yard.score(
        allocate, [1, 120, 2], batch={"size": 1, "max_failed_items": 1}, workers=1, memory="100MiB"
    )
    assert re.search(r"limit of 100MiB.*yard retry \d+ --failed --memory", scores.errors[1])
    job = yard.job("last")
    assert "limit of 100MiB" in job.why()
    assert job.retry(memory="300MiB").result() == [1, 120, 2]


def test_a_corrected_function_runs_only_the_failed_trials():
    search = yard.search(lambda x: 6 / x, {"x": [0, 2]}, goal="max").wait(check=False)
    with pytest.raises(yard.InvalidError, match="runs a function"):
        search.retry("true")
    retry = search.retry(lambda params: params["x"] + 9, memory="200MiB").wait()
    assert [(row["x"], row["value"]) for row in retry.results()] == [(0, 9), (2, 3)]
    assert retry.best.params == {"x": 0}
    with pytest.raises(yard.Error, match=f"job {retry} has no failed trials"):
        search.retry()


@pytest.mark.slow
@pytest.mark.parametrize("has_function", [True, False])
def test_a_second_retry_of_a_search_keeps_the_results_of_the_first(has_function):
    def objective(x):
        assert x <= int(os.environ["LIMIT"])
        return int(os.environ["LIMIT"])

    command = "test $YARD_PARAM_X -le $LIMIT && yard report value=$LIMIT"
    work, space = objective if has_function else command, {"x": [1, 2, 3]}
    fields = {"env": {"LIMIT": "1"}, **({} if has_function else {"workdir": "/"})}
    search = yard.search(work, space, metric="value", goal="max", **fields).wait()
    search.retry(env={"LIMIT": "2"}).wait()
    rows = search.retry(env={"LIMIT": "3"}).wait().results()
    assert [(row["x"], row["value"]) for row in rows] == [(3, 3), (2, 2), (1, 1)]


def test_a_retry_that_needs_several_jobs_does_not_return_only_one():
    program = SimpleNamespace(lines=lambda *_, **__: ["8", "9"])
    with pytest.raises(yard.Error, match=r"jobs \[8, 9\]"):
        yard.Job(program, 7).retry()


def test_a_function_is_not_packed_for_another_version_of_the_sdk():
    path = Path("map.zip")
    _bundle.write(path, "_map._worker", {"function": abs}, {})
    with zipfile.ZipFile(path, "a") as bundle:
        bundle.writestr("_yard_bundle/_function/_removed.py", "")
    with pytest.raises(yard.InvalidError, match="another version of yardwork"):
        _correct.replace_objects(path, {"function": len}, {}, {})
