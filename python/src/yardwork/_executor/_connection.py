"""An executor's connection to one worker: the stdin and stdout of `yard exec`."""

from __future__ import annotations

import json
import pickle
import subprocess
from contextlib import suppress
from typing import NamedTuple

from .._errors import Error, JobFailedError
from .._function import _bundle, _records
from .._program import Program
from ._call import Call
from ._pieces import Piece
from ._worker import GREETING, SERVE_VARIABLE

_EXIT_SECONDS = 2


class Worker(NamedTuple):
    job: int
    task: int
    attempt: int

    def __str__(self) -> str:
        return f"{self.job}[{self.task}]"


class Connection:
    """One thread uses it, but any thread may call `abort`."""

    def __init__(self, program: Program, worker: Worker, command: list[str]) -> None:
        self.worker = worker
        self._is_aborted = False
        self._sent: dict[str, list[Piece]] = {}
        words = ["exec", str(worker), f"--attempt={worker.attempt}", "--no-pty", "--"]
        self._process, self._messages = program.connect(
            *words, "env", f"{SERVE_VARIABLE}=1", *command
        )
        assert self._process.stdin and self._process.stdout
        self._calls, self._results = self._process.stdin, self._process.stdout

    def open(self) -> bool:
        """Waits for the worker, whose interpreter may print something first."""
        return any(line.endswith(GREETING) for line in self._results)

    def is_open(self) -> bool:
        return not self._is_aborted and self._process.poll() is None

    def run(self, call: Call) -> bool:
        """Completes the call's future. Returns False instead if the connection is lost."""
        changed = {
            name: [piece.data for piece in pieces]
            for name, pieces in call.files.items()
            if self._sent.get(name) != pieces
        }
        message = {**dict.fromkeys(self._sent.keys() - call.files.keys()), **changed}
        self._sent = call.files
        with suppress(BrokenPipeError):
            pickle.dump((call.number, message), self._calls)
            self._calls.flush()
        record = next(_records.read(self._results), None)
        if record is None:
            return False
        if record.kind == _records.VALUE:
            self._set_result(call, record.payload)
        elif record.kind == _records.RAISED:
            description, pickled = pickle.loads(record.payload)
            error = _bundle.remote_base_exception(f"task {self.worker} {description}", pickled)
            call.future.set_exception(error)
        else:
            self.abort()
            cause = f"the call's process in task {self.worker} {record.payload.decode()}"
            fix = "the function must return, and not exit; signal 9 may mean too little memory"
            call.future.set_exception(JobFailedError(cause, fix))
        return True

    def abort(self) -> None:
        self._is_aborted = True
        self._process.kill()

    def close(self) -> str:
        """Returns the error that `yard exec` has reported, if any."""
        with suppress(BrokenPipeError):
            self._calls.close()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(_EXIT_SECONDS)
        self.abort()
        self._process.wait()
        self._results.close()
        with self._messages:
            records = map(json.loads, self._messages)
            errors = [record["yard_error"] for record in records if "yard_error" in record]
        return f"cannot connect to task {self.worker}: {errors[0]['message']}" if errors else ""

    def _set_result(self, call: Call, pickled: bytes) -> None:
        try:
            value = _bundle.loads(pickled)
        except BaseException as cause:  # noqa: BLE001
            message = f"cannot unpickle the result: {type(cause).__name__}: {cause}"
            error = Error(message, "return plain data, or install the missing package")
            error.__cause__ = cause
            call.future.set_exception(error)
        else:
            call.future.set_result(value)
