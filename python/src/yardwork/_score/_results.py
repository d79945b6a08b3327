"""Waits for the job of a `score`, and reads its results."""

from __future__ import annotations

import base64
import importlib
import json
import re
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
from ._collector import MISSING
from ._job import ROWS_LABEL, SCORE_LABEL
from ._scores import FailedItem, Scores

_BLOCK_BYTES = 1 << 18
_FIRST_NUMBER = re.compile(rb'[^\n]*"result":\{"\$((?:float|u?int)\d+)":-?\d')
_COLUMNS_FIX = (
    "the function got a list with a dict per row; for DataFrames, as model.predict needs, call "
    "score with columns=True or a list of names"
)


def wait_for_scores(program: Program, job: Job, timeout: float | None) -> Scores:
    has_failed = False
    try:
        try:
            job.wait(timeout)
        except JobFailedError as error:
            # A job with merged results has failed only because too many of its items have.
            if not (job.info()["batch"] or {}).get("merged"):
                raise JobFailedError(error.message, _fix_for_failure(job)) from None
            has_failed = True
        labels = job.info()["spec"]["labels"]
        scores, errors = download(program, job, labels[SCORE_LABEL])
    except KeyboardInterrupt:
        print(
            f"job {job} keeps running: yard.job({job}).result() returns its results, and "
            f"yard.job({job}).cancel() stops it",
            file=sys.stderr,
        )
        raise
    if not has_failed:
        return scores
    position, text = min(errors.items())
    text = text.replace(_values.ITEM_MARK, "\n  item: ")
    message = f"{len(errors)} of {len(scores)} items failed, first items[{position}]: {text}"
    if len(errors) == len(scores) and ROWS_LABEL in labels:
        raise JobFailedError(message, _COLUMNS_FIX)
    fix = f'{_fix_for_failure(job)}; to allow failed items, pass batch={{"max_failed_items": N}}'
    raise JobFailedError(message, fix)


def download(program: Program, job: Job, kind: str) -> tuple[Scores, dict[int, str]]:
    """The merged results, and the stored errors by position. `kind` is the job's `SCORE_LABEL`."""
    with tempfile.TemporaryDirectory(prefix="yard-score-") as directory:
        path = Path(directory, "results.jsonl")
        program.run("files", "get", job.output("results/results.jsonl"), str(path), quiet=True)
        return read(job.id, path, is_remote=kind == "remote")


def read(job_id: int, path: Path, *, is_remote: bool) -> tuple[Scores, dict[int, str]]:
    scores, errors = Scores(), {}
    # The items of a remote job, or else the parts of the pickled index.
    items: list[Any] = []
    with path.open("rb") as file:
        while block := file.read(_BLOCK_BYTES) + file.readline():
            block = block.replace(_values.GUARD_MEMBER.encode(), b"")
            if not is_remote and (numbers := _numpy_numbers(block)) is not None:
                scores.extend(numbers)
                continue
            rows = json.loads(b"[" + block.rstrip(b"\n").replace(b"\n", b",") + b"]")
            has_tags = b'"$' in block
            for row in rows:
                if "error" in row:
                    errors[len(scores)] = text = row["error"]
                    scores.append(FailedItem(text.rpartition(_values.ITEM_MARK)[0] or text))
                else:
                    result = row["result"]
                    scores.append(_decode(job_id, len(scores), result) if has_tags else result)
            listed = (row["item"] for row in rows)
            items += listed if is_remote else (it[1] for it in listed if type(it) is list)
    if is_remote:
        # The caller has never seen these items, so paths and lines label their results.
        scores._index = items if all(isinstance(item, str) for item in items) else None
    elif items:
        scores._index = _bundle.loads(zlib.decompress(base64.b64decode("".join(items))))
    return scores, errors


def _fix_for_failure(job: Job) -> str:
    info = job.info()
    has_results = (info["batch"] or {}).get("done") or info["spec"]["batch"].get("from")
    fix = f"yard.job({job}).retry().result() scores the missing items"
    fix += "; retry() also takes a corrected function, and job fields such as memory"
    if has_results:
        return f"yard.job({job}).partial_results() has the finished results, and {fix}"
    if ROWS_LABEL in info["spec"]["labels"] and info["state"] == "Failed":
        return f"{_COLUMNS_FIX}; after another failure, {fix}"
    return fix


def _numpy_numbers(block: bytes) -> Any:
    """The results of lines that all have a NumPy number of one type, as an array; or else None.

    Most models return that, and this is several times as fast as parsing each line.
    """
    first = _FIRST_NUMBER.match(block)
    if not first or b'"item":[' in block:
        return None
    texts = re.findall(rb'"result":\{"\$' + first[1] + rb'":([-+.e\d]+)\}\}\n', block)
    if len(texts) != block.count(b"\n"):
        return None
    numbers = list(map(float if first[1].startswith(b"f") else int, texts))
    return importlib.import_module("numpy").array(numbers, first[1].decode())


def _decode(job_id: int, position: int, result: Any) -> Any:
    try:
        return MISSING if result == MISSING else _values.decode(result, _bundle.loads)
    except Exception as error:
        message = f"cannot read the result of items[{position}] of job {job_id}: {error!r}"
        fix = f"install the package of its class, and call yard.job({job_id}).result()"
        raise Error(message, fix) from error
