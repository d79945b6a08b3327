"""Asks `yard` which files of a directory it would upload as a job's code."""

from __future__ import annotations

import json
from pathlib import Path
from typing import NamedTuple

from ._program import Program


class Upload(NamedTuple):
    # Relative to the directory, and without the files that ignore files exclude.
    files: set[str]
    size_bytes: int


def preview_upload(directory: Path) -> Upload:
    """Raises `InvalidError` if the directory exceeds the limits of an upload."""
    job = json.dumps({"command": "true", "code": str(directory)}).encode()
    lines = Program([]).lines("--output=json", "submit", "-", "--dry-run", stdin=job, levels=())
    code = json.loads("".join(lines))["code"]
    return Upload(set(code["uploaded"]), code["bytes"])
