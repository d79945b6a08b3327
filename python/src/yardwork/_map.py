"""`map`: an array with a task per batch. Results return as the tasks' outputs."""

from __future__ import annotations

import math
import pickle
import sys
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from . import _bundle
from ._cluster import submit
from ._errors import Error, InvalidError, JobFailedError, RemoteError
from ._job import Job
from ._program import Program

TASKS_DEFAULT = 16
TASKS_MAX = 10_000
_RESERVED = [
    "command",
    "args",
    "array",
    "sweep",
    "search",
    "outputs",
    "nodes",
    "ranks_per_node",
    "launch",
    "roles",
]
# The arguments are the interpreters to try.
_LAUNCH = """for python; do
  command -v "$python" >/dev/null && exec "$python" "$YARD_CODE_DIR/.yard-attached/map.zip"
done
echo "yard.map: the job has none of $*; set image or python" >&2
exit 1"""


def run_map(
    program: Program,
    function: Callable[[Any], Any],
    items: list[Any],
    batch: int | None,
    max_running: int | None,
    fields: dict[str, Any],
) -> list[Any]:
    for field in fields.keys() & _RESERVED:
        fix = "remove it, or use submit; each task of a map is one process"
        raise InvalidError(f"map does not take {field}", fix, field=field)
    least = max(1, math.ceil(len(items) / TASKS_MAX))
    if batch is not None and batch < least:
        fix = f"use at least {least}; a map has at most {TASKS_MAX} tasks"
        raise InvalidError(f"batch is {batch}", fix, field="batch")
    if not items:
        return []
    batch = batch or math.ceil(len(items) / TASKS_DEFAULT)
    count = math.ceil(len(items) / batch)
    with tempfile.TemporaryDirectory(prefix="yard-map-") as directory:
        bundle, results = Path(directory, "map.zip"), Path(directory, "results")
        _bundle.write(bundle, function, items, batch)
        job = submit(program, _fields(fields, count, max_running), f"--attach={bundle}")
        try:
            job.wait()
        except JobFailedError as error:
            failure = error
        except KeyboardInterrupt:
            with suppress(Error):
                job.cancel()
                print(f"job {job} canceled", file=sys.stderr)
            raise
        else:
            program.run("files", "get", job.output("map"), str(results), quiet=True)
            parts = [results / str(task) for task in range(count)] if count > 1 else [results]
            values = [result for part in parts for result in _load(part / "results")]
            if len(values) == len(items):
                return values
            message = f"job {job} has {len(values)} results for {len(items)} items"
            raise Error(message, "the function must return, and not exit its process")
        raise _remote_exception(program, job, results) or failure


def _fields(fields: dict[str, Any], count: int, max_running: int | None) -> dict[str, Any]:
    version = _bundle.VERSION
    pythons = [sys.executable, f"python{version}", "python3"]
    if fields.get("python") or fields.get("image"):
        pythons = ["python3", "python"]
    if fields.get("python"):
        fields = {**fields, "env": {"UV_PYTHON": version, **fields.get("env", {})}}
    return {
        "name": "map",
        **fields,
        "command": ["/bin/sh", "-c", _LAUNCH, "map", *pythons],
        "array": {"indices": f"0-{count - 1}", "max_running": max_running, "max_failures": 1},
        "outputs": ["map"],
    }


def _load(path: Path) -> list[Any]:
    results = []
    with path.open("rb") as file:
        while file.peek(1):
            results.append(pickle.load(file))
    return results


def _remote_exception(program: Program, job: Job, directory: Path) -> BaseException | None:
    """The exception of the first failed task, with its traceback as the cause."""
    try:
        task = job.task(next(row["task"] for row in job.results() if row["state"] == "Failed"))
        program.run("files", "get", task.output("map/error"), str(directory), quiet=True)
    except (Error, StopIteration):
        return None
    description, pickled = pickle.loads(directory.read_bytes())
    remote = RemoteError(f"task {task} {description}")
    with suppress(Exception):
        if isinstance(original := pickle.loads(pickled), Exception):
            original.__cause__ = remote
            return original
    return remote
