"""`score`: a batch scoring job whose worker calls a Python function (docs/batch-scoring.md)."""

from __future__ import annotations

import math
import os
import re
import secrets
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from .._cluster import submit
from .._errors import InvalidError
from .._function import _bundle
from .._function._environment import bundle_job, function_label, job_name
from .._function._intent import Intent
from .._program import Program
from . import _items, _remote
from ._items import Selection
from ._job import ROWS_LABEL, SCORE_ID_LABEL, SCORE_LABEL, UNNAMED_SCORE_LABEL, ScoreJob
from ._pieces import ITEMS_FILE
from ._rows import is_instance
from ._scores import Scores
from ._side_job import WORKER_IMPORTS as _WORKER_IMPORTS
from ._upload import Upload, check_size
from ._worker import unwrap

# 32 batches let the workers finish together, and 256 items fit into a model's memory. A row of a
# table costs only microseconds, and a batch a commit. Each worker loads the model, even if no batch
# is left for it. docs/benchmarks/speed.md has the measurements.
WORKERS_DEFAULT = 4
BATCHES_DEFAULT = 32
BATCH_DEFAULT_MAX = 256
FRAME_BATCH_DEFAULT_MAX = 50_000
# The default for items that only the workers count.
BATCH_DEFAULT_REMOTE = 100
# The limits of docs/batch-scoring.md.
_BATCHES_MAX = 1_000_000
_BATCH_MAX = 100_000
_ATTACHED_BYTES_MAX = 8 << 20
_RESERVED = {"command", "args", "array", "sweep", "search", "nodes", "ranks_per_node", "roles"}
_RESERVED |= {"launch", "checkpoint"}


def run_score(
    program: Program,
    function: Any,
    items: Any,
    selection: Selection,
    batch: int | Mapping[str, Any] | None,
    workers: int | None,
    upload: bool,
    fields: dict[str, Any],
) -> Scores:
    settings = _batch_settings(batch, workers)
    _check(function, fields)
    fields = {**fields, "labels": {**(fields.get("labels") or {}), **function_label(function)}}
    if not fields.get("name"):
        labels = {**fields["labels"], UNNAMED_SCORE_LABEL: "true"}
        fields = {**fields, "name": job_name(function, "score"), "labels": labels}
    path = os.fspath(items) if isinstance(items, (str, os.PathLike)) else None
    if path is None and not upload:
        raise InvalidError("upload is False, but items is not a path", "remove it", field="upload")

    def batch_size(count: int) -> int:
        size_max = FRAME_BATCH_DEFAULT_MAX if selection.as_frames else BATCH_DEFAULT_MAX
        size = int(settings.get("size", min(math.ceil(count / BATCHES_DEFAULT), size_max)))
        if count > size * _BATCHES_MAX:
            message = f"{count} items with batch={size} are over {_BATCHES_MAX} batches"
            fix = f"pass batch={math.ceil(count / _BATCHES_MAX)} or more"
            raise InvalidError(message, fix, field="batch")
        return size

    with tempfile.TemporaryDirectory(prefix="yard-score-") as name:
        bundle, file = Path(name, "score.zip"), Path(name, ITEMS_FILE)
        if path is not None and (not upload or re.match(r"\$\{?YARD_", path)):
            known = _remote.survey(program, path, selection, fields, file)
        else:
            known = _items.read(program, items, selection, file, batch_size, Intent(fields))
        if known is None:
            settings = {"size": BATCH_DEFAULT_REMOTE, "workers": WORKERS_DEFAULT, **settings}
            remote = {"kind": "remote", "column": selection.column, "batch": int(settings["size"])}
            _write_bundle(bundle, function, remote, {}, {}, fields)
            labels, files = {SCORE_LABEL: "remote"}, []
        elif not known.count:
            return Scores([], known.index)
        else:
            size = batch_size(known.count)
            worker_count = min(WORKERS_DEFAULT, math.ceil(known.count / size))
            settings = {"workers": worker_count, **settings, "size": size}
            files = _write_upload(bundle, function, known, selection.column, size, fields)
            path = f"$YARD_CODE_DIR/.yard-attached/{files[0].name}"
            labels = {SCORE_LABEL: "uploaded", **({ROWS_LABEL: "true"} if known.has_rows else {})}
        del known
        labels = {**(fields.get("labels") or {}), **labels, SCORE_ID_LABEL: secrets.token_hex(8)}
        fields = {**fields, "labels": labels, "batch": {**settings, "items": path}}
        job = _submit(program, bundle, files, fields)
    print(
        f"submitted job {job} with workers={settings['workers']}, batch={settings['size']}; "
        f"to reattach: yard.job({job}).result()",
        file=sys.stderr,
    )
    return job.result()


