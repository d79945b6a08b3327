"""`score`: a batch scoring job whose worker calls a Python function (docs/batch-scoring.md)."""

from __future__ import annotations

import base64
import json
import math
import os
import pickle
import secrets
import sys
import tempfile
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from .._cluster import submit
from .._errors import InvalidError
from .._function import _bundle
from .._function._environment import bundle_job
from .._program import Program
from . import _items
from ._items import Items
from ._job import SCORE_ID_LABEL, SCORE_LABEL, ScoreJob
from ._rows import is_instance
from ._scores import Scores
from ._worker import unwrap

# docs/benchmarks/python.md has the measurements behind these three defaults.
WORKERS_DEFAULT = 4
BATCHES_DEFAULT = 32
BATCH_DEFAULT_MAX = 256
# The default for items that only the nodes can count.
BATCH_DEFAULT_REMOTE = 100
# Each worker reads the directory of the bundle, which has an entry per chunk of items.
_CHUNKS_MAX = 10_000
# A line of a manifest has at most 1 MiB.
_INDEX_PIECE_LENGTH = 1_000_000
_WORKER_IMPORTS = ["_score._rows", "_score._values"]
_RESERVED = {"command", "args", "array", "sweep", "search", "nodes", "ranks_per_node", "roles"}
_RESERVED |= {"launch", "checkpoint"}


def run_score(
    program: Program,
    function: Any,
    items: Any,
    column: Any,
    batch: int | Mapping[str, Any] | None,
    workers: int | None,
    upload: bool,
    fields: dict[str, Any],
) -> Scores:
    settings = _batch_settings(batch, workers)
    _check(function, fields)
    path = os.fspath(items) if isinstance(items, (str, os.PathLike)) else None
    if path is None and not upload:
        raise InvalidError("upload is False, but items is not a path", "remove it", field="upload")
    with tempfile.TemporaryDirectory(prefix="yard-score-") as directory:
        bundle, manifest = Path(directory, "score.zip"), Path(directory, "score.jsonl")
        if path is not None and (not upload or path.startswith(("$YARD_", "${YARD_"))):
            settings = {"size": BATCH_DEFAULT_REMOTE, "workers": WORKERS_DEFAULT, **settings}
            _write_bundle(bundle, function, {"kind": "remote", "column": column}, {}, {})
            kind, attachments = "remote", []
        else:
            local = _items.read(program, items, column)
            if not local.values:
                return Scores([], local.index)
            settings = _with_defaults(settings, len(local.values))
            _write_local_bundle(bundle, function, local, settings["size"])
            manifest.write_text("".join(_manifest_lines(local)))
            path = f"$YARD_CODE_DIR/.yard-attached/{manifest.name}"
            kind, attachments = "uploaded", [f"--attach={manifest}"]
        labels = {
            **(fields.get("labels") or {}),
            SCORE_LABEL: kind,
            SCORE_ID_LABEL: secrets.token_hex(8),
        }
        fields = {"name": "score", **fields, "labels": labels, "batch": {**settings, "items": path}}
        fields, options = bundle_job(bundle, fields)
        job = ScoreJob(program, submit(program, fields, *options, *attachments).id)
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
    if not hasattr(size, "__index__") or size < 1:
        raise InvalidError(f"batch is {size!r}", "use an integer of at least 1", field="batch")
    return settings


def _with_defaults(settings: dict[str, Any], item_count: int) -> dict[str, Any]:
    default_size = min(math.ceil(item_count / BATCHES_DEFAULT), BATCH_DEFAULT_MAX)
    size = int(settings.get("size", default_size))
    return {"workers": min(WORKERS_DEFAULT, math.ceil(item_count / size)), **settings, "size": size}


def _check(function: Any, fields: dict[str, Any]) -> None:
    for field in fields.keys() & _RESERVED:
        fix = "remove it; each worker is one process, and finished batches are always kept"
        raise InvalidError(f"score does not take {field}", fix, field=field)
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


def _write_local_bundle(path: Path, function: object, items: Items, batch_size: int) -> None:
    count = len(items.values)
    chunk_size = batch_size * math.ceil(count / batch_size / _CHUNKS_MAX)
    chunks, labels = {}, {}
    for number, first in enumerate(range(0, count, chunk_size)):
        chunks[f"items-{number}"] = items.values[first : first + chunk_size]
        labels[f"items-{number}"] = f"items[{first}:{first + chunk_size}]"
    _write_bundle(path, function, {"kind": items.kind, "chunk_size": chunk_size}, chunks, labels)


def _write_bundle(
    path: Path,
    function: object,
    settings: dict[str, Any],
    chunks: dict[str, list[Any]],
    labels: dict[str, str],
) -> None:
    objects = {"settings": settings, "function": function, **chunks}
    _bundle.write(path, "_score._worker", objects, labels=labels, imports=_WORKER_IMPORTS)


def _manifest_lines(items: Items) -> Iterator[str]:
    """A line per item with its position. The first lines add the pieces of the pickled index.

    That puts the index into the results, which the cluster may keep longer than the upload.
    """
    text = ""
    if items.index is not None:
        text = base64.b64encode(zlib.compress(pickle.dumps(items.index), 1)).decode()
    piece_count = math.ceil(len(text) / _INDEX_PIECE_LENGTH)
    if piece_count > len(items.values):
        message = "the index of the items exceeds 1 MB per row"
        raise InvalidError(message, "call reset_index()", field="items")
    for position in range(piece_count):
        piece = text[position * _INDEX_PIECE_LENGTH : (position + 1) * _INDEX_PIECE_LENGTH]
        yield json.dumps([position, piece]) + "\n"
    yield from map("{}\n".format, range(piece_count, len(items.values)))
