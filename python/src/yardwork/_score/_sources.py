"""Finds the items of a request on a node. This module is part of the bundle.

A request has *entries*. If the nodes read a manifest or list files, an entry is the item itself.
Otherwise it has the item's position, so that an item can have any type and size.
"""

from __future__ import annotations

import bisect
import itertools
import json
import os
import re
import tempfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from .._function import _loader
from . import _pieces, _tables
from ._rows import select


def expand(path: str) -> str:
    """The path on this node, if it starts with a variable as `batch.items` may."""
    variable = r"^\$\{?(YARD_CODE_DIR|YARD_INPUT_\w+)\}?"
    return re.sub(variable, lambda found: os.environ.get(found[1]) or found[0], path)


class Source:
    """`settings` are those that `_run.py` has put into the bundle."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self._settings = settings
        self._cursor = _Cursor(settings) if "path" in settings else None

    @contextmanager
    def items(self, entries: list[Any]) -> Iterator[Any]:
        """A new list or DataFrame, which the function may change. A file exists until the exit."""
        settings = self._settings
        if settings["kind"] == "remote":
            _loader.seed(zlib.crc32(json.dumps(entries).encode()))
            yield [select(entry, settings["column"]) for entry in entries]
            return
        positions = list(map(_position, entries))
        pieces = list(self._read(positions))
        _loader.seed(positions[0])
        if settings["kind"] == "frames":
            yield _pieces.to_frame(pieces, positions, settings["facts"])
            return
        has_column = settings["column"] is not None
        items = [item for piece in pieces for item in _pieces.to_list(piece, has_column)]
        if settings["kind"] == "values":
            yield items
            return
        with tempfile.TemporaryDirectory(dir=os.environ["YARD_JOB_TEMP"]) as directory:
            yield [_write_file(os.path.join(directory, name), content) for name, content in items]

    def _read(self, positions: list[int]) -> Iterator[Any]:
        """Pieces with exactly the items at `positions`."""
        piece_at = self._cursor.piece_at if self._cursor else self._uploaded
        piece: Any = None
        end = done = 0
        for start, stop in _runs(positions):
            while start < stop:
                # An item that is in a request twice must not be the same object.
                if not done <= start < end:
                    first, piece = piece_at(start)
                    end = first + _pieces.length(piece)
                yield _pieces.cut(piece, start - first, stop - first)
                start = done = min(stop, end)

    def _uploaded(self, position: int) -> tuple[int, Any]:
        """Nothing is cached, since the function may change an item that is later retried."""
        starts, offsets = self._settings["starts"], self._settings["offsets"]
        number = bisect.bisect(starts, position) - 1
        if not offsets:
            return starts[number], _loader.load(f"items-{number}")
        path = os.path.join(os.environ["YARD_CODE_DIR"], ".yard-attached", _pieces.ITEMS_FILE)
        with open(path, "rb") as file:
            file.seek(offsets[number])
            return starts[number], _pieces.loads(file.read(offsets[number + 1] - offsets[number]))


class _Cursor:
    """Reads a table on the node. A worker's batches mostly come in order, so it reads forward."""

    def __init__(self, settings: dict[str, Any]) -> None:
        path = expand(settings["path"])
        table = _tables.open_table(path, settings["wanted"], settings["kind"] == "frames")
        if table is None or table.files() != settings["files"]:
            raise OSError(f"{path} has changed since its rows were counted, or this node lacks it")
        table.facts = settings["facts"]
        self._table, self._batch_size = table, settings["batch"]
        self._starts = list(itertools.accumulate(settings["counts"], initial=0))
        self._part, self._next_position = -1, 0
        self._unread: Iterator[Any] = iter([])
        # The pieces of the current batch, with their positions, in case that it is split.
        self._kept: list[tuple[int, Any]] = []

    def piece_at(self, position: int) -> tuple[int, Any]:
        for first, piece in self._kept:
            if first <= position < first + _pieces.length(piece):
                return first, piece
        # An earlier batch stays too, since its last item tests whether the function works.
        reach = 2 * self._batch_size
        self._kept = [kept for kept in self._kept if abs(kept[0] - position) <= reach]
        part = bisect.bisect(self._starts, position) - 1
        if part != self._part or position < self._next_position:
            self._unread, self._next_position = self._table.pieces(part), self._starts[part]
        # After an exception, the part is read from its start.
        self._part = -1
        for piece in self._unread:
            first = self._next_position
            self._next_position += _pieces.length(piece)
            if position < self._next_position:
                self._part = part
                self._kept.append((first, piece))
                return first, piece
        raise OSError(f"the table has lost row {position} since its rows were counted")


def _position(entry: Any) -> int:
    """`_upload.Upload.write_manifest` writes the entries."""
    return entry if type(entry) is int else int(entry["row" if type(entry) is dict else 0])


def _runs(positions: list[int]) -> list[list[int]]:
    """The start and the stop of each run of consecutive positions."""
    first = positions[0]
    if positions == list(range(first, first + len(positions))):
        return [[first, first + len(positions)]]
    runs: list[list[int]] = []
    for position in positions:
        if runs and runs[-1][1] == position:
            runs[-1][1] += 1
        else:
            runs.append([position, position + 1])
    return runs


def _write_file(path: str, content: bytes) -> str:
    os.makedirs(os.path.dirname(path), exist_ok=True)
    with open(path, "wb") as file:
        file.write(content)
    return path
