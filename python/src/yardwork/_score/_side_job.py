"""Runs a short job for a `score`, with its environment and its files but without its GPUs."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from .._cluster import submit
from .._errors import Error, JobFailedError
from .._function import _bundle
from .._function._environment import bundle_job
from .._job import Job
from .._program import Program

# The modules that the workers of `score` import.
WORKER_IMPORTS = [
    f"_score.{name}"
    for name in [
        "_csv",
        "_order",
        "_pieces",
        "_returned",
        "_rows",
        "_sources",
        "_tables",
        "_values",
    ]
]
_DROPPED_FIELDS = {"gpus", "labels", "experiment", "outputs", "notify", "tracker"}


@contextmanager
def side_job(
    program: Program,
    purpose: str,
    worker: str,
    settings: object,
    fields: dict[str, Any],
    own_fields: dict[str, Any],
    *options: str,
) -> Iterator[Job]:
    """Yields the job once it has succeeded, and then removes it. `fields` are the `score`'s."""
    fields = {name: value for name, value in fields.items() if name not in _DROPPED_FIELDS}
    resources = fields.get("resources") or {}
    fields["resources"] = {name: value for name, value in resources.items() if name != "gpus"}
    with tempfile.TemporaryDirectory(prefix="yard-score-") as directory:
        bundle = Path(directory, f"{worker}.zip")
        objects = {"settings": settings}
        _bundle.write(bundle, f"_score._{worker}", objects, fields, imports=WORKER_IMPORTS)
        fields, attached = bundle_job(bundle, {**fields, "name": f"score-{worker}", **own_fields})
        job = submit(program, fields, *attached, *options)
    print(f"submitted job {job} to {purpose}", file=sys.stderr)
    try:
        job.wait()
    except JobFailedError as error:
        # A scoring job with merged results has done its work, although it repeats failed items.
        if not (job.info()["batch"] or {}).get("merged"):
            raise JobFailedError(f"cannot {purpose}: {error.message}") from None
    except KeyboardInterrupt:
        job.cancel()
        raise
    try:
        yield job
    finally:
        # A job that stays does no harm, and expires like any other.
        with suppress(Error):
            program.run("rm", "--yes", str(job), quiet=True)
