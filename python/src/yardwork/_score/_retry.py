"""Scores the missing and the failed items of a `score` again."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from .._errors import InvalidError
from .._job import Job, related_job_ids
from .._retry import finished_info, retry_bundle, unused_function_error
from ._job import SCORE_ID_LABEL
from ._run import _batch_settings, _check, _check_fields


def retry_score(job: Job, function: Any, fields: dict[str, Any]) -> int:
    """Returns the id of the job that will have all results."""
    changes = [*fields, *([] if function is None else ["function"])]
    _check_fields(fields)
    batch = _batch_settings(fields.pop("batch", None), fields.pop("workers", None))
    for field in {*fields, *batch} & {"size", "column", "columns", "upload"}:
        name = "batch" if field == "size" else field
        raise InvalidError(f"a retry cannot change {name}", "call score again", field=name)
    newest = Job(job._program, related_job_ids(job._program, job.info(), SCORE_ID_LABEL)[0])
    info = finished_info(newest, changes)
    if not info:
        return newest.id
    if info["state"] == "Succeeded" and not info["batch"]["failed"]:
        if function is not None:
            raise unused_function_error(newest)
        return newest.id

    def correct(_: Path) -> dict[str, object]:
        _check(function, {"resources": info["spec"].get("resources"), **fields})
        return {"function": function}

    fields = {**fields, "batch": batch}
    return retry_bundle(newest, "score.zip", fields, None if function is None else correct)
