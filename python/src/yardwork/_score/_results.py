"""Waits for the job of a `score`, and reads its results."""

from __future__ import annotations

import base64
import json
import sys
import tempfile
import zlib
from pathlib import Path
from typing import Any

from .._errors import Error, JobFailedError
from .._function import _bundle
from .._job import Job
from .._program import Program
from . import _values
from ._job import SCORE_LABEL
from ._scores import FailedItem, Scores


def wait_for_scores(program: Program, job: Job, timeout: float | None) -> Scores:
    try:
        job.wait(timeout)
        with tempfile.TemporaryDirectory(prefix="yard-score-") as directory:
            path = Path(directory, "results.jsonl")
            program.run("files", "get", job.output("results/results.jsonl"), str(path), quiet=True)
            scores = _read(job, path)
    except JobFailedError as error:
        fix = f"yard.job({job}).retry().result() scores the missing items with the same function"
        raise JobFailedError(error.message, fix) from None
    except KeyboardInterrupt:
        print(
            f"job {job} keeps running: yard.job({job}).result() returns its results, and "
            f"yard.job({job}).cancel() stops it",
            file=sys.stderr,
        )
        raise
    if errors := scores.errors:
        first = min(errors)
        print(
            f"warning: {len(errors)} of {len(scores)} items failed, first items[{first}]: "
            f"{errors[first]}\n"
            f"  fix: see .errors of the result; yard.job({job}).retry().result() tries them again",
            file=sys.stderr,
        )
    return scores


def _read(job: Job, path: Path) -> Scores:
    is_uploaded = job.info()["spec"]["labels"][SCORE_LABEL] == "uploaded"
    results: list[Any] = []
    items = []
    with path.open(encoding="utf-8", newline="\n") as file:
        for line in file:
            row = json.loads(line)
            results.append(_result(job, len(results), row))
            items.append(row["item"])
    if not is_uploaded:
        # The caller has never seen these items, so paths and lines label their results.
        return Scores(results, items if all(isinstance(item, str) for item in items) else None)
    if index := "".join(item[1] for item in items if isinstance(item, list)):
        return Scores(results, _bundle.loads(zlib.decompress(base64.b64decode(index))))
    return Scores(results)


def _result(job: Job, position: int, row: dict[str, Any]) -> Any:
    if "error" in row:
        return FailedItem(row["error"])
    try:
        return _values.decode(row["result"], _bundle.loads)
    except Exception as error:
        message = f"cannot read the result of items[{position}] of job {job}: {error!r}"
        fix = f"install the package of its class, and call yard.job({job}).result()"
        raise Error(message, fix) from error
