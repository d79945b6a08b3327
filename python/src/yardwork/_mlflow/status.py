"""Records the result of a job in its MLflow run. As a program, it takes the ids of both."""

from __future__ import annotations

import os
import subprocess
import sys

from .._job import Job
from .._program import Program

BY_FINAL_STATE = {"Succeeded": "FINISHED", "Failed": "FAILED", "Cancelled": "KILLED"}


def record(job: Job, run_id: str, tracking_uri: str) -> str:
    """Waits for the job, and returns the run's status."""
    status = BY_FINAL_STATE[job.wait(check=False).state]
    from mlflow import MlflowClient

    client = MlflowClient(tracking_uri)
    # A script that crashes may have marked its run FINISHED while it exited.
    if client.get_run(run_id).info.status != status:
        client.set_terminated(run_id, status)
    return status


def start_watcher(job: Job, run_id: str, tracking_uri: str) -> subprocess.Popen[bytes]:
    """Calls `record` in a process that outlives the caller, as MLflow does for a local run."""
    return subprocess.Popen(
        [sys.executable, "-m", __name__, str(job), run_id],
        # The URI may contain a password, so it is not an argument.
        env={**os.environ, "MLFLOW_TRACKING_URI": tracking_uri},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )


if __name__ == "__main__":
    record(Job(Program([]), int(sys.argv[1])), sys.argv[2], os.environ["MLFLOW_TRACKING_URI"])
