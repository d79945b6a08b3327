"""Checks a table that only the nodes can read, before any of its rows is scored."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

from .._function import _bundle
from .._program import Program
from . import _csv, _tables
from ._items import Selection, as_invalid
from ._side_job import side_job
from ._survey import OUTPUT
from ._upload import ITEMS_MAX, Upload, check_count

_MANIFEST_SUFFIXES = {".csv", ".tsv", ".tab", ".json", ".jsonl", ".jsonlines", ".ndjson", ".jl"}


def survey(
    program: Program, path: str, selection: Selection, fields: dict[str, Any], file: Path
) -> Upload | None:
    """None if the items are files or those of a manifest, which the job lists itself."""
    if not _may_be_table(path, selection):
        return None
    settings = {
        "path": path,
        "wanted": selection.wanted,
        "as_frames": selection.as_frames,
        "rows_max": ITEMS_MAX,
    }
    purpose, outputs = f"count the rows of {path}", {"outputs": [OUTPUT]}
    with side_job(program, purpose, "survey", settings, fields, outputs) as job:
        program.run("files", "get", job.output(f"{OUTPUT}/{OUTPUT}"), str(file), quiet=True)
    with as_invalid(f"{path} on the nodes", selection):
        answer = _bundle.loads(file.read_bytes())
        if "error" in answer:
            raise answer["error"]
    return _upload_for(file, path, selection, answer) if answer else None


def _upload_for(file: Path, path: str, selection: Selection, answer: dict[str, Any]) -> Upload:
    check_count(count := sum(answer["counts"]))
    return Upload(
        file,
        has_column=selection.column is not None,
        kind="frames" if selection.as_frames else "values",
        has_rows=selection.wanted is None and not selection.as_frames,
        index=answer["index"],
        facts=answer["facts"],
        starts=[0, count],
        remote={
            "path": path,
            "wanted": selection.wanted,
            "files": answer["files"],
            "counts": answer["counts"],
        },
    )


def _may_be_table(path: str, selection: Selection) -> bool:
    is_several = path.endswith("/") or bool(re.search(r"[*?\[]", path))
    if selection.as_frames:
        return True
    if selection.column is not None:
        return is_several or os.path.splitext(path)[1].lower() not in _MANIFEST_SUFFIXES
    return not is_several and (_tables.is_parquet(path) or _csv.is_compressed(path))
