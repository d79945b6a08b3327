"""The job that runs a bundle."""

from __future__ import annotations

import functools
import os
import re
import shlex
import sys
from pathlib import Path
from typing import Any

from . import _bundle
from ._intent import MAY_DIFFER

_NAME_CHARS_MAX = 40
_LABEL_BYTES_MAX = 63


def bundle_job(bundle: Path, fields: dict[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """The user's `fields` with the `command` that runs a bundle, and options of `yard submit`.

    Pass both to `_cluster.submit`.
    """
    fields = {name: value for name, value in fields.items() if name != MAY_DIFFER}
    fields["env"] = {**_bundle.environment(bundle), **(fields.get("env") or {})}
    version = _bundle.VERSION
    pythons = [f"python{version}", "python3"]
    if not {"VIRTUAL_ENV", "CONDA_PREFIX"} & set(fields["env"]):
        pythons.insert(0, sys.executable)
    if fields.get("python") or fields.get("image"):
        pythons = ["python3", "python"]
    if fields.get("python"):
        fields = {**fields, "env": {"UV_PYTHON": version, **fields["env"]}}
    # With a seed of its own, each task would order a set of strings differently.
    seed = os.environ.get("PYTHONHASHSEED", "")
    env = {"PYTHONHASHSEED": seed if seed.isdecimal() else "0", **fields["env"]}
    choices = [f"command -v {shlex.quote(python)}" for python in pythons[:-1]]
    python = " || ".join([*choices, f"echo {pythons[-1]}"])
    line = f'exec "$({python})" "$YARD_CODE_DIR/.yard-attached/{bundle.name}"'
    return {**fields, "env": env, "command": ["/bin/sh", "-c", line]}, [f"--attach={bundle}"]


def function_label(function: object) -> dict[str, str]:
    """The label from which the portal shows a job's function."""
    name = _name(function).encode(errors="ignore")[:_LABEL_BYTES_MAX].decode(errors="ignore")
    return {"yard-function": name} if name.isprintable() else {}


def _name(function: object) -> str:
    while isinstance(function, functools.partial):
        function = function.func
    name = getattr(function, "__name__", None)
    return name if isinstance(name, str) else type(function).__name__


def job_name(function: object, default: str) -> str:
    """The name of a function, class or callable object as a job's name; `default` for a lambda."""
    name = _name(function)
    words = re.findall("[a-z0-9]+", name.lower()) if name.isidentifier() else []
    name = "_".join(words)[:_NAME_CHARS_MAX]
    # Commands would read a number as an id, and `last` as the newest job.
    return name if name[:1].isalpha() and name != "last" else default
