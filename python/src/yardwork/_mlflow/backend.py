"""Submits an MLflow project as a job, and follows it."""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path
from typing import Any

import click
from mlflow import MlflowClient
from mlflow.exceptions import ExecutionException
from mlflow.projects import utils
from mlflow.projects.backend.abstract_backend import AbstractBackend
from mlflow.projects.submitted_run import SubmittedRun
from mlflow.utils import mlflow_tags

from .._cluster import submit
from .._errors import Error
from .._job import Job
from .._program import Program
from . import status
from .draft import Draft
from .environment import add_environment
from .paths import entry_point_command
from .tracking import add_run, add_tracking_store

# MLflow adds these to the user's settings, and others whose names are in upper case.
_OWN_SETTINGS = [
    utils.PROJECT_BUILD_IMAGE,
    utils.PROJECT_DOCKER_AUTH,
    utils.MLFLOW_LOCAL_BACKEND_RUN_ID_CONFIG,
]


class YardBackend(AbstractBackend):
    def run(
        self,
        project_uri: str,
        entry_point: str,
        params: dict[str, str] | None,
        version: str | None,
        backend_config: dict[str, Any],
        tracking_uri: str,
        experiment_id: str,
    ) -> YardRun:
        directory = utils.fetch_and_validate_project(project_uri, version, entry_point, params)
        project = utils.load_project(directory)
        options = _command_line_options()
        # MLflow passes `--run-id` only to its local backend.
        run_id = backend_config.get(utils.MLFLOW_LOCAL_BACKEND_RUN_ID_CONFIG, options.get("run_id"))
        with tempfile.TemporaryDirectory(prefix="yard-mlflow-") as staging:
            fields = {"name": "mlflow", "code": directory, **_job_fields(backend_config)}
            draft = Draft(fields, Path(staging))
            add_tracking_store(draft, tracking_uri)
            environment = add_environment(draft, project, backend_config)
            run = utils.get_or_create_run(
                run_id, project_uri, experiment_id, directory, version, entry_point, params
            )
            # MLflow sets the last two when this method returns, but `mlflow run` waits before that.
            tags = {
                mlflow_tags.MLFLOW_PROJECT_ENV: environment,
                mlflow_tags.MLFLOW_PROJECT_BACKEND: "yard",
                mlflow_tags.MLFLOW_RUN_NAME: options.get("run_name"),
            }
            client = MlflowClient(tracking_uri)
            try:
                for key, value in tags.items():
                    if value is not None:
                        client.set_tag(run.info.run_id, key, value)
                add_run(draft, run.info)
                storage = backend_config.get(utils.PROJECT_STORAGE_DIR)
                command = entry_point_command(
                    draft, project.get_entry_point(entry_point), params or {}, storage
                )
                job = submit(Program([]), draft.job_fields(command), *draft.submit_options())
            except BaseException as error:
                client.set_terminated(run.info.run_id, "FAILED")
                if isinstance(error, Error):
                    raise ExecutionException(str(error)) from error
                raise
        submitted = YardRun(job, run.info.run_id, tracking_uri)
        client.set_tag(submitted.run_id, "yard.job", job.id)
        print(f"run {submitted.run_id} is job {job}", file=sys.stderr)
        # `mlflow run` waits for no plugin, so its exit code would not be that of the run.
        if options and not submitted.wait():
            raise ExecutionException(f"job {job} is {job.state}")
        return submitted


class YardRun(SubmittedRun):
    def __init__(self, job: Job, run_id: str, tracking_uri: str) -> None:
        self.job = job
        self._run_id = run_id
        self._tracking_uri = tracking_uri
        self._watcher = status.start_watcher(job, run_id, tracking_uri)

    @property
    def run_id(self) -> str:
        return self._run_id

    def wait(self) -> bool:
        try:
            self._print_logs()
            final_status = self._finish()
        except KeyboardInterrupt:
            self.cancel()
            raise
        if final_status != "FINISHED":
            print(self.job.why(), file=sys.stderr)
        return final_status == "FINISHED"

    def get_status(self) -> str:
        state = self.job.state
        if state in status.BY_FINAL_STATE:
            return self._finish()
        return "SCHEDULED" if state == "Queued" else "RUNNING"

    def cancel(self) -> None:
        self.job.cancel()
        self._finish()

    def _print_logs(self) -> None:
        """Keeps stdout and stderr apart, unlike `Job.logs`."""
        try:
            for line in Program([]).lines("logs", str(self.job), "--follow"):
                print(line, end="", flush=True)
        except Error as error:
            print(f"warning: cannot show the logs: {error}", file=sys.stderr)

    def _finish(self) -> str:
        final_status = status.record(self.job, self._run_id, self._tracking_uri)
        self._watcher.terminate()
        self._watcher.wait()
        return final_status


def _job_fields(backend_config: dict[str, Any]) -> dict[str, Any]:
    return {
        key: value
        for key, value in backend_config.items()
        if key.islower() and key not in _OWN_SETTINGS and value is not None
    }


def _command_line_options() -> dict[str, Any]:
    """The options of `mlflow run`. Empty if another program has called the Python API."""
    context = click.get_current_context(silent=True)
    if context and getattr(context.command.callback, "__module__", "").startswith("mlflow."):
        return dict(context.params)
    return {}
