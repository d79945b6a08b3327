"""Reads the finished batches of a job that has not merged them.

Only a job that continues it can read those (docs/adr/experiments.md), so a short job merges them.
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

from .._errors import Error
from .._job import Job
from .._program import Program
from ._collector import MISSING
from ._job import SCORE_LABEL
from ._results import download
from ._scores import FailedItem
from ._side_job import side_job

_START_CONDITIONS = {"after", "not_before", "hold"}


def partial_results(program: Program, job: Job) -> dict[int, Any]:
    info = job.info()
    if info["cancelled_by"] or info["state"] == "Stopping":
        info = job.wait(check=False).info()
    spec = info["spec"]
    if not info["ended"]:
        fix = f"wait for it; or call yard.job({job}).cancel(), and later continue with retry()"
        raise Error(f"cannot read the results of job {job} while it is {info['state']}", fix)
    kind = spec["labels"][SCORE_LABEL]
    if info["state"] == "Succeeded" or (info["batch"] or {}).get("merged"):
        return _finished(download(program, job, kind)[0])
    earlier = [job.id] if (info["batch"] or {}).get("done") else []
    earlier += spec["batch"].get("from", [])
    if not earlier:
        return {}
    batch = {**spec["batch"], "from": earlier, "rescore_failed": False, "workers": 1}
    fields = {name: value for name, value in spec.items() if name not in _START_CONDITIONS}
    # The limits may be why the job has failed.
    fields = {**fields, "resources": {}, "time_limit": None}
    with tempfile.TemporaryDirectory(prefix="yard-score-") as directory:
        fields["code"], options = _download_code(program, job, Path(directory))
        purpose = f"collect the results of job {job}"
        with side_job(
            program, purpose, "collector", None, fields, {"batch": batch}, *options
        ) as it:
            return _finished(download(program, it, kind)[0])


def _finished(results: list[Any]) -> dict[int, Any]:
    return {
        position: result
        for position, result in enumerate(results)
        if result is not MISSING and not isinstance(result, FailedItem)
    }


def _download_code(program: Program, job: Job, directory: Path) -> tuple[Path | None, list[str]]:
    """The job's code if it has any, and the option that attaches its manifest."""
    code = directory / "code"
    program.run("files", "get", job.output("code"), str(code), quiet=True)
    attached = (code / ".yard-attached").rename(directory / "attached")
    options = [f"--attach={path}" for path in attached.glob("*.jsonl")]
    if not any(code.iterdir()):
        return None, options
    # Outside of its repository, the ignore rules would exclude files that git tracks.
    (code / ".yardignore").unlink(missing_ok=True)
    (code / ".yardignore").write_text("!*\n")
    return code, options
