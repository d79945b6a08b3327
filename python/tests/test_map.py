import os
import threading
from pathlib import Path

import pytest
import yardwork as yard
from yardwork._function import _bundle


class Unloadable(Exception):
    def __reduce__(self):
        return int, ("not a number",)


def fail(item):
    raise Unloadable("a" + item)


def test_exceptions_keep_their_type_or_at_least_their_traceback():
    with pytest.raises(ZeroDivisionError) as caught:
        yard.map(lambda x: 1 / x, [1, 2, 3, 0, 5], batch=2, max_running=1)
    assert "items[3]" in str(caught.value.__cause__)
    assert caught.value.partial_results == {0: 1, 1: 1 / 2, 2: 1 / 3}
    with pytest.raises(yard.RemoteError, match="(?s)in fail.*Unloadable: ab"):
        yard.map(fail, ["b"])


def test_partial_results_that_cannot_be_read_are_reported(capsys):
    with pytest.raises(ZeroDivisionError):
        yard.map(lambda x: Unloadable(1 / x, 1), [1, 0], batch=2)
    assert "warning: cannot unpickle the result of items[0]" in capsys.readouterr().err


def test_a_task_that_exits_early_does_not_shorten_the_results():
    with pytest.raises(yard.Error, match="0 results for 2 items"):
        yard.map(os._exit, [0, 0], batch=2)


@pytest.mark.parametrize(
    "command", ["python main.py", "python -m own.main", "ipython -c '%run main.py'"]
)
def test_own_modules_are_sent(command, run):
    Path("own").mkdir()
    Path("own/__init__.py").write_text("def f(x):\n    from .lazy import N\n    return x + N")
    Path("own/lazy.py").write_text("N = 10")
    for name in ["main.py", "own/main.py"]:
        Path(name).write_text("import own, yardwork\nprint(yardwork.map(lambda x: own.f(x), [1]))")
    output = run(command)
    assert "[11]" in output and "warning" not in output


def test_a_cached_function_is_sent(run):
    Path("main.py").write_text("""import functools, yardwork
@functools.cache
def total(n): return n and n + total(n - 1)
print(yardwork.map(total, [4]))""")
    assert "[10]" in run("python main.py")


def test_a_captured_object_is_sent_once_and_code_has_its_data():
    Path("data").write_text("d")
    large = os.urandom(2 << 20)
    assert yard.map(lambda at: (large[at], Path("data").read_text()), range(3), code=".") == [
        (byte, "d") for byte in large[:3]
    ]
    assert yard.job("last").info()["code"]["bytes"] < 3 << 20


def test_another_python_version_runs_nothing(monkeypatch, tmp_path):
    monkeypatch.setattr(_bundle, "VERSION", "3.99")
    with pytest.raises(yard.JobFailedError, match="the caller has Python 3.99"):
        yard.map(os.mkdir, [str(tmp_path / "ran")])
    assert not Path("ran").exists()


def test_limits_are_checked_before_the_submission(monkeypatch):
    monkeypatch.setattr(_bundle, "BYTES_MAX", 1 << 20)
    assert yard.map(len, []) == []
    for items, fields, message in [
        ([bytes(1 << 20)], {}, "exceed 1 MiB"),
        ([1, threading.Lock()], {}, r"items\[1:2\]"),
        (range(10_001), {"batch": 1}, "at least 2"),
        ([1], {"nodes": 2}, "does not take nodes"),
    ]:
        with pytest.raises(yard.InvalidError, match=message):
            yard.map(len, items, **fields)


def test_the_job_is_named_after_the_function_and_takes_outputs(capsys):
    def save(item):
        Path("kept.txt").write_text(item)
        return item

    assert yard.map(save, "a", outputs={"kept": {"path": "kept.txt"}}) == ["a"]
    job = yard.job("save")
    assert "warning" not in capsys.readouterr().err
    assert next(job.download("kept").rglob("kept.txt")).read_text() == "a"
    assert "lacks" not in str(job.info()["spec"]["command"])


def test_the_name_map_selects_the_newest_unnamed_map_without_a_message(capsys):
    yard.map(lambda x: x, [1]), yard.map(abs, [1])
    capsys.readouterr()
    assert yard.job("map").id == yard.job("abs").id and not capsys.readouterr().err


def test_items_that_see_the_changes_of_earlier_items_get_a_warning(capsys):
    history, table = [], {"a": 1}
    assert yard.map(lambda x: history.append(table) or len(history), "ab", batch=2) == [1, 2]
    assert "the calls have changed history;" in capsys.readouterr().err
