"""Handles of jobs, searches and trials. They hold only an id, so they can be pickled."""

from __future__ import annotations

import html
import math
import os
import sys
import time
from collections.abc import Generator
from functools import cached_property
from typing import TYPE_CHECKING, Any, TypeVar

from ._errors import Error, JobFailedError, NotFoundError
from ._program import Program, flags

if TYPE_CHECKING:
    from pathlib import Path

_J = TypeVar("_J", bound="Job")
_WRONG_STATE = "Y2004"
_FINISHED = ("Succeeded", "Failed", "Cancelled")


class Task:
    """What a job and one of its tasks have in common. `str()` gives its name for `yard`."""

    def __init__(self, program: Program, selector: str) -> None:
        self._program, self._selector = program, selector

    def __str__(self) -> str:
        return self._selector

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self}>"

    def logs(
        self,
        *,
        follow: bool = False,
        rank: int | str | None = None,
        tail: int | None = None,
        attempt: int | None = None,
    ) -> Generator[str, None, None]:
        """Yields the lines of stdout and stderr; with `follow`, until the job has finished."""
        options = flags({"follow": follow or None, "rank": rank, "tail": tail, "attempt": attempt})
        return (
            line.rstrip("\r\n")
            for line in self._program.lines("logs", str(self), *options, merge=True)
        )

    def why(self) -> str:
        """Explains why it waits, or why it failed."""
        return self._program.run("why", str(self)).rstrip()

    def stacks(self, *, rank: int | None = None, attempt: int | None = None) -> dict[str, Any]:
        """What every rank is doing, as `yard stacks -o json` prints it; see its key `summary`.

        With `attempt`, or if it is not running, returns the stacks kept from a hang or a failure.
        """
        options = flags({"rank": rank, "attempt": attempt})
        return dict(self._program.json("stacks", str(self), *options))

    def metrics(self, *names: str) -> list[dict[str, Any]]:
        """A row per stored value, for `pandas.DataFrame`."""
        rows = self._program.rows("metrics", "--", str(self), *names)
        return [{**row, "value": float(row["value"])} for row in rows]

    def output(self, path: str) -> str:
        """Names an output for the `inputs` of another job."""
        return f"{self}:{path}"

    def download(self, path: str, to: str | os.PathLike[str] | None = None) -> Path:
        """Downloads an output, or a path in it, by default to its name. Returns where it is.

        The output `checkpoint` is the newest checkpoint of a job without `checkpoint.dir`.
        """
        from pathlib import Path

        target = Path(to or Path(path).name)
        try:
            self._program.run("files", "get", "--", self.output(path), str(target))
        except NotFoundError as error:
            message = f"cannot download {self.output(path)}: {error.message}"
            raise NotFoundError(
                message, f"list the files: yard files ls '{self}'", error.code
            ) from None
        return target

    def cancel(self) -> None:
        """Cancels it, and does not wait until it has stopped. It may have finished already."""
        try:
            self._program.run("cancel", str(self), quiet=True)
        except Error as error:
            if error.code != _WRONG_STATE:
                raise


