"""Each way to send a function gives it the caller's values, or raises before it submits."""

import importlib
import os
import random
import sys
from pathlib import Path

import pytest
import yardwork as yard
from yardwork._function import _bundle
from yardwork._function._intent import Intent


def by_map(function, **fields):
    return yard.map(function, [1], **fields)[0]


def by_score(function, **fields):
    return yard.score(lambda items: list(map(function, items)), [1], **fields)[0]


def by_search(function, **fields):
    search = yard.search(lambda x: function(x), {"x": [1]}, goal="min", **fields)
    return search.wait().best.value


def by_executor(function, **fields):
    with yard.Executor(1, **fields) as executor:
        return executor.submit(function, 1).result()


every_way = pytest.mark.parametrize("call", [by_map, by_score, by_search, by_executor])


@pytest.fixture
def module(monkeypatch):
    """Imports a source text as the user's module `own`."""

    def module(source):
        Path("own.py").write_text(source)
        monkeypatch.syspath_prepend(Path.cwd())
        return importlib.import_module("own")

    yield module
    sys.modules.pop("own", None)


def refusal(call, function, **fields):
    before = [job["id"] for job in yard.jobs(all=True)]
    with pytest.raises(yard.InvalidError) as caught:
        call(function, **fields)
    assert [job["id"] for job in yard.jobs(all=True)] == before
    return str(caught.value)


def test_a_large_variable_is_sent(module):
    own = module("import numpy\nweights = numpy.zeros(10_000_000)\ndef f(i): return weights[i]")
    own.weights[:] = 7
    assert by_map(own.f) == 7


@every_way
def test_a_variable_that_cannot_be_sent_is_refused_unless_it_may_differ(call, module, monkeypatch):
    monkeypatch.setattr(_bundle, "BYTES_MAX", 2 << 20)
    own = module("""import sqlite3
DB, UNUSED = sqlite3.connect(":memory:"), sqlite3.connect(":memory:")
CACHE = {"weights": bytes(2 << 20), "scale": 1}
def f(x): return DB.execute("select 1").fetchone()[0] * CACHE["scale"]""")
    own.CACHE["scale"] = 2
    assert "may_differ=['own.CACHE', 'own.DB']" in refusal(call, own.f)
    assert call(own.f, may_differ=["own.DB", "own.CACHE['weights']"]) == 2


@pytest.mark.parametrize(
    ("create", "change"),
    [
        ("threading.local()", lambda it: setattr(it, "lr", 2)),
        ("contextvars.ContextVar('lr')", lambda it: it.set(2)),
        ("multiprocessing.Value('i')", lambda it: None),
    ],
)
def test_the_state_of_a_thread_or_in_shared_memory_is_refused(create, change, module):
    own = module(f"import contextvars, multiprocessing, threading\nS = {create}\ndef f(x): S")
    change(own.S)
    assert "may_differ=['own.S']" in refusal(by_map, own.f)


def test_a_value_that_a_node_cannot_load_fails_the_call(module):
    own = module("SCALE = 1\ndef f(x): return SCALE")

    class Unloadable:
        def __reduce__(self):
            return int, ("not a number",)

    own.SCALE = Unloadable()
    with pytest.raises(Exception, match=r"may_differ=\['own.SCALE'\]"):
        by_map(own.f)
    assert yard.job("last").retry(own.f, may_differ="own.SCALE").result() == [1]


@every_way
def test_the_environment_variables_that_a_function_reads_are_sent(call, monkeypatch):
    monkeypatch.setenv("SPLIT", "${HOME} $$ test")
    assert call(lambda _: int(os.environ.get("SPLIT", "train") == "${HOME} $$ test")) == 1


def test_a_sent_variable_does_not_turn_off_the_check_of_the_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("SPLIT", "~/test")
    assert yard.map(os.getenv, ["SPLIT"]) == ["~/test"]
    assert not yard.job("last").info()["spec"].get("skip_checks")
    with pytest.raises(yard.InvalidError, match="not replaced in env: DATA"):
        yard.map(os.getenv, ["SPLIT"], env={"DATA": "~/data"})


