"""Runs the caller's and the worker's side of `score` in this process, for tests of many cases."""

import json
import os
import pickle
import tempfile
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from yardwork._function import _loader
from yardwork._function._intent import Intent
from yardwork._program import Program
from yardwork._score import (
    _items,
    _pieces,
    _remote,
    _results,
    _returned,
    _sources,
    _survey,
    _worker,
)
from yardwork._score._upload import ITEMS_MAX


def read(items, column=None, columns=None):
    """The `values` that the function gets in one batch, and the `index` of the results."""
    with (
        worker_side(items, column, columns, 1 << 20, True) as (upload, source, entries, _),
        source.items(entries) as values,
    ):
        return SimpleNamespace(values=values, index=upload.index)


def score(function, items, *, batch, column=None, columns=None, upload=True):
    """A failed batch is split, as the agent does. The warnings are in `.notes` of the result."""

    def lines(entries):
        reply = json.loads("{" + _worker._reply(caller, source, entries) + "}")
        if "results" in reply:
            return [
                {"item": e, "result": r} for e, r in zip(entries, reply["results"], strict=True)
            ]
        if len(entries) == 1:
            return [{"error": reply["error"], "item": entries[0]}]
        return lines(entries[: len(entries) // 2]) + lines(entries[len(entries) // 2 :])

    with worker_side(items, column, columns, batch, upload) as (known, source, entries, notes):
        caller = _worker.Caller(function, source, min(batch, len(entries)))
        path = known.file.with_name("results.jsonl")
        with path.open("w") as file:
            for first in range(0, len(entries), batch):
                for line in lines(entries[first : first + batch]):
                    print(json.dumps(line, separators=(",", ":")), file=file)
        scores, _ = _results.read(1, path, is_remote=False)
    scores.notes = notes
    return scores


@contextmanager
def worker_side(items, column, columns, batch, upload):
    selection = _items.Selection.of(column, columns)
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory, ".yard-attached", _pieces.ITEMS_FILE)
        file.parent.mkdir()
        if upload:
            known = _items.read(Program([]), items, selection, file, lambda _: batch, Intent({}))
        else:
            answer = _survey._survey(items, selection.wanted, selection.as_frames, ITEMS_MAX)
            known = _remote._upload_for(file, items, selection, answer)
        known.write_manifest(manifest := Path(directory, "manifest"), 0)
        objects = {f"items-{n}": pickle.dumps(piece) for n, piece in enumerate(known.bundled)}
        notes = []
        _returned.warn_once.cache_clear()
        loader = {"load": lambda name: pickle.loads(objects[name]), "note": notes.append}
        with (
            mock.patch.dict(os.environ, YARD_CODE_DIR=directory, YARD_JOB_TEMP=directory),
            mock.patch.multiple(_loader, seed=lambda _: None, describe=str, **loader),
        ):
            source = _sources.Source({**known.settings(), "column": column, "batch": batch})
            yield known, source, list(map(json.loads, manifest.read_text().splitlines())), notes
