"""Reads the `items` of `score` at the caller, and checks their limits while it reads."""

from __future__ import annotations

import glob
import itertools
import json
import math
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from operator import length_hint
from pathlib import Path
from typing import Any

from .._errors import Error, InvalidError
from .._function._intent import Intent
from .._program import Program
from . import _csv, _pieces, _tables
from ._rows import (
    check_not_names,
    choose_columns,
    is_frame,
    is_instance,
    is_ordered,
    is_pandas,
    rows,
    select,
)
from ._upload import ITEMS_MAX, Upload, check_count, check_size
from ._values import detach_tensors

_REMOTE_FIX = "if the nodes have this path, as on a volume, pass upload=False"
# Each worker reads the directory of the bundle, which has an entry per piece.
_BUNDLED_PIECES_MAX = 10_000
_MANIFEST_PIECE_LENGTH = 1 << 20


@dataclass(frozen=True)
class Selection:
    """The arguments `column` and `columns`."""

    column: Any = None
    # The names of the columns to read, or None for all.
    wanted: list[Any] | None = None
    as_frames: bool = False

    @staticmethod
    def of(column: Any, columns: Any) -> Selection:
        if column is not None and columns is not None:
            raise InvalidError("column and columns are both set", "remove one", field="columns")
        if is_ordered(column) and not isinstance(column, tuple):
            column, columns = None, column
        if columns is None:
            return Selection(column, None if column is None else [column])
        if columns is True:
            return Selection(as_frames=True)
        names = (
            list(columns.tolist() if hasattr(columns, "tolist") else columns)
            if is_ordered(columns)
            else []
        )
        if not names or any(names.count(name) > 1 for name in names):
            fix = "pass a list of different names, or True for all columns"
            raise InvalidError(f"columns is {columns!r}", fix, field="columns")
        return Selection(None, names, as_frames=True)


def read(
    program: Program,
    items: Any,
    selection: Selection,
    file: Path,
    batch_size: Callable[[int], int],
    intent: Intent,
) -> Upload:
    """Large items go to `file`. `batch_size` returns the size for a number of items."""
    upload = Upload(
        file,
        selection.column is not None,
        "frames" if selection.as_frames else "values",
        intent=intent,
    )
    if isinstance(items, (str, os.PathLike)):
        with as_invalid(os.fspath(items), selection):
            _read_path(program, os.path.expanduser(items), selection, upload, batch_size)
    elif is_frame(items):
        with as_invalid("items", selection):
            _read_frame(items, selection, upload, batch_size)
    elif is_instance(items, "pyarrow", "Table") or is_instance(items, "pyarrow", "RecordBatch"):
        with as_invalid("items", selection):
            table = sys.modules["pyarrow"].table(items)
            # In rows, a stored pandas index is a column like the others.
            table = table if selection.as_frames else table.replace_schema_metadata()
            _read_table(_tables.ArrowTable(table, selection.wanted, selection.as_frames), upload)
    else:
        # An exception from the user's own iterator stays as it is.
        _bundle_pieces(_read_values(items, selection), upload, batch_size)
        upload.index = items.index if is_pandas(items) else None
    return upload


@contextmanager
def as_invalid(name: str, selection: Selection) -> Iterator[None]:
    """Raises the errors of the readers as `InvalidError`."""
    try:
        yield
    except Error:
        raise
    except ImportError as error:
        fix = "install the readers where the items are: pip install pyarrow pandas"
        raise InvalidError(f"cannot read {name}: {error}", fix, field="items") from error
    except LookupError as error:
        field = "columns" if selection.as_frames else "column"
        raise InvalidError(str(error), f"correct or remove {field}", field=field) from None
    except (ValueError, OSError, NotImplementedError) as error:
        raise InvalidError(f"cannot read {name}: {error}", field="items") from error


def _read_values(items: Any, selection: Selection) -> Any:
    kind = type(items).__name__
    if not is_ordered(items):
        fix = "pass a list, a DataFrame, or the path of a file or directory"
        raise InvalidError(f"items is a {kind}", fix, field="items")
    with as_invalid("items", selection):
        check_not_names(items)
    if selection.as_frames:
        fix = "pass a DataFrame, an Arrow table, or a CSV or Parquet file; or remove columns"
        raise InvalidError(f"items is a {kind}, which has no columns", fix, field="columns")
    check_count(count := length_hint(items))
    is_array = is_instance(items, "numpy", "ndarray") and kind == "ndarray"
    if is_array and not items.dtype.hasobject and selection.column is None:
        check_size(items.nbytes)
        return items
    values = rows(items if count else itertools.islice(items, ITEMS_MAX + 1))
    check_count(len(values))
    return _select_all(values, selection.column, 0)