class Job(Task):
    """A job. It keeps running if this process exits or is interrupted."""

    def __init__(self, program: Program, id: int) -> None:
        super().__init__(program, str(id))
        self.id = id

    def task(self, index: int) -> Task:
        """One task of an array or sweep."""
        return Task(self._program, f"{self}[{index}]")

    @property
    def state(self) -> str:
        """Queued, Preparing, Running, Stopping, Succeeded, Failed or Cancelled."""
        return str(self._brief()["state"])

    def info(self) -> dict[str, Any]:
        """All that `yard show -o json` prints."""
        return dict(self._program.json("show", str(self)))

    def wait(self: _J, timeout: float | None = None, *, check: bool = True) -> _J:  # noqa: PYI019
        """Waits until the job has finished, and returns it.

        Raises TimeoutError after `timeout` seconds, and with `check`, JobFailedError unless the
        job succeeded.
        """
        start, shown = time.monotonic(), ""
        due = start + 1 if sys.stderr.isatty() or "ipykernel" in sys.modules else math.inf

        def tick() -> None:
            nonlocal due, shown
            if (
                timeout is not None
                and time.monotonic() - start >= timeout
                and self.state not in _FINISHED
            ):
                raise TimeoutError(f"job {self} has not finished after {timeout} s")
            if time.monotonic() >= due:
                shown, due = self._progress().ljust(len(shown)), time.monotonic() + 1
                print(shown, end="\r", file=sys.stderr, flush=True)

        try:
            list(self._program.lines("wait", str(self), levels=("note", "warning"), tick=tick))
        finally:
            if shown:
                print(" " * len(shown), end="\r", file=sys.stderr)
        if check and self.state != "Succeeded":
            raise JobFailedError(self.why())
        return self

    def retry(self: _J, command: Any = None, /, **fields: Any) -> _J:  # noqa: PYI019
        """Submits a job for the tasks that have failed or were cancelled.

        `command` and keyword arguments replace job fields, such as `memory`, `time_limit` or `code`.
        """
        from ._retry import retry

        fields = fields if command is None else {**fields, "command": command}
        return type(self)(self._program, retry(self, fields))

    def results(self) -> list[dict[str, Any]]:
        """A flat row per task with its parameters and last metrics, for `pandas.DataFrame`."""
        rows = []
        for result in self._program.rows("results", str(self)):
            row = {key: result[key] for key in ["job", "task", "state", "step"] if key in result}
            metrics = {name: float(value) for name, value in result["metrics"].items()}
            parameters = result["typed_parameters"]
            for group, values in [("parameters", parameters), ("metrics", metrics)]:
                for name, value in values.items():
                    row[f"{group}.{name}" if name in row else name] = value
            rows.append(row)
        return rows

    def _brief(self) -> dict[str, Any]:
        return self._program.rows("ls", str(self))[0]

    def _progress(self) -> str:
        return progress(self._brief())

    def _repr_html_(self) -> str:
        job = self.info()
        facts = {
            "name": job["name"],
            **{name: f"{float(it):.4g}" for name, it in job["metrics"].items()},
        }
        rows = "".join(
            f"<tr><th>{html.escape(key)}</th><td>{html.escape(value)}</td></tr>"
            for key, value in facts.items()
        )
        details = html.escape(self._program.run("show", str(self)))
        return (
            f"<strong>{html.escape(self._progress())}</strong><table>{rows}</table>"
            f"<details><summary>Details</summary><pre>{details}</pre></details>"
        )


class Trial(Task):
    """A trial of a search, with its `params` and the `value` of its metric."""

    def __init__(self, search: Job, info: dict[str, Any], row: dict[str, Any]) -> None:
        super().__init__(search._program, f"{row['job']}[{row['task']}]")
        self._search, self._info, self._stored = search, info, dict(row["typed_parameters"])
        self.value = float(row["value"])

    @cached_property
    def params(self) -> dict[str, Any]:
        """Raises `Error` if they include objects that this process cannot load."""
        from ._search._choices import restore

        return restore(self._search, self._info, self._stored)

    def __repr__(self) -> str:
        return f"<Trial {self}: {self.value:.4g} with {self._stored}>"


class Search(Job):
    """A hyperparameter search. Its `results()` are sorted best first."""

    @property
    def best(self) -> Trial:
        """The best trial that has succeeded so far."""
        info = self.info()
        if best := info["search"]["best"]:
            return Trial(self, info, best)
        raise NotFoundError(f"search {self} has no best trial", "call wait() first, or see why()")

    def retry(self, function: Any = None, **fields: Any) -> Search:
        """Submits a search for the trials without a result. It keeps the results of this one.

        `function` is a corrected function or command. Keyword arguments replace job fields. If
        the search has been retried, this continues its newest job, or returns it while it runs.
        """
        from ._search._submit import retry_search

        return Search(self._program, retry_search(self, function, fields))


def related_job_ids(program: Program, info: dict[str, Any], label: str) -> list[int]:
    """The jobs with the same owner and value of `label` as the job `info`, newest first."""
    selector = f"--label={label}={info['spec']['labels'][label]}"
    rows = program.rows("ls", "--all", selector, f"--owner={info['owner']}")
    return sorted({info["id"], *(row["id"] for row in rows)}, reverse=True)


def progress(job: dict[str, Any]) -> str:
    reason = f" ({job['reason']})" if job["reason"] else ""
    done = sum(job["counts"][state.lower()] for state in _FINISHED)
    tasks = f": {done} of {job['task_count']} tasks finished" if job["task_count"] > 1 else ""
    return f"job {job['id']} is {job['state']}{reason}{tasks}"
