"""Finishes the job of an executor that has run all its calls, so that its workers succeed."""

from __future__ import annotations

import subprocess
import time
from contextlib import suppress

from .._job import _FINISHED, Job, Task
from .._map._plan import format_tasks
from .._program import Program
from ._worker import RELEASE_FILE

# The wait for workers that are still starting, or whose outputs are being collected.
_SECONDS_MAX = 5
_POLL_SECONDS = 0.05


def release_workers(program: Program, job: Job) -> bool:
    """Cancels the tasks that have not started, and stops the others. False if some remain."""
    deadline = time.monotonic() + _SECONDS_MAX
    released: set[int] = set()
    while time.monotonic() < deadline:
        states = {row["task"]: row["state"] for row in program.rows("results", str(job))}
        if all(state in _FINISHED for state in states.values()):
            # This prints the warnings, such as the one about files that the calls have left.
            job.wait(check=False)
            return True
        if queued := [task for task, state in states.items() if state == "Queued"]:
            Task(program, f"{job}[{format_tasks(queued)}]").cancel()
        running = {task for task, state in states.items() if state == "Running"}
        _release(program, [job.task(task) for task in running - released])
        released |= running
        time.sleep(_POLL_SECONDS)
    return False


def _release(program: Program, tasks: list[Task]) -> None:
    """Ignores errors: a task may exit before its command has returned."""
    command = ["/bin/sh", "-c", f': >"$YARD_JOB_TEMP/{RELEASE_FILE}"']
    started = [program.connect("exec", str(task), "--no-pty", "--", *command) for task in tasks]
    deadline = time.monotonic() + _SECONDS_MAX
    for process, messages in started:
        with process, messages:
            with suppress(subprocess.TimeoutExpired):
                process.wait(deadline - time.monotonic())
            process.kill()
