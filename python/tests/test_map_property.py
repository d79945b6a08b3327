"""`map`, with random interruptions and retries, against the built-in `map`."""

import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest
import yardwork as yard
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st

# The items signal the caller, and use its credentials.
pytestmark = pytest.mark.dev

ATOMS = st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.binary()
VALUES = st.recursive(
    ATOMS,
    lambda inner: st.lists(inner) | st.tuples(inner, inner) | st.dictionaries(st.text(), inner),
    max_leaves=4,
)
STEPS = {
    "identity": lambda value, constant: value,
    "pair": lambda value, constant: (value, constant),
    "repr": lambda value, constant: repr(value),
    "double": lambda value, constant: value + value,
    "length": lambda value, constant: len(value),
    "nothing": lambda value, constant: None,
}
FAULTS = ["kill", "exit", "sys.exit", "ctrl-c", "cancel", "requeue"]
CASES = {
    "steps": st.lists(st.tuples(st.sampled_from(list(STEPS)), ATOMS), max_size=3),
    "items": st.lists(VALUES, max_size=9),
    "batch": st.none() | st.integers(1, 10),
    "faults": st.dictionaries(st.integers(0, 5), st.sampled_from(FAULTS), max_size=3),
}
SETTINGS = settings(
    derandomize=True,
    database=None,
    deadline=None,
    phases=[Phase.explicit, Phase.generate],
    suppress_health_check=list(HealthCheck),
)


def compose(steps):
    def function(value):
        for name, constant in steps:
            value = STEPS[name](value, constant)
        return value

    return function


def with_faults(function, faults, directory):
    """Each fault occurs once, before its item. Calls that get past it are logged."""
    caller = os.getpid()
    login = {name: os.environ[name] for name in ["PATH", "HOME", "XDG_CONFIG_HOME"]}

    def interrupted(index, item):
        if index in faults and not (directory / f"fault-{index}").exists():
            (directory / f"fault-{index}").touch()
            fault, job = faults[index], os.environ["YARD_JOB_ID"]
            if fault == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            elif fault == "exit":
                os._exit(0)
            elif fault == "sys.exit":
                sys.exit(3)
            elif fault == "ctrl-c":
                os.kill(caller, signal.SIGUSR1)
            else:
                subprocess.run(["yard", fault, job], env=login, check=False)
            time.sleep(600)
        with open(directory / "calls", "a") as file:
            print(index, file=file)
        return function(item)

    return interrupted


def comparable(result):
    """Unlike `==`, this distinguishes 1 from True and 1.0, and lets NaN equal itself."""
    return repr(result)


def check(steps, items, batch, faults):
    function = compose(steps)

    def caught(item):
        try:
            return function(item)
        except TypeError as error:
            return error

    expected = list(map(comparable, map(caught, items)))
    with tempfile.TemporaryDirectory() as name:
        log = Path(name, "calls")
        log.touch()
        interrupted = with_faults(function, faults, Path(name))
        kept, results = {}, None
        for attempt in range(len(faults) + 1):
            log.write_text("")
            try:
                if attempt:
                    results = resume(yard.job("last").retry())
                else:
                    arguments = interrupted, range(len(items)), items
                    results = until_ctrl_c(
                        yard.map, *arguments, batch=batch, return_exceptions=True
                    )
                partial = dict(enumerate(results))
            except (yard.Error, KeyboardInterrupt):
                partial = yard.job("last").wait(check=False).partial_results()
            calls = set(map(int, log.read_text().split()))
            assert not calls & kept.keys(), "a retry has repeated a finished item"
            assert kept.keys() <= partial.keys(), "a result was lost"
            assert all(comparable(value) == expected[at] for at, value in partial.items())
            kept = {at: value for at, value in partial.items() if not isinstance(value, TypeError)}
            if results is not None:
                break
    assert results is not None and list(map(comparable, results)) == expected


def until_ctrl_c(function, *args, **kwargs):
    """The first SIGUSR1 acts like Ctrl-C. Further ones, from other tasks, are ignored."""

    def interrupt(*_):
        signal.signal(signal.SIGUSR1, lambda *_: None)
        raise KeyboardInterrupt

    signal.signal(signal.SIGUSR1, interrupt)
    try:
        return function(*args, **kwargs)
    finally:
        signal.signal(signal.SIGUSR1, lambda *_: None)


def resume(job):
    try:
        return until_ctrl_c(job.result)
    except KeyboardInterrupt:
        job.cancel()
        raise


@settings(SETTINGS, max_examples=2)
@given(**CASES)
@example(steps=[("double", 0)], items=[1, None, "a", 2.5], batch=4, faults={2: "ctrl-c"})
def test_map_equals_the_built_in_map(steps, items, batch, faults):
    check(steps, items, batch, faults)


@pytest.mark.slow
@settings(SETTINGS, max_examples=60)
@given(**CASES)
def test_map_equals_the_built_in_map_in_many_cases(steps, items, batch, faults):
    check(steps, items, batch, faults)
