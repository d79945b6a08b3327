"""Connects a job to the caller's tracking store. Credentials stay out of the job's fields."""

from __future__ import annotations

import json
import os
import shlex
import sys
from typing import Any
from urllib.parse import unquote, urlsplit

from mlflow.exceptions import ExecutionException
from mlflow.utils.file_utils import local_file_uri_to_path

from .._credentials import is_credential, secret_name
from .._function._variables import is_secret
from .draft import Draft

_URI_VARIABLE = "MLFLOW_TRACKING_URI"
_RUN_VARIABLES = ["MLFLOW_RUN_ID", "MLFLOW_EXPERIMENT_ID", "MLFLOW_EXPERIMENT_NAME"]
_LOGIN_VARIABLES = ["MLFLOW_TRACKING_PASSWORD", "MLFLOW_TRACKING_TOKEN"]
_SQLITE_PREFIX = "sqlite:///"


def add_tracking_store(draft: Draft, uri: str) -> None:
    """Passes the tracking URI, and the caller's other MLflow settings."""
    if not draft.has_variable(_URI_VARIABLE):
        copy_variable(draft, _URI_VARIABLE, _absolute(uri))
        _check_reachable(draft, _absolute(uri))
    for name, value in os.environ.items():
        # A path, such as that of MLflow's cache, would refer to this machine.
        is_setting = name.startswith("MLFLOW_") and not os.path.isabs(value)
        if not is_setting or name in _RUN_VARIABLES or draft.has_variable(name):
            continue
        if not is_credential(name, value):
            draft.set_variable(name, value)
        elif name in _LOGIN_VARIABLES or name.endswith("_URI"):
            raise ExecutionException(
                f"cannot pass {name} to the job: it is a credential\n{_secret_fix(name)}; "
                "if the job does not need it, unset it"
            )


def add_run(draft: Draft, run_info: Any) -> None:
    draft.set_variable("MLFLOW_RUN_ID", run_info.run_id)
    draft.set_variable("MLFLOW_EXPERIMENT_ID", run_info.experiment_id)
    if urlsplit(run_info.artifact_uri).scheme in ("", "file"):
        directory = os.path.abspath(local_file_uri_to_path(run_info.artifact_uri))
        # Only a node that shares the directory will find it. It may be writable only on the nodes.
        try:
            os.makedirs(directory, exist_ok=True)
        except OSError:
            return
        _require_shared(draft, directory, "the run's artifacts")
        # Models are stored next to the runs of an experiment.
        draft.shared_paths.append(os.path.dirname(os.path.dirname(directory)))


def copy_variable(draft: Draft, name: str, value: str) -> None:
    """Passes one of the caller's variables that the job needs."""
    if is_secret(name, value):
        raise ExecutionException(
            f"cannot pass {name} to the job: it contains a credential, and other users can read "
            f"a job's variables\n{_secret_fix(name)}"
        )
    draft.set_variable(name, value)


def _secret_fix(name: str) -> str:
    secret = secret_name(name)
    setting = json.dumps({"secrets": {name: {"secret": secret, "as": "env"}}})
    return f"  fix: run `yard secret set {secret}`, and pass --backend-config '{setting}'"


def _absolute(uri: str) -> str:
    """With a relative path, the job would log to its own copy of the project."""
    if uri.startswith(_SQLITE_PREFIX):
        return _SQLITE_PREFIX + os.path.abspath(uri.removeprefix(_SQLITE_PREFIX))
    if "://" in uri or uri == "databricks":
        return uri
    return os.path.abspath(str(local_file_uri_to_path(uri)))


def _check_reachable(draft: Draft, uri: str) -> None:
    address = urlsplit(uri)
    if uri.startswith(_SQLITE_PREFIX):
        file = unquote(uri.removeprefix(_SQLITE_PREFIX).partition("?")[0])
        _require_shared(draft, file, "the tracking store")
        # SQLite creates its journal next to the database.
        draft.shared_paths.append(os.path.dirname(file))
    elif address.scheme in ("", "file") and uri != "databricks":
        directory = local_file_uri_to_path(uri)
        _require_shared(draft, directory, "the tracking store")
        draft.shared_paths.append(directory)
    elif address.hostname in ("localhost", "127.0.0.1", "::1", "0.0.0.0"):
        print(f"warning: only a node on this machine can log to {uri}", file=sys.stderr)


def _require_shared(draft: Draft, path: str, purpose: str) -> None:
    message = (
        f"yard: this node does not share {path}, so the job cannot write to {purpose}; "
        "use shared storage, or set MLFLOW_TRACKING_URI to a tracking server"
    )
    failure = f"echo {shlex.quote(message)} >&2; exit 1"
    draft.preamble.append(f"[ -e {shlex.quote(path)} ] || {{ {failure}; }}")
