"""Commands and polling for the client tests."""

import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

PROGRAMS = Path(__file__).parent / "programs"
LOGIN_ADDRESS = "10.78.0.100"
NODES = {"host1", "host2", "host3", "host4"}
WAIT_TIMEOUT_S = 180

T = TypeVar("T")


def run(*command: str | Path, stdin: str = "") -> str:
    """Runs a command that must succeed, and returns its stdout."""
    result = subprocess.run(command, check=False, input=stdin, stdout=subprocess.PIPE, text=True)
    assert result.returncode == 0, f"{command} exited with {result.returncode}: {result.stdout}"
    return result.stdout


def wait_for(description: str, poll: Callable[[], T | None]) -> T:
    """Polls until the result is true, and returns it."""
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while not (result := poll()):
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(0.25)
    return result


def unfinished_jobs() -> list[str]:
    """The IDs of the unfinished jobs. An array counts as one job."""
    return sorted({job.split("_")[0] for job in run("squeue", "-h", "-o", "%i").split()})


def accounted_states(job_id: str) -> list[str]:
    """The state of a job, or of each task of an array, without `by UID`."""
    rows = run("sacct", "-X", "-n", "-P", "-j", job_id, "-o", "State").splitlines()
    return [row.split()[0] for row in rows]
