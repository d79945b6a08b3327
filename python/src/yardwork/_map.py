"""`map`: an array with a task per batch. Results return as the tasks' outputs."""

from __future__ import annotations

import math
import pickle
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from . import _bundle
from ._cluster import submit
from ._environment import bundle_job
from ._errors import Error, InvalidError, JobFailedError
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


@dataclass(frozen=True)
class Outcome:
    """The `value` that the function returned for an item, or else an `error`.

    Without `finished`, the function neither returned nor raised, and `error` is a `JobFailedError`
    with the reason.
    """

    value: Any = None
    error: Exception | None = None
    finished: bool = True


def run_each(
    program: Program,
    function: Callable[[Any], Any],
    items: list[Any],
    max_running: int | None,
    fields: dict[str, Any],
    collect: Callable[[Path], None],
) -> list[Outcome]:
    """Runs a task per item, and always prints the job's id. A failure stops no other task.

    `collect` receives a copy of each task's `$YARD_OUTPUT_MAP`, in order. Ctrl-C and SIGTERM
    cancel the job, and take effect after those calls.
    """
    with tempfile.TemporaryDirectory(prefix="yard-map-") as directory:
        bundle, results = Path(directory, "map.zip"), Path(directory, "results")
        _write_bundle(bundle, function, items, 1)
        array = {"indices": f"0-{len(items) - 1}", "max_running": max_running}
        fields, options = bundle_job(bundle, {"name": "map", **fields})
        job = submit(program, {**fields, "outputs": ["map"], "array": array}, *options)
        print(f"job {job} submitted", file=sys.stderr)
        parts = [results / str(task) for task in range(len(items))] if items[1:] else [results]
        try:
            _wait(job)
        finally:
            job.wait(check=False)
            with suppress(Error):
                program.run("files", "get", job.output("map"), str(results), quiet=True)
            for part in filter(Path.exists, parts):
                collect(part)
        outcomes = []
        for task, part in enumerate(parts):
            if (part / "error").exists():
                description, pickled = pickle.loads((part / "error").read_bytes())
                outcomes.append(Outcome(error=_bundle.remote_exception(description, pickled)))
            elif (part / "results").exists() and (values := list(_load(part / "results"))):
                outcomes.append(Outcome(values[0]))
            else:
                outcomes.append(Outcome(error=JobFailedError(job.task(task).why()), finished=False))
        return outcomes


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
        _write_bundle(bundle, function, items, batch)
        array = {
            "indices": f"0-{count - 1}",
            "max_running": max_running,
            "max_failures": 1,
        }
        fields, options = bundle_job(bundle, {"name": "map", **fields})
        job = submit(program, {**fields, "outputs": ["map"], "array": array}, *options)
        failure = _wait(job)
        with _warn_after(failure, f"cannot download all results of job {job}"):
            program.run("files", "get", job.output("map"), str(results), quiet=True)
        parts = [results / str(task) for task in range(count)] if count > 1 else [results]
        values: dict[int, Any] = {}
        for task, part in enumerate(parts):
            # A task that never ran has no file.
            if (part / "results").exists():
                with _warn_after(failure, f"cannot read all results of task {job.task(task)}"):
                    values.update(enumerate(_load(part / "results"), task * batch))
        if failure:
            error = _remote_exception(job, parts) or failure
            vars(error)["partial_results"] = values
            raise error
    if len(values) != len(items):
        message = f"job {job} has {len(values)} results for {len(items)} items"
        raise Error(message, "the function must return, and not exit its process")
    return list(values.values())


@contextmanager
def _warn_after(failure: JobFailedError | None, problem: str) -> Iterator[None]:
    """If the job has failed, a further error becomes a warning, so that it hides no exception."""
    try:
        yield
    except Exception as error:
        if not failure:
            raise
        print(f"warning: {problem}: {error}", file=sys.stderr)


def _wait(job: Job) -> JobFailedError | None:
    """Cancels the job if the caller is interrupted, since its results would have no reader."""
    try:
        job.wait()
    except JobFailedError as error:
        return error
    except BaseException:
        with suppress(Error):
            job.cancel()
            print(f"job {job} canceled", file=sys.stderr)
        raise
    return None


def _write_bundle(path: Path, function: object, items: list[Any], batch: int) -> None:
    objects, labels = {"function": function}, {}
    for task, first in enumerate(range(0, len(items), batch)):
        objects[f"batch-{task}"] = (first, items[first : first + batch])
        labels[f"batch-{task}"] = f"items[{first}:{first + batch}]"
    _bundle.write(path, "_worker", objects, labels=labels)


def _load(path: Path) -> Iterator[Any]:
    with path.open("rb") as file:
        while file.peek(1):
            yield _bundle.loads(pickle.load(file))


def _remote_exception(job: Job, parts: list[Path]) -> Exception | None:
    """The first exception of a task, with its traceback as the cause."""
    index = next((at for at, part in enumerate(parts) if (part / "error").exists()), None)
    if index is None:
        return None
    task = job.task(index)
    description, pickled = pickle.loads((parts[index] / "error").read_bytes())
    return _bundle.remote_exception(f"task {task} {description}", pickled)