def test_a_variable_may_be_named_by_data_and_the_jobs_own_value_has_priority(monkeypatch):
    names = ["SPLIT", "FOLD", "CACHE"]
    for name in [*names, "UNREAD"]:
        monkeypatch.setenv(name, "mine")
    fields = {"env": {"FOLD": "job"}, "may_differ": ["CACHE"], "batch": 3}
    assert yard.map(os.getenv, names, **fields) == ["mine", "job", None]
    assert "UNREAD" not in yard.job("last").info()["spec"]["env"]


def test_each_call_of_an_executor_has_the_current_variables(module, monkeypatch):
    own = module("import os\ndef f(): return os.getenv('SPLIT')")
    with yard.Executor(1) as executor:
        for value in ["a", "b", None]:
            monkeypatch.setenv("SPLIT", value) if value else monkeypatch.delenv("SPLIT")
            assert executor.submit(own.f).result() == value


@pytest.mark.parametrize("kind", ["map", "score"])
def test_a_new_function_of_a_retry_has_the_current_variables(kind, monkeypatch):
    def divide(_):
        return [6 // int(os.environ["DIVISOR"]), os.environ["FOLD"]]

    function = divide if kind == "map" else lambda items: list(map(divide, items))
    monkeypatch.setenv("DIVISOR", "0")
    monkeypatch.setenv("FOLD", "mine")
    with pytest.raises((ZeroDivisionError, yard.JobFailedError)):
        getattr(yard, kind)(function, [1], env={"FOLD": "job"})
    job = yard.job("last")
    monkeypatch.setenv("HUB_TOKEN", "the-callers-token")
    assert "HUB_TOKEN" in refusal(job.retry, lambda _: os.getenv("HUB_TOKEN"))
    monkeypatch.setenv("DIVISOR", "2")
    assert job.retry(function, may_differ=[]).result() == [[3, "job"]]


@every_way
def test_a_credential_is_refused_and_never_sent(call, monkeypatch):
    monkeypatch.setenv("HUB_TOKEN", token := "the-callers-token")
    message = refusal(call, read := lambda _: len(os.getenv("HUB_TOKEN", "")))
    assert "secrets={'HUB_TOKEN'" in message and token not in message
    assert "the value of HUB_TOKEN" in refusal(call, lambda _: token, may_differ=["HUB_TOKEN"])
    assert call(read, may_differ=["HUB_TOKEN"]) == 0
    assert token not in str(yard.job("last").info())


def test_a_variable_that_only_looks_like_a_credential_can_be_inherited(monkeypatch):
    monkeypatch.setenv("SORT_KEY", key := "customer_id")
    assert "inherit_env=['SORT_KEY']" in refusal(by_map, lambda _: key)
    assert by_map(lambda _: os.environ["SORT_KEY"] == key, inherit_env=["SORT_KEY"])


def test_a_shared_random_generator_is_refused(module):
    generator = random.Random(0)
    assert "may_differ=['generator']" in refusal(by_map, lambda _: generator.random())
    own = module("import random\nA, B = random.Random(0), random.Random()\ndef f(x): return A, B")
    assert "may_differ=['own.A']" in refusal(by_map, own.f)


@pytest.mark.parametrize(
    ("name", "value", "is_sent"),
    [
        ("AWS_SECRET_ACCESS_KEY", "/JalrXUtnFEMI/K7MDENG", False),
        ("GITHUB_TOKEN_RO", "abcdefgh", False),
        ("DB_PWD", "hunter2", False),
        ("HUB", "hf_" + "a1B2c3" * 6, False),
        ("MAX_TOKENS", "512", True),
        ("PAD_TOKEN", "<pad>", True),
        ("TLS_KEY", "/etc/tls.key", True),
    ],
)
def test_credentials_are_recognized_by_name_or_by_value(name, value, is_sent, monkeypatch):
    monkeypatch.setenv(name, value)
    assert Intent({}).environment([name])[0] == ({name: value} if is_sent else {})
