"""Submits the missing items of a map again, with the code and the bundle of its newest job."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from .._cluster import _RESOURCES, submit
from .._errors import InvalidError, NotFoundError
from .._function._correct import replace_objects
from .._function._environment import bundle_job
from .._function._loader import NEWER_CODE_MARKER
from .._job import Job, related_job_ids
from .._program import Program
from .._retry import finished_info, unused_function_error
from ._job import MAP_LABEL
from ._plan import RETRY_LABEL, check_fields, format_tasks
from ._results import Results
from ._worker import FINISHED_FILE

_START_CONDITIONS = ["after", "not_before", "hold"]


def retry(program: Program, info: dict[str, Any], function: Any, fields: dict[str, Any]) -> int:
    """Returns the id of the job that will have all results."""
    check_fields("map", fields)
    for field in fields.keys() & {"batch", "checkpoint", "return_exceptions"}:
        raise InvalidError(f"a retry cannot change {field}", "call map again", field=field)
    newest = Job(program, related_job_ids(program, info, MAP_LABEL)[0])
    final = finished_info(newest, [*fields, *([] if function is None else ["function"])])
    if not final:
        return newest.id
    results = Results(program, newest.id)
    finished = bytes(index in results.returned for index in range(results.plan.item_count))
    tasks = {index // results.plan.batch for index, flag in enumerate(finished) if not flag}
    if not tasks:
        if function is not None:
            raise unused_function_error(newest)
        return newest.id
    with tempfile.TemporaryDirectory(prefix="yard-map-") as directory:
        code, attached = _download_code(program, newest, Path(directory))
        (attached / FINISHED_FILE).write_bytes(finished)
        if function is not None:
            objects = {"function": function}
            fields = replace_objects(attached / "map.zip", objects, final["spec"], fields)
            (attached / NEWER_CODE_MARKER).unlink(missing_ok=True)
        elif "code" in fields:
            (attached / NEWER_CODE_MARKER).touch()
        spec = _retry_spec({**final["spec"], "code": code}, fields, format_tasks(tasks))
        spec["labels"].update(results.plan.labels(), **{RETRY_LABEL: "true"})
        if fields.keys() & {"python", "image"}:
            spec, _ = bundle_job(attached / "map.zip", spec)
        options = [f"--attach={path}" for path in attached.iterdir()]
        checkpoint = spec.get("checkpoint")
        if isinstance(checkpoint, dict) and "dir" not in checkpoint:
            if results.plan.batch > 1:
                # It has only results, and `finished` includes them.
                checkpoint.pop("from", None)
            else:
                resumed = {**spec, "checkpoint": {**checkpoint, "from": newest.id}}
                try:
                    return submit(program, resumed, *options).id
                except NotFoundError:
                    pass  # The function has saved no checkpoint.
        return submit(program, spec, *options).id


def _download_code(program: Program, job: Job, directory: Path) -> tuple[Path | None, Path]:
    """The directory with the job's code if it has any, and that with its attached files."""
    code = directory / "code"
    program.run("files", "get", job.output("code"), str(code), quiet=True)
    if not (code / ".yard-attached" / "map.zip").exists():
        message = f"cannot retry job {job}: `yard retry --code` has replaced its function and items"
        raise InvalidError(message, f"delete it with `yard rm {job}`, and retry the job before it")
    attached = (code / ".yard-attached").rename(directory / "attached")
    if not any(code.iterdir()):
        return None, attached
    # Outside of its repository, the ignore rules would exclude files that git tracks.
    (code / ".yardignore").unlink(missing_ok=True)
    (code / ".yardignore").write_text("!*\n/.yardignore\n")
    return code, attached


def _retry_spec(spec: Mapping[str, Any], fields: Mapping[str, Any], indices: str) -> dict[str, Any]:
    changes = dict(fields)
    array = {**spec["array"], "indices": indices}
    if "max_running" in changes:
        array["max_running"] = changes.pop("max_running")
    resources = {name: changes.pop(name) for name in _RESOURCES if name in changes}
    changes["resources"] = {**changes.get("resources", {}), **resources}
    for name in ["resources", "env", "labels"]:
        changes[name] = {**spec.get(name, {}), **changes.get(name, {})}
    kept = {name: value for name, value in spec.items() if name not in _START_CONDITIONS}
    return {**kept, **changes, "array": array}
