"""One task of a `map`. It runs in a bundle, so it needs only the standard library.

It appends a record to the output `map` as soon as an item has finished, so the record survives
any exit of the process.
"""

from __future__ import annotations

import io
import os
import sys
from pathlib import Path
from typing import IO

from .. import runtime
from .._function import _loader, _pickles, _records
from ._worker_changes import Changes
from ._worker_checkpoints import ResultCheckpoints, claim_checkpoint_dir

RESULT_BYTES_MAX = 255 << 20
# An attached file of a retry. It has a byte per item, which is 1 if an earlier job has its result.
FINISHED_FILE = "map-finished"
# The number of items that have raised in a task that succeeds nevertheless. The portal reads it.
_FAILED_ITEMS_METRIC = "yard_map/failed_items"


def main() -> None:
    settings = _loader.load("settings")
    task = int(os.environ["YARD_TASK_INDEX"])
    first = task * settings["batch"]
    path = Path(os.environ["YARD_OUTPUT_MAP"], "results")
    checkpoints = ResultCheckpoints(path) if settings["batch"] > 1 else None
    restored = checkpoints.restored if checkpoints else b""
    finished = _finished_earlier(first, settings["batch"])
    kinds = {record.number: record.kind for record in _records.read(io.BytesIO(restored))}
    finished.update(kinds)
    failed_count = list(kinds.values()).count(_records.RAISED)
    with path.open("wb") as file:
        _append(file, restored)
        index, failure = first, "cannot load the function or its items"
        try:
            function, items = _loader.load("function"), _loader.load(f"batch-{task}")
            if settings["claim_checkpoint_dir"]:
                claim_checkpoint_dir(settings["id"], _pickles.dumps(items))
            changes = Changes(function) if len(items) > 1 else None
            for index, item in enumerate(items, first):
                if index in finished:
                    continue
                if checkpoints:
                    checkpoints.save_if_due(len(finished), file.tell())
                failure = f"failed on items[{index}]"
                _loader.seed(index)
                try:
                    value = function(*item) if settings["unpack"] else function(item)
                    if changes and index == first + len(items) - 1:
                        changes.report()
                    record = _records.pack(_records.VALUE, index, _loader.dumps(value))
                except Exception as error:  # noqa: BLE001
                    description = f"{failure}:\n{_loader.describe(error)}"
                    record = _records.pack_failure(_records.RAISED, index, description, error)
                    print(description, file=sys.stderr)
                    failed_count += 1
                    if not settings["return_exceptions"]:
                        if checkpoints:
                            # `yard retry` and the portal continue from the checkpoint.
                            checkpoints.save(len(finished), file.tell())
                        _append(file, record)
                        break
                _append(file, record)
                finished.add(index)
            else:
                if failed_count:
                    runtime.report({_FAILED_ITEMS_METRIC: failed_count})
                return
        except BaseException as error:  # noqa: BLE001
            description = f"{failure}:\n{_loader.describe(error)}"
            file.write(_records.pack_failure(_records.ABORTED, index, description, error))
            sys.exit(description)
    sys.exit(1)


def _finished_earlier(first: int, count: int) -> set[int]:
    path = Path(os.environ["YARD_CODE_DIR"], ".yard-attached", FINISHED_FILE)
    if not path.exists():
        return set()
    with path.open("rb") as file:
        file.seek(first)
        return {index for index, flag in enumerate(file.read(count), first) if flag}


def _append(file: IO[bytes], records: bytes) -> None:
    if file.tell() + len(records) > RESULT_BYTES_MAX:
        raise ValueError("the results of a task exceed 255 MiB; lower batch, or use a volume")
    file.write(records)
    file.flush()
