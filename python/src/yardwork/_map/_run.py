"""`map`: an array with a task per batch. Results return as the tasks' outputs.

See docs/adr/python.md.
"""

from __future__ import annotations

import secrets
import signal
import sys
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from .._cluster import submit
from .._errors import Error, InvalidError, RemoteError
from .._function import _bundle, _yielded
from .._function._environment import bundle_job, function_label, job_name
from .._job import Job
from .._program import Program
from ._job import MAP_LABEL, UNNAMED_LABEL
from ._plan import Plan, check_fields, choose_batch
from ._results import Outcome, Results, UnreadableResultError

__all__ = ["Outcome", "final_results", "partial_results", "run_each", "run_map"]

# How long an interrupted caller waits for the tasks to stop, before it reads their results anyway.
_STOP_SECONDS = 10
# For the results of a task with several items. A stop does not wait for one.
_RESULT_CHECKPOINTS = {"mode": "published", "notice": "0s"}


def run_map(
    program: Program,
    function: Callable[..., Any],
    iterables: Sequence[Iterable[Any]],
    batch: int | None,
    max_running: int | None,
    return_exceptions: bool,
    fields: dict[str, Any],
) -> list[Any]:
    check_fields("map", fields.keys() - {"outputs"})
    unpack = len(iterables) > 1
    take = list if all(map(_yielded.is_stored, iterables)) else _yielded.take
    items = take(zip(*iterables) if unpack else iterables[0])
    checkpoint = fields.get("checkpoint")
    batch = choose_batch(len(items), batch, checkpoint)
    if not items:
        return []
    if batch > 1:
        fields = {"checkpoint": _RESULT_CHECKPOINTS, **fields}
    plan = Plan(secrets.token_hex(8), len(items), batch, return_exceptions)
    array = {"max_running": max_running, "max_failures": None if return_exceptions else 1}
    settings = {"unpack": unpack, "claim_checkpoint_dir": _outlives_the_job(checkpoint)}
    with _sigterm_as_exception():
        job = _submit(program, plan, function, items, settings, {**fields, "array": array})
        try:
            job.wait(check=False)
        except BaseException as interruption:
            if _cancel(job, _retry_advice(job.id)) and not isinstance(interruption, _Terminated):
                with _warn_on_error(job):
                    results = _read_when_stopped(program, job, None)
                    vars(interruption)["partial_results"] = partial_results(results)
            raise
        return final_results(program, job.id)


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
    check_fields("map", fields)
    batch = choose_batch(len(items), 1, fields.get("checkpoint"))
    if not items:
        return []
    plan = Plan(secrets.token_hex(8), len(items), batch, return_exceptions=False)
    settings = {"unpack": False, "claim_checkpoint_dir": False}
    fields = {**fields, "array": {"max_running": max_running}}
    with _sigterm_as_exception():
        job = _submit(program, plan, function, items, settings, fields)
        try:
            print(f"job {job} submitted", file=sys.stderr, flush=True)
            job.wait(check=False)
        except BaseException:
            if _cancel(job, f"its outputs are kept: yard files get {job.output('map')}"):
                with _warn_on_error(job):
                    _read_when_stopped(program, job, collect)
            raise
        return Results(program, job.id, collect).outcomes()


def final_results(program: Program, job_id: int) -> list[Any]:
    """The results of a finished job, or the exception that explains why some are missing."""
    try:
        results = Results(program, job_id)
        values, errors = results.values()
        error = results.first_error(errors)
    except BaseException:
        print(f"the results are kept: yard.job({job_id}).result()", file=sys.stderr)
        raise
    finished = _merge(results.plan, values, errors, raised=error)
    if error is None:
        return list(finished.values())
    vars(error)["partial_results"] = finished
    if len(results.returned) < results.plan.item_count:
        _add_advice(error, _retry_advice(job_id))
    raise error


def partial_results(results: Results) -> dict[int, Any]:
    return _merge(results.plan, *results.values())


def _merge(
    plan: Plan,
    values: dict[int, Any],
    errors: dict[int, Exception],
    raised: Exception | None = None,
) -> dict[int, Any]:
    """The results in order. It warns about the first unreadable one, unless that is `raised`."""
    if plan.return_exceptions:
        return dict(sorted({**values, **errors}.items()))
    for error in errors.values():
        if isinstance(error, UnreadableResultError):
            if error is not raised:
                print(f"warning: {error}", file=sys.stderr)
            break
    return values


