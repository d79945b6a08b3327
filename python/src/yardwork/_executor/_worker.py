"""The programs in an executor's task. They run in a bundle, and need only the standard library.

The task's own process only holds the resources. The executor starts a supervisor with `yard exec`,
whose child reads calls from stdin and writes their results to stdout.
"""

from __future__ import annotations

import gc
import os
import pickle
import select
import signal
import sys
import time
from io import BufferedReader
from pathlib import Path
from typing import IO

from .._function import _loader, _pickles, _records

SERVE_VARIABLE = "YARD_EXECUTOR_SERVE"
GREETING = b"yard executor ready\n"
# The task succeeds once this file is in its temporary directory.
RELEASE_FILE = "executor-released"
_ABANDONED_SECONDS = 60
_GARBAGE_BYTES_MAX = 32 << 20
_RELEASE_POLL_SECONDS = 0.05
_POLL_MS = 200


def main() -> None:
    heartbeat = Path(os.environ["YARD_JOB_TEMP"], "executor-heartbeat")
    if not os.environ.pop(SERVE_VARIABLE, None):
        heartbeat.touch()
        while time.time() < heartbeat.stat().st_mtime + _ABANDONED_SECONDS:
            if heartbeat.with_name(RELEASE_FILE).exists():
                return
            time.sleep(_RELEASE_POLL_SECONDS)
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


def _serve(calls: BufferedReader, results: IO[bytes]) -> None:
    """A call has the files that differ from those of the previous call; None removes a file."""
    results.write(GREETING)
    results.flush()
    sizes: dict[str, int] = {}
    garbage_bytes = 0
    while calls.peek(1):
        number, changes = pickle.load(calls)
        changes = {name: pieces and b"".join(pieces) for name, pieces in changes.items()}
        sizes.update({name: len(data or b"") for name, data in changes.items()})
        # A function and its globals are a cycle, and the collector does not count their bytes.
        if garbage_bytes >= _GARBAGE_BYTES_MAX:
            gc.collect()
            garbage_bytes = 0
        garbage_bytes += sum(sizes.values())
        results.write(_call(number, changes))
        results.flush()


def _call(number: int, changes: dict[str, bytes | None]) -> bytes:
    """Returns the record of a call. It starts from the submitted values, except for caches."""
    try:
        _loader.replace(changes)
        if "state" in changes and _pickles.caches:
            # The cached functions may have used the earlier values of the user's modules.
            _pickles.caches.clear()
            gc.collect()
        function, (args, kwargs) = _loader.load("function"), _loader.load("arguments")
        if _pickles.drop_unused_caches():
            gc.collect()
        _loader.seed(number)
        with _loader.dropping_new_variables():
            return _records.pack(_records.VALUE, number, _loader.dumps(function(*args, **kwargs)))
    except BaseException as error:  # noqa: BLE001
        description = f"failed:\n{_loader.describe(error)}"
        return _records.pack_failure(_records.RAISED, number, description, error)
