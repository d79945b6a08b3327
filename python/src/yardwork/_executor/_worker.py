"""The programs in an executor's task. They run in a bundle, and need only the standard library.

The task's own process only holds the resources. The executor starts a supervisor with `yard exec`,
whose child reads calls from stdin and writes their results to stdout.
"""

from __future__ import annotations

import inspect
import os
import pickle
import select
import signal
import sys
import time
from pathlib import Path
from typing import IO, Any

from .._function import _loader, _records

SERVE_VARIABLE = "YARD_EXECUTOR_SERVE"
GREETING = b"yard executor ready\n"
_ABANDONED_SECONDS = 60
_POLL_MS = 200


def main() -> None:
    heartbeat = Path(os.environ["YARD_JOB_TEMP"], "executor-heartbeat")
    if not os.environ.pop(SERVE_VARIABLE, None):
        heartbeat.touch()
        while time.time() < heartbeat.stat().st_mtime + _ABANDONED_SECONDS:
            time.sleep(1)
        sys.exit(f"yard.Executor: no caller has been connected for {_ABANDONED_SECONDS} s")
    calls, results = open(os.dup(0), "rb"), open(os.dup(1), "wb")  # noqa: SIM115
    # The functions must not use the connection.
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    if child := os.fork():
        _supervise(child, calls, results, heartbeat)
    else:
        _serve(calls, results)


def _supervise(child: int, calls: IO[bytes], results: IO[bytes], heartbeat: Path) -> None:
    """Reports if the child exits during a call, and kills it if the caller has disconnected."""
    hangup = select.poll()
    hangup.register(calls, select.POLLHUP)
    while not hangup.poll(_POLL_MS):
        heartbeat.touch()
        exited, status = os.waitpid(child, os.WNOHANG)
        if exited:
            # If the whole task is being killed, the call must run again instead of failing.
            time.sleep(0.5)
            code = os.waitstatus_to_exitcode(status)
            cause = f"exited with code {code}" if code >= 0 else f"was killed by signal {-code}"
            results.write(_records.pack(_records.ABORTED, 0, cause.encode()))
            results.flush()
            return
    os.kill(child, signal.SIGKILL)


def _serve(calls: IO[bytes], results: IO[bytes]) -> None:
    """A call has the files that differ from those of the previous call; None removes a file."""
    results.write(GREETING)
    results.flush()
    function: Any = None
    for _, number, payload in _records.read(calls):
        changes = pickle.loads(payload)
        # A function keeps its globals and caches, as in a module. An object starts each call as it
        # was submitted.
        is_reusable = inspect.isfunction(getattr(function, "__wrapped__", function))
        if not is_reusable or changes.keys() & {"objects/function", "state"}:
            function = None
        try:
            _loader.replace(changes)
            if function is None:
                function = _loader.load("function")
            args, kwargs = _loader.load("arguments")
            _loader.seed(number)
            record = _records.pack(_records.VALUE, number, _loader.dumps(function(*args, **kwargs)))
        except BaseException as error:  # noqa: BLE001
            description = f"failed:\n{_loader.describe(error)}"
            record = _records.pack_failure(_records.RAISED, number, description, error)
        results.write(record)
        results.flush()
