"""What the caller uploads for the items of a `score`, and the limits of that.

See docs/adr/python.md.
"""

from __future__ import annotations

import base64
import json
import pickle
import zlib
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from .._errors import InvalidError
from .._function import _bundle
from .._function._intent import Intent
from . import _pieces
from ._rows import is_frame, is_instance
from ._values import preview

# The limit of docs/batch-scoring.md.
ITEMS_MAX = 10_000_000
_PREVIEWS_MAX = 10_000
# A line of a manifest has at most 1 MiB.
_INDEX_PIECE_LENGTH = 1_000_000
_LINES_PER_WRITE = 100_000


def check_count(count: int) -> None:
    if count > ITEMS_MAX:
        fix = "split the items, and call score for each part"
        raise InvalidError(f"there are over {ITEMS_MAX:,} items", fix, field="items")


def check_size(size_bytes: int) -> None:
    if size_bytes > _bundle.BYTES_MAX:
        message = f"the items exceed the {_bundle.BYTES_MAX >> 20} MiB of an upload"
        fix = (
            "select fewer columns; or put the items on a volume, a table as Parquet or CSV, and "
            "pass that path with upload=False"
        )
        raise InvalidError(message, fix, field="items")


@dataclass
class Upload:
    """Items whose number is known. Their pieces are in `file`, in the bundle, or on the nodes."""

    file: Path
    has_column: bool
    # Each item of the kind `files` is a name and its content.
    kind: Literal["values", "frames", "files"]
    # Whether the function gets the rows of a table as dicts.
    has_rows: bool = False
    # A pandas index, or the paths of the files.
    index: Any = None
    # Those of `_tables.Table`.
    facts: dict[str, Any] = field(default_factory=dict)
    # The position of each piece, and last the number of items.
    starts: list[int] = field(default_factory=lambda: [0])
    # The offset of each piece in `file`, and last its size.
    offsets: list[int] = field(default_factory=list)
    bundled: list[Any] = field(default_factory=list)
    # The settings with which the workers find a table on the nodes.
    remote: dict[str, Any] = field(default_factory=dict)
    previews: list[Any] = field(default_factory=list)
    intent: Intent = field(default_factory=lambda: Intent({}))

    @property
    def count(self) -> int:
        return self.starts[-1]

    def add_to_bundle(self, piece: Any) -> None:
        self.bundled.append(piece)
        self._note(piece)

    def write(self, pieces: Iterable[Any]) -> None:
        """Replaces the items. Only one piece at a time is in memory."""
        self.starts, self.offsets, self.previews = [0], [0], []
        with self.file.open("wb") as file:
            for piece in pieces:
                self._note(piece)
                file.write(data := _pieces.dumps(piece))
                self.intent.check_upload(data, "the items")
                self.offsets.append(file.tell())
                check_size(file.tell())

    def settings(self) -> dict[str, Any]:
        """Those that `_sources.Source` reads."""
        places = self.remote or {"starts": self.starts, "offsets": self.offsets}
        return {"kind": self.kind, "facts": self.facts, **places}

    def write_manifest(self, path: Path, other_bytes: int) -> None:
        """A line per item with its position. The first items also show their values.

        The last ones carry the pieces of the pickled index. That puts it into the results, which
        the cluster may keep longer than the upload.
        """
        values = []
        # The values are only for people, so they never take the space that the items need.
        if other_bytes < _bundle.BYTES_MAX * 3 // 4:
            values = self.previews
        entries: dict[int, Any] = {row: {"row": row, "value": it} for row, it in enumerate(values)}
        parts = _index_parts(self.index, self.count)
        for row, part in enumerate(parts, self.count - len(parts)):
            entries[row] = [row, part, *values[row : row + 1]]
        with path.open("w") as file:
            for first in range(0, self.count, _LINES_PER_WRITE):
                lines = list(map(str, range(first, min(first + _LINES_PER_WRITE, self.count))))
                for row in [row for row in entries if 0 <= row - first < len(lines)]:
                    lines[row - first] = json.dumps(entries.pop(row))
                file.write("\n".join(lines) + "\n")

    def _note(self, piece: Any) -> None:
        self.starts.append(self.count + _pieces.length(piece))
        check_count(self.count)
        if wanted := _PREVIEWS_MAX - len(self.previews):
            head = _first_columns(_pieces.cut(piece, 0, wanted))
            self.previews += map(preview, _pieces.to_list(head, self.has_column))


def _first_columns(piece: Any) -> Any:
    """A preview shows four columns, and whether there are more."""
    if isinstance(piece, dict):
        return dict(list(piece.items())[:5])
    if _pieces.is_arrow(piece):
        return piece.select(piece.column_names[:5])
    return piece[list(piece.columns[:5])] if is_frame(piece) else piece


def _index_parts(index: Any, count: int) -> list[str]:
    is_range = is_instance(index, "pandas", "RangeIndex")
    if index is None or (is_range and (index.start, index.step, index.name) == (0, 1, None)):
        return []
    text = base64.b64encode(zlib.compress(pickle.dumps(index), 1)).decode()
    starts = range(0, len(text), _INDEX_PIECE_LENGTH)
    if len(starts) > count:
        message = "the index of the items exceeds 1 MB per row"
        raise InvalidError(message, "call reset_index()", field="items")
    return [text[start : start + _INDEX_PIECE_LENGTH] for start in starts]
