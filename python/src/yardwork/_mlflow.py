"""The MLflow project backend: `mlflow run . --backend yard`."""

from __future__ import annotations

import os
import sys
from typing import Any

import click
from mlflow import MlflowClient
from mlflow.entities import RunStatus
from mlflow.exceptions import ExecutionException
from mlflow.projects import utils
from mlflow.projects.backend.abstract_backend import AbstractBackend
from mlflow.projects.submitted_run import SubmittedRun

from . import Error, Job, submit

_STATUS = {
    "Queued": "SCHEDULED",
    "Succeeded": "FINISHED",
    "Failed": "FAILED",
    "Cancelled": "KILLED",
}
# MLflow adds these to the user's settings, and others whose names are in upper case.
_OWN_SETTINGS = ["build_image", "docker_auth"]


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
        directory = utils.fetch_and_validate_project(
            project_uri, version, entry_point, params or {}
        )
        project = utils.load_project(directory)
        fields = {
            key: it
            for key, it in backend_config.items()
            if key.islower() and key not in _OWN_SETTINGS
        }
        run_id = fields.pop(utils.MLFLOW_LOCAL_BACKEND_RUN_ID_CONFIG, None)
        if backend_config.get(utils.PROJECT_ENV_MANAGER) != "local" and not fields.keys() & {
            "python",
            "image",
        }:
            fields.update(_environment(project, directory))
        if not tracking_uri.startswith(("http", "databricks", "postgres", "mysql", "mssql")):
            print(
                f"warning: the nodes can log to {tracking_uri} only if they share that path",
                file=sys.stderr,
            )
            tracking_uri = _absolute(tracking_uri)
        # MLflow makes path parameters absolute, but the job runs in a copy of the project.
        command = project.get_entry_point(entry_point).compute_command(params, None)
        command = command.replace(os.path.join(os.path.abspath(directory), ""), "./")
        run = utils.get_or_create_run(
            run_id, project_uri, experiment_id, directory, version, entry_point, params
        )
        fields["env"] = {
            **utils.get_run_env_vars(run.info.run_id, experiment_id),
            "MLFLOW_TRACKING_URI": tracking_uri,
            **fields.get("env", {}),
        }
        try:
            job = submit(command, **{"name": "mlflow", "code": directory, **fields})
        except Error as error:
            MlflowClient().set_terminated(run.info.run_id, "FAILED")
            raise ExecutionException(str(error)) from error
        MlflowClient().set_tag(run.info.run_id, "yard.job", job.id)
        submitted = YardRun(job, run.info.run_id)
        print(f"run {submitted.run_id} is job {job}", file=sys.stderr)
        # `mlflow run` waits for no plugin, so a run that fails would stay RUNNING.
        context = click.get_current_context(silent=True)
        if context and context.params.get("backend") == "yard" and not submitted.wait():
            raise ExecutionException(f"job {job} is {job.state}")
        return submitted


def _absolute(uri: str) -> str:
    """With a relative path, the job would log to its own copy of the project."""
    if uri.startswith("sqlite:///"):
        return "sqlite:///" + os.path.abspath(uri.removeprefix("sqlite:///"))
    return uri if "://" in uri else os.path.abspath(uri.removeprefix("file:"))


def _environment(project: Any, directory: str) -> dict[str, Any]:
    """The job fields for the environment that an MLproject file names."""
    if project.docker_env and project.docker_env.keys() == {"image"}:
        return {"image": project.docker_env["image"]}
    if project.env_type == "conda" and project.env_config_path:
        return {"python": os.path.relpath(project.env_config_path, directory)}
    if project.docker_env or project.env_config_path:
        raise ExecutionException(
            "the yard backend cannot create a python_env, or a docker_env with options; pass "
            """--backend-config '{"python": "requirements.txt"}', or an image"""
        )
    return {}


class YardRun(SubmittedRun):
    def __init__(self, job: Job, run_id: str) -> None:
        self.job, self._run_id = job, run_id

    @property
    def run_id(self) -> str:
        return self._run_id

    def wait(self) -> bool:
        try:
            for line in self.job.logs(follow=True):
                print(line, flush=True)
        except Error as error:
            print(f"warning: cannot show the logs: {error}", file=sys.stderr)
        except KeyboardInterrupt:
            self.cancel()
            raise
        if self._finish() != "Succeeded":
            print(self.job.why(), file=sys.stderr)
            return False
        return True

    def get_status(self) -> str:
        return _STATUS.get(self.job.state, "RUNNING")

    def cancel(self) -> None:
        if not RunStatus.is_terminated(RunStatus.from_string(self.get_status())):
            self.job.cancel()
            self._finish()

    def _finish(self) -> str:
        """Waits for the job, and records its state in the run."""
        state = self.job.wait(check=False).state
        MlflowClient().set_terminated(self.run_id, _STATUS[state])
        return state