def _retry_advice(job_id: int) -> str:
    return (
        f"to read the finished results: yard.job({job_id}).partial_results()\n"
        f"  to run only the missing items, and get all results: yard.job({job_id}).retry().result()\n"
        "  retry() also takes a corrected function, and job fields such as memory or time_limit"
    )


def _add_advice(error: Exception, advice: str) -> None:
    """The function's own exception stays as it is, so its cause gets the advice."""
    own = error.__cause__ if isinstance(error.__cause__, RemoteError) else error
    if isinstance(own, Error):
        own.message = f"{own.message.rstrip()}\n  {advice}"


def _outlives_the_job(checkpoint: object) -> bool:
    """Whether a later job would get the same checkpoint directories."""
    if isinstance(checkpoint, Mapping):
        return "dir" in checkpoint and checkpoint.get("mode") != "published"
    return str(checkpoint).startswith("/")


def _submit(
    program: Program,
    plan: Plan,
    function: object,
    items: list[Any],
    settings: dict[str, Any],
    fields: dict[str, Any],
) -> Job:
    objects, labels = {"settings": {**plan._asdict(), **settings}, "function": function}, {}
    for task in range(plan.task_count):
        indices = plan.items(task)
        objects[f"batch-{task}"] = items[indices.start : indices.stop]
        labels[f"batch-{task}"] = f"items[{indices.start}:{indices.start + plan.batch}]"
    unnamed = {} if fields.get("name") else {UNNAMED_LABEL: "true"}
    own_labels = {**plan.labels(), **function_label(function), **unnamed}
    fields = {
        "name": job_name(function, "map"),
        **fields,
        "array": {**fields["array"], "indices": f"0-{plan.task_count - 1}"},
        "labels": {**(fields.get("labels") or {}), **own_labels},
        "outputs": _with_results(fields.get("outputs") or []),
    }
    with tempfile.TemporaryDirectory(prefix="yard-map-") as directory:
        bundle = Path(directory, "map.zip")
        imports = ["_map._worker_changes", "_map._worker_checkpoints", "runtime"]
        _bundle.write(bundle, "_map._worker", objects, fields, labels=labels, imports=imports)
        fields, options = bundle_job(bundle, fields)
        try:
            return submit(program, fields, *options)
        except (KeyboardInterrupt, _Terminated):
            # The cluster may have accepted the job already.
            with suppress(Error):
                for row in program.rows("ls", f"--label={MAP_LABEL}={plan.id}"):
                    _cancel(Job(program, row["id"]), _retry_advice(row["id"]))
            raise


def _with_results(outputs: Any) -> Any:
    """The user's outputs, and the one for the results."""
    outputs = [outputs] if isinstance(outputs, str) else outputs
    if "map" in outputs:
        message = "outputs has the name map, which is reserved for the results"
        raise InvalidError(message, "use another name", field="outputs")
    return {**outputs, "map": {}} if isinstance(outputs, Mapping) else [*outputs, "map"]


def _cancel(job: Job, advice: str) -> bool:
    """Cancels the job of an interrupted caller. Returns whether that has worked."""
    try:
        job.cancel()
    except Error as error:
        print(f"warning: cannot cancel job {job}: {error}\n  {advice}", file=sys.stderr, flush=True)
        return False
    print(f"job {job} canceled\n  {advice}", file=sys.stderr, flush=True)
    return True


def _read_when_stopped(
    program: Program, job: Job, collect: Callable[[Path], None] | None
) -> Results:
    with suppress(TimeoutError):
        job.wait(_STOP_SECONDS, check=False)
    return Results(program, job.id, collect)


@contextmanager
def _warn_on_error(job: Job) -> Iterator[None]:
    """A further error must not hide the interruption."""
    try:
        yield
    except Exception as error:  # noqa: BLE001
        print(f"warning: cannot read the results of job {job}: {error}", file=sys.stderr)


class _Terminated(BaseException):
    """The process has received SIGTERM."""


@contextmanager
def _sigterm_as_exception() -> Iterator[None]:
    """Delays the default action of SIGTERM until the block has handled `_Terminated`."""
    is_main_thread = threading.current_thread() is threading.main_thread()
    if not is_main_thread or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        yield
        return

    def handle(*_: object) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        raise _Terminated

    signal.signal(signal.SIGTERM, handle)
    try:
        yield
    except _Terminated:
        signal.raise_signal(signal.SIGTERM)
        # The first process of a container ignores the signal.
        raise SystemExit(128 + signal.SIGTERM) from None
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
