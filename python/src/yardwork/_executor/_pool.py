"""The queue of an executor, and the job whose tasks take calls from it.

One thread watches the job, and one per worker runs calls. `_changed` guards all mutable state. It
is never held while a future completes, because the future's callbacks may submit further calls.
"""

from __future__ import annotations

import atexit
import os
import sys
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import BrokenExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

from .._cluster import submit
from .._errors import Error, JobFailedError, UnreachableError
from .._function import _bundle
from .._function._environment import bundle_job
from .._job import _FINISHED, Job
from .._program import Program
from ._call import Call
from ._connection import Connection, Worker
from ._release import release_workers

EXECUTOR_LABEL = "yard-executor"
IDLE_SECONDS = 60
# How often a call may lose its worker's node or task.
_ATTEMPTS_MAX = 3
_RETRY_SECONDS = 1
_UNREACHABLE_SECONDS_MAX = 300
_POLL_SECONDS_MIN = 0.05
_POLL_SECONDS_MAX = 2


class Pool:
    """It submits its job when it is created, and stops for good when it is closed or idle."""

    def __init__(self, program: Program, workers_max: int, fields: dict[str, Any]) -> None:
        self._program, self._workers_max, self._pid = program, workers_max, os.getpid()
        self._changed = threading.Condition()
        self._needs_poll = threading.Event()
        self._queue: deque[Call] = deque()
        # The calls that are queued or running.
        self._unfinished = 0
        self._is_closing = self._is_stopped = self._has_connected = False
        self._broken: str | None = None
        self._connect_error = ""
        self._running_workers: set[Worker] = set()
        self._connections: dict[Worker, Connection] = {}
        self._threads: list[threading.Thread] = []
        self._directory = tempfile.TemporaryDirectory(prefix="yard-executor-")
        bundle = Path(self._directory.name, "executor.zip")
        _bundle.write(bundle, "_executor._worker", {}, fields)
        labels = {**(fields.get("labels") or {}), EXECUTOR_LABEL: "true"}
        self._fields, self._options = bundle_job(bundle, {**fields, "labels": labels})
        if fields.get("code"):
            self._fields["code"] = os.path.abspath(fields["code"])
        self._submit_job()
        self._idle_since = time.monotonic()
        self._watcher = _start_thread(self._watch)
        atexit.register(self._at_exit)

    def add(self, call: Call) -> bool:
        """Queues a call. Returns False if the pool has stopped because it was idle."""
        with self._changed:
            if self._broken:
                raise BrokenExecutor(self._broken)
            if self._is_stopped:
                return False
            self._queue.append(call)
            self._unfinished += 1
            if len(self._threads) < min(self._unfinished, self._workers_max):
                self._threads.append(_start_thread(self._serve))
                self._needs_poll.set()
            self._changed.notify_all()
        return True

    def close(self, *, wait: bool, cancel_futures: bool) -> None:
        with self._changed:
            self._is_closing = True
            queued = list(self._queue)
        if cancel_futures:
            for call in queued:
                call.future.cancel()
        self._needs_poll.set()
        # A callback of a future runs in one of the pool's threads, which cannot wait for itself.
        if wait and threading.current_thread() not in [self._watcher, *self._threads]:
            try:
                self._watcher.join()
            except KeyboardInterrupt:
                self.interrupt()
                raise

    def interrupt(self) -> None:
        """Cancels the queued calls and the job, and fails the running calls."""
        self.close(wait=False, cancel_futures=True)
        self._stop(f"job {self._job} was canceled by Ctrl-C")
        self._cancel_job()

    def _at_exit(self) -> None:
        """Like the standard executors, it finishes its calls before the interpreter exits."""
        if os.getpid() != self._pid:
            return
        if isinstance(getattr(sys, "last_value", None), KeyboardInterrupt):
            self.interrupt()
        self.close(wait=True, cancel_futures=False)

    def _submit_job(self) -> None:
        self._running_max = max(1, len(self._threads))
        # If this process is killed, the first task that notices it cancels the waiting ones.
        array = {
            "indices": f"0-{self._workers_max - 1}",
            "max_running": self._running_max,
            "max_failures": 1,
        }
        self._job: Job = submit(self._program, {**self._fields, "array": array}, *self._options)
        self._has_connected = False

    def _cancel_job(self) -> None:
        try:
            self._job.cancel()
        except Error as error:
            print(f"warning: cannot cancel job {self._job}: {error}", file=sys.stderr)

    def _watch(self) -> None:
        try:
            self._poll_until_done()
        except Exception as error:  # noqa: BLE001
            self._stop(f"the executor's job {self._job} cannot run calls: {error}")
        is_released = False
        with suppress(Error):
            is_released = not self._broken and release_workers(self._program, self._job)
        if not is_released:
            self._cancel_job()
        for thread in self._threads:
            thread.join()
        self._directory.cleanup()
        atexit.unregister(self._at_exit)

    def _poll_until_done(self) -> None:
        delay, last_response = _POLL_SECONDS_MIN, time.monotonic()
        while not self._stop_if_done():
            try:
                self._poll()
                last_response = time.monotonic()
            except Error as error:
                # The base class includes a `yard` process that Ctrl-C has killed.
                is_transient = type(error) in (Error, UnreachableError)
                if not is_transient or time.monotonic() > last_response + _UNREACHABLE_SECONDS_MAX:
                    raise
            is_woken = self._needs_poll.wait(delay)
            self._needs_poll.clear()
            delay = _POLL_SECONDS_MIN if is_woken else min(delay * 1.3, _POLL_SECONDS_MAX)

    def _stop_if_done(self) -> bool:
        with self._changed:
            # Canceled calls must not wait for a worker, which may never start.
            while self._queue and self._queue[0].future.cancelled():
                self._queue.popleft().future.set_running_or_notify_cancel()
                self._finish_call()
            is_idle = time.monotonic() > self._idle_since + IDLE_SECONDS
            if not self._unfinished and (self._is_closing or is_idle):
                self._stop(None)
            return self._is_stopped

    def _stop(self, failure: str | None) -> None:
        with self._changed:
            if self._is_stopped:
                return
            self._is_stopped, self._broken = True, failure
            queued, self._queue = self._queue, deque()
            for connection in self._connections.values():
                connection.abort()
            self._changed.notify_all()
        self._needs_poll.set()
        for call in queued:
            if call.start():
                call.future.set_exception(BrokenExecutor(failure))

    def _poll(self) -> None:
        """Finds the running tasks, and lets as many run as there are threads."""
        rows = self._program.rows("results", str(self._job))
        with self._changed:
            self._running_workers = {
                Worker(self._job.id, row["task"], row["attempt"])
                for row in rows
                if row["state"] == "Running"
            }
            for worker in self._connections.keys() - self._running_workers:
                self._connections[worker].abort()
            self._changed.notify_all()
            wanted, has_calls = len(self._threads), self._unfinished > 0
        if not all(row["state"] in _FINISHED for row in rows):
            if wanted > self._running_max:
                self._program.run("set", str(self._job), f"--max-running={wanted}", quiet=True)
                self._running_max = wanted
        elif self._job.info()["cancelled_by"] or not self._has_connected:
            raise JobFailedError(f"{self._job.why()}\n{self._connect_error}".rstrip())
        elif has_calls:
            # The job has worked, and then reached a limit such as `time_limit`.
            self._submit_job()

    def _serve(self) -> None:
        try:
            self._serve_workers()
        except BaseException as error:  # noqa: BLE001
            # A future passes on the `SystemExit` of a callback.
            cause = f"{type(error).__name__}: {error}"
            self._stop(f"the executor cannot use its job {self._job}: {cause}")

    def _serve_workers(self) -> None:
        while connection := self._claim_worker():
            try:
                if connection.open():
                    self._has_connected = True
                    while self._run_next(connection):
                        pass
                else:
                    with self._changed:
                        self._changed.wait_for(lambda: self._is_stopped, timeout=_RETRY_SECONDS)
            finally:
                self._connect_error = connection.close() or self._connect_error
                with self._changed:
                    del self._connections[connection.worker]
                    self._changed.notify_all()

    def _claim_worker(self) -> Connection | None:
        with self._changed:
            while not self._is_stopped:
                for worker in self._running_workers - self._connections.keys():
                    connection = Connection(self._program, worker, self._fields["command"])
                    self._connections[worker] = connection
                    return connection
                self._changed.wait()
            return None

    def _next_call(self, connection: Connection) -> Call | None:
        """Waits for a call, and marks it as running. None if the connection must be replaced."""
        with self._changed:
            while not self._is_stopped and connection.is_open():
                if not self._queue:
                    self._changed.wait()
                elif (call := self._queue.popleft()).start():
                    return call
                else:
                    self._finish_call()
            return None

    def _run_next(self, connection: Connection) -> bool:
        """Returns whether the connection can run another call."""
        if not (call := self._next_call(connection)):
            return False
        if not connection.run(call):
            self._needs_poll.set()
            with self._changed:
                # Otherwise the call could use up its attempts on other workers of the same node.
                self._changed.wait_for(lambda: self._is_stopped, timeout=_RETRY_SECONDS)
                if not self._is_stopped and call.attempts < _ATTEMPTS_MAX:
                    self._queue.appendleft(call)
                    self._changed.notify_all()
                    return False
            message = f"the call has lost its worker {call.attempts} times"
            lost = JobFailedError(message, f"see the cause: yard why '{connection.worker}'")
            call.future.set_exception(BrokenExecutor(self._broken) if self._broken else lost)
        with self._changed:
            self._finish_call()
        return connection.is_open()

    def _finish_call(self) -> None:
        self._unfinished -= 1
        self._idle_since = time.monotonic()
        if self._is_closing and not self._unfinished:
            self._needs_poll.set()


def _start_thread(target: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(target=target, name="yard-executor", daemon=True)
    thread.start()
    return thread
