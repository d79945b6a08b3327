"""Turns the parameters that the cluster stores for a trial into those that its function got.

The cluster sorts the names, and has a label in place of each choice that JSON would change.
"""

from __future__ import annotations

import json
import pickle
import secrets
import tempfile
from pathlib import Path
from typing import Any

from .._errors import Error
from .._function import _bundle, _pickler
from .._function._own import Usage
from .._job import Job

# Its value identifies the space of a search with a function.
SPACE_LABEL = "yard-search-space"
# By parameter, in the declared order: its objects, by the JSON of their labels.
Choices = dict[str, dict[str, Any]]
_FILE = "search-choices"
_REMEMBERED_MAX = 100
_BYTES_MAX = 16 << 20

# The spaces of this process. They have the user's own objects, and not copies.
_remembered: dict[str, Choices] = {}


def save(choices: Choices, directory: Path) -> tuple[str, Path]:
    """Returns the value of `SPACE_LABEL`, and a file to attach to the job."""
    space = secrets.token_hex(8)
    _remembered[space] = choices
    for old in list(_remembered)[:-_REMEMBERED_MAX]:
        _remembered.pop(old, None)
    try:
        pickled = _pickler.dumps(choices, Usage(), _BYTES_MAX) if any(choices.values()) else b""
    except (_pickler.TooLargeError, TypeError, pickle.PicklingError):
        pickled = b""  # Other processes report that they have only the labels.
    labels = {name: list(objects) for name, objects in choices.items()}
    (path := directory / _FILE).write_bytes(json.dumps(labels).encode() + b"\n" + pickled)
    return space, path


def restore(job: Job, info: dict[str, Any], params: dict[str, Any]) -> dict[str, Any]:
    """Raises `Error` if the choices are not available."""
    space = (info["spec"] or {}).get("labels", {}).get(SPACE_LABEL)
    if space is None:
        return params
    try:
        choices = _remembered.get(space) or _download(job, space, params)
    except Exception as error:
        message = f"cannot load the choices of search {job}: {type(error).__name__}: {error}"
        raise Error(message, "use results(), which has each object as text") from error
    return {
        name: choices.get(name, {}).get(_key(params[name]), params[name])
        for name in {**choices, **params}
        if name in params
    }


def _download(job: Job, space: str, params: dict[str, Any]) -> Choices:
    with tempfile.TemporaryDirectory(prefix="yard-search-") as directory:
        path = Path(directory, _FILE)
        source = job.output(f"code/.yard-attached/{_FILE}")
        job._program.run("files", "get", source, str(path), quiet=True)
        line, _, pickled = path.read_bytes().partition(b"\n")
    labels = json.loads(line)
    if not any(_key(params.get(name)) in keys for name, keys in labels.items()):
        return {name: {} for name in labels}
    if not pickled:
        raise Error(f"they exceed {_BYTES_MAX >> 20} MiB, or cannot be pickled")
    own = job._program.rows("ls", "--all", f"--label={SPACE_LABEL}={space}")
    if job.id not in [row["id"] for row in own]:
        raise Error("another user has pickled them, and unpickling could run that user's code")
    return dict(_bundle.loads(pickled))


def _key(label: object) -> str:
    return json.dumps(label, sort_keys=True)