def _batch_settings(batch: int | Mapping[str, Any] | None, workers: int | None) -> dict[str, Any]:
    """The fields of the job's `batch` that the user has set."""
    settings: dict[str, Any] = dict(batch) if isinstance(batch, Mapping) else {"size": batch}
    for name in settings.keys() & {"items", "output", "from", "rescore_failed"}:
        raise InvalidError(f"score does not take batch.{name}", "remove it", field=f"batch.{name}")
    if workers is not None:
        settings["workers"] = workers
    settings = {name: value for name, value in settings.items() if value is not None}
    size = settings.get("size", 1)
    if not hasattr(size, "__index__") or not 1 <= size <= _BATCH_MAX:
        fix = f"use an integer from 1 to {_BATCH_MAX}"
        raise InvalidError(f"batch is {size!r}", fix, field="batch")
    return settings


def _check_fields(fields: dict[str, Any]) -> None:
    for field in fields.keys() & _RESERVED:
        fix = "remove it; each worker is one process, and finished batches are always kept"
        raise InvalidError(f"score does not take {field}", fix, field=field)


def _check(function: Any, fields: dict[str, Any]) -> None:
    _check_fields(fields)
    target = unwrap(function)
    kind = target if isinstance(target, type) else type(target)
    if not any("__call__" in vars(base) for base in kind.__mro__):
        fix = "pass a function of a list, or a class with the method __call__(self, items)"
        message = f"cannot score with an object of the class {kind.__name__}"
        raise InvalidError(message, fix, field="function")
    has_gpus = fields.get("gpus") or (fields.get("resources") or {}).get("gpus")
    is_pipeline = is_instance(target, "transformers.pipelines.base", "Pipeline")
    if has_gpus and is_pipeline and target.device.type == "cpu":
        print(
            "warning: the pipeline is on the CPU, so the workers will not use their GPUs\n"
            "  fix: pass a class that creates the pipeline in __init__",
            file=sys.stderr,
        )


def _submit(program: Program, bundle: Path, files: list[Path], fields: dict[str, Any]) -> ScoreJob:
    fields, options = bundle_job(bundle, fields)
    size_bytes = sum(file.stat().st_size for file in [bundle, *files])
    if fields.get("code") or size_bytes < _ATTACHED_BYTES_MAX:
        options += [f"--attach={file}" for file in files]
    else:
        # `yard` holds attached files in memory three times, but it streams a directory.
        fields["code"] = code = bundle.with_name("code")
        (code / ".yard-attached").mkdir(parents=True)
        (code / ".yardignore").write_text("!*\n")
        for file in [bundle, *files]:
            file.rename(code / ".yard-attached" / file.name)
        options.remove(f"--attach={bundle}")
    return ScoreJob(program, submit(program, fields, *options).id)


def _write_upload(
    bundle: Path,
    function: object,
    upload: Upload,
    column: Any,
    batch_size: int,
    fields: dict[str, Any],
) -> list[Path]:
    """Returns the files to attach besides the bundle, first the manifest."""
    settings = {**upload.settings(), "column": column, "batch": min(batch_size, upload.count)}
    pieces = {f"items-{number}": piece for number, piece in enumerate(upload.bundled)}
    bounds = zip(pieces, upload.starts, upload.starts[1:], strict=False)
    labels = {name: f"items[{start}:{stop}]" for name, start, stop in bounds}
    _write_bundle(bundle, function, settings, pieces, labels, fields)
    manifest = bundle.with_suffix(".jsonl")
    files = [manifest, *([upload.file] if upload.offsets else [])]
    upload.write_manifest(manifest, sum(file.stat().st_size for file in [bundle, *files[1:]]))
    check_size(sum(file.stat().st_size for file in [bundle, *files]))
    return files


def _write_bundle(
    path: Path,
    function: object,
    settings: dict[str, Any],
    pieces: dict[str, Any],
    labels: dict[str, str],
    fields: dict[str, Any],
) -> None:
    objects = {"settings": settings, "function": function, **pieces}
    _bundle.write(path, "_score._worker", objects, fields, labels=labels, imports=_WORKER_IMPORTS)
