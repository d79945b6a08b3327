"""Runs the missing work of a job with `yard retry --failed`."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from ._cluster import _RESOURCES, _plain
from ._errors import Error, InvalidError
from ._function._correct import replace_objects
from ._function._environment import bundle_job
from ._job import _FINISHED, Job
from ._program import text

# The entries that a retry does not name are kept in these mappings. Other fields are replaced.
_MERGED = ("resources", "env", "labels", "secrets", "inputs", "array", "batch", "search")


def retry(job: Job, fields: Mapping[str, Any], *options: str) -> int:
    """Returns the id of the new job."""
    fields = dict(fields)
    if (code := fields.pop("code", None)) is not None:
        options = (*options, f"--code={text(code)}")
    settings = json.dumps(list(_settings(fields))).encode()
    words = ["retry", str(job), "--failed", "--set-from-stdin", *options]
    lines = job._program.lines("--output=name", *words, stdin=settings, levels=("info", "warning"))
    ids = [int(line) for line in lines]
    if len(ids) > 1:
        message = f"cannot return one job: the retry of job {job} was submitted as the jobs {ids}"
        raise Error(message, f"continue with [yard.job(id) for id in {ids}]")
    return ids[0]


def retry_bundle(
    job: Job,
    name: str,
    fields: Mapping[str, Any],
    correct: Callable[[Path], Mapping[str, object]] | None,
) -> int:
    """`retry` for a job that runs the attached bundle `name`. `correct` returns new objects."""
    if not correct and not fields.keys() & {"python", "image"}:
        return retry(job, fields)
    with tempfile.TemporaryDirectory(prefix="yard-retry-") as directory:
        bundle = Path(directory, name)
        source = job.output(f"code/.yard-attached/{name}")
        job._program.run("files", "get", source, str(bundle), quiet=True)
        spec = job.info()["spec"]
        if correct:
            fields = replace_objects(bundle, correct(bundle), spec, fields)
        env = {**spec.get("env", {}), **fields.get("env", {})}
        launch, options = bundle_job(bundle, {**spec, **fields, "env": env})
        changes = dict(fields)
        if fields.keys() & {"python", "image"}:
            changes.update(command=launch["command"], env=launch["env"])
        return retry(job, changes, *(options if correct else []))


def finished_info(job: Job, changes: list[str]) -> dict[str, Any] | None:
    """Waits for a job that is stopping. None if it keeps running, and nothing is to change."""
    info = job.info()
    if info["cancelled_by"] or info["state"] == "Stopping":
        return job.wait(check=False).info()
    if info["state"] in _FINISHED:
        return info
    if changes:
        message = f"cannot change {', '.join(changes)}: job {job} has not finished"
        raise InvalidError(message, f"cancel it first: yard.job({job}).cancel()")
    return None


def unused_function_error(job: Job) -> InvalidError:
    message = f"cannot run the new function: job {job} has all results"
    return InvalidError(message, "submit the items again", field="function")


def _settings(fields: Mapping[str, Any]) -> Iterator[str]:
    """The values of `--set`."""
    for name, value in fields.items():
        path = f"resources.{name}" if name in _RESOURCES else name
        plain = _plain(path, value)
        if name not in _MERGED or not isinstance(plain, dict):
            yield f"{path}={json.dumps(plain, ensure_ascii=False)}"
            continue
        for key, item in plain.items():
            # `--set` takes the values of these two literally.
            is_literal = name in ("env", "labels") and isinstance(item, str)
            yield f"{name}.{key}={item if is_literal else json.dumps(item, ensure_ascii=False)}"
