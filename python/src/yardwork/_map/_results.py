"""Downloads the records of a map's jobs, and turns them into values and exceptions."""

from __future__ import annotations

import pickle
import tempfile
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .._errors import Error, JobFailedError, PermissionDeniedError, UnreachableError
from .._function import _bundle, _records
from .._job import Job, related_job_ids
from .._program import Program
from ._job import MAP_LABEL
from ._plan import RETRY_LABEL, Plan, format_tasks

# An attempt starts with the checkpointed results of the one before, so older ones add little.
_EARLIER_ATTEMPTS_MAX = 3


class UnreadableResultError(Error):
    """The function has returned a value that this process cannot unpickle."""


@dataclass(frozen=True)
class Outcome:
    """The `value` that the function returned for an item, or else an `error`.

    Without `finished`, the function neither returned nor raised, and `error` has the reason.
    """

    value: Any = None
    error: Exception | None = None
    finished: bool = True


class Results:
    """The current results of a job, including those of the earlier jobs that it continues.

    `collect` receives a copy of the output directory of each of the job's tasks, in order.
    """

    def __init__(
        self, program: Program, job_id: int, collect: Callable[[Path], None] | None = None
    ) -> None:
        self._program, self._job_id = program, job_id
        info = Job(program, job_id).info()
        self.plan = Plan.from_labels(info["spec"]["labels"])
        # The pickled value of each item that has returned.
        self.returned: dict[int, bytes] = {}
        self._raised: dict[int, bytes] = {}
        # By task: the newest job that has it, its row of `yard results`, and why it has no results.
        self._jobs: dict[int, int] = {}
        self._rows: dict[int, dict[str, Any]] = {}
        self._aborted: dict[int, bytes] = {}
        self._download_errors: dict[int, Error] = {}
        tasks = self._read_job(info, set(range(self.plan.task_count)), collect)
        for earlier in related_job_ids(program, info, MAP_LABEL) if tasks else []:
            if tasks and earlier < job_id:
                tasks = self._read_job(Job(program, earlier).info(), tasks, None)

    def values(self) -> tuple[dict[int, Any], dict[int, Exception]]:
        """By index, the values and the exceptions of the items that have finished."""
        values: dict[int, Any] = {}
        errors: dict[int, Exception] = {}
        for index in sorted(self.returned):
            try:
                values[index] = _bundle.loads(self.returned[index])
            except (Exception, SystemExit) as cause:  # noqa: BLE001
                errors[index] = UnreadableResultError(
                    f"cannot unpickle the result of items[{index}] of job {self._job_id}: "
                    f"{type(cause).__name__}: {cause}",
                    "return plain data; or install the missing package, and call "
                    f"yard.job({self._job_id}).result()",
                )
                errors[index].__cause__ = cause
        for index in self._raised.keys() - self.returned.keys():
            errors[index] = self._remote_exception(index // self.plan.batch, self._raised[index])
        return values, errors

    def outcomes(self) -> list[Outcome]:
        values, errors = self.values()
        return [
            Outcome(values.get(index), errors.get(index))
            if index in values or index in errors
            else Outcome(error=self._explain(index // self.plan.batch), finished=False)
            for index in range(self.plan.item_count)
        ]

    def first_error(self, errors: dict[int, Exception]) -> Exception | None:
        """The exception that the map raises, given the `errors` from `values`."""
        raised = [] if self.plan.return_exceptions else sorted(errors)
        for index in raised:
            if index not in self.returned:
                return errors[index]
        if unfinished := self._unfinished(range(self.plan.task_count)):
            # Tasks that were canceled because of another one explain nothing.
            causes = [task for task in unfinished if self._state(task) != "Cancelled"]
            return self._explain((causes or unfinished)[0])
        return errors[raised[0]] if raised else None

    def _explain(self, task: int) -> Exception:
        """Why a task has items that have not finished."""
        if task in self._aborted:
            return self._remote_exception(task, self._aborted[task])
        summary = (
            f"job {self._job_id} has {len(self.returned)} results for {self.plan.item_count} items"
        )
        if task not in self._jobs:
            return Error(f"{summary}: the earlier job that had task {task} has been deleted")
        handle = Job(self._program, self._jobs[task]).task(task)
        if self._state(task) != "Succeeded":
            return JobFailedError(f"{summary}:\n{handle.why()}")
        if task in self._download_errors:
            cause = self._download_errors[task].message
            return Error(f"{summary}: cannot download those of task {handle}: {cause}")
        fix = "the function must return, and not exit its process"
        return Error(f"{summary}: task {handle} has exited early", fix)

    def _state(self, task: int) -> str | None:
        return self._rows.get(task, {}).get("state")

    def _remote_exception(self, task: int, payload: bytes) -> Exception:
        description, pickled = pickle.loads(payload)
        return _bundle.remote_exception(f"task {self._jobs[task]}[{task}] {description}", pickled)

    def _unfinished(self, tasks: Iterable[int]) -> list[int]:
        finished = self.returned.keys() | self._raised.keys()
        return [task for task in tasks if not finished.issuperset(self.plan.items(task))]

    def _read_job(
        self, info: dict[str, Any], tasks: set[int], collect: Callable[[Path], None] | None
    ) -> set[int]:
        """Reads `tasks` from one job. Returns those for which earlier jobs may have results."""
        job = info["id"]
        rows = {row["task"]: row for row in self._program.rows("results", str(job))}
        own = tasks & rows.keys()
        for task in own - self._jobs.keys():
            self._jobs[task], self._rows[task] = job, rows[task]
        started = [task for task in own if rows[task]["attempt"]]
        error = self._read(job, started, "map", is_latest=True, collect=collect)
        if error:
            self._download_errors.update(dict.fromkeys(started, error))
        for age in range(1, _EARLIER_ATTEMPTS_MAX + 1):
            by_attempt: dict[int, list[int]] = {}
            for task in self._unfinished(task for task in started if rows[task]["attempt"] > age):
                by_attempt.setdefault(rows[task]["attempt"] - age, []).append(task)
            for attempt, group in by_attempt.items():
                self._read(job, group, "map", f"--attempt={attempt}")
        if self.plan.batch > 1 and "checkpoint" in info["spec"]:
            # The output of a lost node has no copy, but its last checkpoint has.
            self._read(job, self._unfinished(started), "checkpoint")
        is_retry = RETRY_LABEL in info["spec"]["labels"]
        return set(self._unfinished(tasks if is_retry else tasks - own))

    def _read(
        self,
        job: int,
        tasks: list[int],
        output: str,
        *options: str,
        is_latest: bool = False,
        collect: Callable[[Path], None] | None = None,
    ) -> Error | None:
        """Adds the records in an output of `tasks`. Returns the error of an incomplete download."""
        if not tasks:
            return None
        failure = None
        with tempfile.TemporaryDirectory(prefix="yard-map-") as directory:
            root = Path(directory, output)
            words = ["files", "get", *options, f"{job}[{format_tasks(tasks)}]:{output}", str(root)]
            try:
                list(self._program.lines(*words, levels=()))
            except (UnreachableError, PermissionDeniedError):
                raise
            except Error as error:
                failure = error
            for task in sorted(tasks):
                part = root / str(task) if len(tasks) > 1 else root
                for path in part.glob("results" if output == "map" else "results-*[0-9]"):
                    self._add(path, is_current=is_latest and self._jobs[task] == job)
                if collect and part.is_dir():
                    collect(part)
        return failure

    def _add(self, path: Path, *, is_current: bool) -> None:
        """A failure counts only if no later attempt or job has replaced it."""
        with path.open("rb") as file:
            for kind, index, payload in _records.read(file):
                if kind == _records.VALUE:
                    self.returned.setdefault(index, payload)
                elif is_current and kind == _records.RAISED:
                    self._raised[index] = payload
                elif is_current:
                    self._aborted[index // self.plan.batch] = payload
