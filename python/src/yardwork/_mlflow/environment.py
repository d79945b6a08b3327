"""Translates a project's `python_env`, `conda_env` or `docker_env` into job fields."""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path
from typing import Any

from mlflow.exceptions import ExecutionException
from mlflow.projects import env_type, utils
from mlflow.utils.environment import _PythonEnv

from .draft import Draft
from .tracking import copy_variable

# The option of a requirement that includes another file by a relative path.
_RELATIVE_INCLUDE = re.compile(r"^\s*(--requirement|--constraint|-r|-c)[\s=]*(?![\s=/]|\w+://)")


def add_environment(draft: Draft, project: Any, backend_config: dict[str, Any]) -> str | None:
    """Returns the kind of environment as MLflow's tag names it, if the project selects one."""
    manager = backend_config.get(utils.PROJECT_ENV_MANAGER)
    if draft.fields.keys() & {"python", "image"}:
        return None
    # As in MLflow's local backend, the image applies with any environment manager.
    if project.docker_env:
        _add_docker(draft, project.docker_env, backend_config)
        return "docker"
    if manager == "local" or not project.env_config_path:
        return None
    if project.env_type == env_type.CONDA:
        if manager in (None, "conda"):
            _add_conda(draft, Path(project.env_config_path).resolve())
            return "conda"
        _add_virtualenv(draft, _PythonEnv.from_conda_yaml(project.env_config_path))
    elif manager == "conda":
        raise ExecutionException(
            "cannot create a python_env with conda; remove --env-manager, or set it to local"
        )
    else:
        _add_virtualenv(draft, _PythonEnv.from_yaml(project.env_config_path))
    return str(manager or "virtualenv")


def _add_virtualenv(draft: Draft, environment: Any) -> None:
    file, uploaded_path = draft.attach("requirements.txt")
    # An include starts at the file that contains it, which is one level below the project.
    lines = [_RELATIVE_INCLUDE.sub(r"\1 ../", line) for line in environment.dependencies]
    file.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
    draft.fields["python"] = {"file": uploaded_path}
    if environment.build_dependencies:
        draft.fields["python"] |= {
            "preinstall": environment.build_dependencies,
            "build_isolation": True,
        }
    # Nodes download no interpreters, and rarely have the same patch release.
    draft.set_variable("UV_PYTHON", ".".join(environment.python.split(".")[:2]))


def _add_conda(draft: Draft, source: Path) -> None:
    if source.is_relative_to(draft.code) and source.suffix in (".yml", ".yaml"):
        draft.fields["python"] = str(source.relative_to(draft.code))
    else:
        file, draft.fields["python"] = draft.attach("environment.yml")
        shutil.copyfile(source, file)


def _add_docker(draft: Draft, docker_env: dict[str, Any], backend_config: dict[str, Any]) -> None:
    draft.fields["image"] = docker_env["image"]
    for entry in docker_env.get("environment") or []:
        if isinstance(entry, list):
            draft.set_variable(entry[0], str(entry[1]))
        elif not draft.has_variable(entry):
            if entry not in os.environ:
                raise ExecutionException(f"docker_env.environment needs {entry}; set that variable")
            copy_variable(draft, entry, os.environ[entry])
    if "mounts" not in draft.fields:
        for index, volume in enumerate(docker_env.get("volumes") or []):
            inputs = draft.fields.get("inputs", {})
            draft.fields["inputs"] = {f"volume_{index}": _volume_path(volume), **inputs}
    for setting, name, fix in [
        (utils.PROJECT_DOCKER_ARGS, "--docker-args", "job fields such as gpus"),
        (utils.PROJECT_DOCKER_AUTH, "docker_auth", "image.login"),
    ]:
        if backend_config.get(setting):
            raise ExecutionException(f"cannot apply {name}; set {fix} in --backend-config instead")


def _volume_path(volume: str) -> str:
    """A container sees a job's inputs at their paths on the node, and with the user's rights."""
    source, *rest = [os.path.normpath(part) for part in volume.split(":")]
    if not os.path.isabs(source) or rest not in ([source], [source, "rw"]):
        raise ExecutionException(
            f"cannot mount {volume} of docker_env.volumes: only the form /PATH:/PATH works\n"
            "  fix: create a volume, and pass --backend-config '{\"mounts\": [...]}'"
        )
    return source