def _read_frame(
    frame: Any, selection: Selection, upload: Upload, batch_size: Callable[[int], int]
) -> None:
    check_count(len(frame))
    names = choose_columns(selection.wanted, list(frame.columns))
    upload.has_rows = selection.wanted is None and not selection.as_frames
    convert = (lambda piece: piece) if selection.as_frames else _pieces.plain_columns
    if not is_pandas(frame):
        _bundle_pieces(convert(frame.select(names)), upload, batch_size)
        return
    upload.index = frame.index
    if selection.wanted is not None:
        frame = frame[names]
    dtypes = [dtype for dtype in frame.dtypes if is_instance(dtype, "numpy", "dtype")]
    check_size(sum(dtype.itemsize for dtype in dtypes if dtype.kind in "iuf") * len(frame))
    if _may_have_own_classes(frame):
        _bundle_pieces(convert(frame), upload, batch_size)
        return
    size = _tables.piece_rows(len(frame), int(frame.memory_usage().sum()), selection.as_frames)
    upload.write(convert(_pieces.cut(frame, row, row + size)) for row in range(0, len(frame), size))


def _may_have_own_classes(frame: Any) -> bool:
    """Only the bundle can take the classes of the user's script to the nodes."""
    dtypes = [*frame.dtypes, frame.index.dtype]
    return (
        type(frame) is not sys.modules["pandas"].DataFrame
        or bool(frame.attrs)
        or any(type(name) not in (str, int) for name in frame.columns)
        or any(
            dtype.kind not in "biufmM" and dtype.name not in ("str", "string") for dtype in dtypes
        )
    )


def _bundle_pieces(whole: Any, upload: Upload, batch_size: Callable[[int], int]) -> None:
    count = _pieces.length(whole)
    if count:
        size = batch_size(count) * math.ceil(count / batch_size(count) / _BUNDLED_PIECES_MAX)
        for first in range(0, count, size):
            upload.add_to_bundle(detach_tensors(_pieces.cut(whole, first, first + size)))


def _read_path(
    program: Program,
    path: str,
    selection: Selection,
    upload: Upload,
    batch_size: Callable[[int], int],
) -> None:
    if not os.path.exists(path) and not glob.glob(path, recursive=True):
        raise _no_file_error(path)
    if table := _tables.open_table(path, selection.wanted, selection.as_frames):
        _read_table(table, upload)
    elif os.path.exists(path) and not os.path.isdir(path):
        upload.has_rows = _csv.is_csv(path) and selection.column is None
        upload.write(_manifest_pieces(program, path, selection.column))
    else:
        paths = _list_files(path)
        check_count(len(paths))
        check_size(sum(map(os.path.getsize, paths)))
        # The function may take a label from the name of a file's directory.
        files = [(os.path.abspath(file).lstrip("/"), Path(file).read_bytes()) for file in paths]
        _bundle_pieces(files, upload, batch_size)
        upload.kind, upload.index = "files", paths
        upload.previews = paths[: len(upload.previews)]


def _read_table(table: _tables.Table, upload: Upload) -> None:
    check_count(sum(table.counts))
    pieces = table.scan(needs_values=True)
    if not table.as_frames:
        # The nodes then need no Arrow.
        pieces = (_pieces.plain_columns(it) if _pieces.is_arrow(it) else it for it in pieces)
    upload.write(pieces)
    if "dtypes" in table.facts:
        upload.write(table.scan(needs_values=True))
    upload.facts, upload.index = table.facts, table.index
    upload.has_rows = not (table.as_frames or upload.has_column)
    if arrow := sys.modules.get("pyarrow"):
        arrow.default_memory_pool().release_unused()


def _manifest_pieces(program: Program, path: str, column: Any) -> Iterator[list[Any]]:
    with closing(program.lines("items", "--", path)) as lines:
        count = 0
        while texts := list(_next_lines(lines)):
            yield _select_all(json.loads(f"[{','.join(texts)}]"), column, count)
            count += len(texts)


def _next_lines(lines: Iterator[str]) -> Iterator[str]:
    length = 0
    for line in itertools.islice(lines, _csv.TEXT_ROWS):
        yield line
        if (length := length + len(line)) > _MANIFEST_PIECE_LENGTH:
            return


def _list_files(path: str) -> list[str]:
    """The files below a directory, or those that match a pattern, sorted."""
    if os.path.isdir(path):
        paths = list(_walk(path, ()))
    else:
        paths = list(filter(_is_item, glob.glob(path, recursive=True)))
    if not paths:
        raise _no_file_error(path)
    return sorted(set(paths), key=lambda file: file.split("/"))


def _walk(directory: str, parents: tuple[str, ...]) -> Iterator[str]:
    """The files below a directory that are not hidden. `parents` stops a cycle of symlinks."""
    if (real := os.path.realpath(directory)) not in parents:
        for entry in [it for it in os.scandir(directory) if not it.name.startswith(".")]:
            if entry.is_dir():
                yield from _walk(entry.path, (*parents, real))
            elif _is_item(entry.path):
                yield entry.path


def _is_item(path: str) -> bool:
    """A broken symlink is an item that cannot be read, and must not be skipped."""
    return os.path.isfile(path) or not os.path.exists(path)


def _no_file_error(path: str) -> InvalidError:
    fix = f"check the path; {_REMOTE_FIX}"
    return InvalidError(f"cannot read items: found no file at {path}", fix, field="items")


def _select_all(values: list[Any], column: Any, first_position: int) -> list[Any]:
    if column is None:
        return values
    selected: list[Any] = []
    try:
        for value in values:
            selected.append(select(value, column))
    except LookupError as error:
        message = f"cannot use items[{first_position + len(selected)}]: {error}"
        raise InvalidError(message, "correct or remove column", field="column") from None
    return selected
