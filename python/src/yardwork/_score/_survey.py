"""The worker that scans a table on a node, so that the caller can check it before the scoring."""

from __future__ import annotations

import os
import pickle
from pathlib import Path
from typing import Any

from .._function import _loader
from . import _sources, _tables

OUTPUT = "survey"


def main() -> None:
    try:
        answer = _survey(**_loader.load("settings"))
    except (ValueError, LookupError, OSError, ImportError, NotImplementedError) as error:
        # The caller may lack the package that defines the exception.
        kind = next((it for it in (LookupError, ImportError) if isinstance(error, it)), ValueError)
        answer = {"error": kind(str(error))}
    Path(os.environ[f"YARD_OUTPUT_{OUTPUT.upper()}"], OUTPUT).write_bytes(pickle.dumps(answer))


def _survey(path: str, wanted: list[Any] | None, as_frames: bool, rows_max: int) -> dict[str, Any]:
    """The answer is empty if the items are files or those of a manifest."""
    path = _sources.expand(path)
    if os.path.isdir(path) and wanted is None and not as_frames:
        return {}
    table = _tables.open_table(path, wanted, as_frames)
    if table is None:
        return {}
    if sum(table.counts) <= rows_max:
        for _ in table.scan(needs_values=False):
            if sum(table.counts) > rows_max:
                break
    names = ["counts", "facts", "index"]
    return {"files": table.files(), **{name: getattr(table, name) for name in names}}
