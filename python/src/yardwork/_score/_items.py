"""Reads the `items` of `score`."""

from __future__ import annotations

import glob
import importlib
import importlib.util
import json
import os
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from .._errors import InvalidError
from .._function import _bundle
from .._program import Program
from ._rows import is_instance, is_ordered, rows
from ._values import detach_tensors
from ._worker import select

_PARQUET_SUFFIXES = (".parquet", ".pq", ".parq")
_REMOTE_FIX = "if the nodes have this path, as on a volume, pass upload=False"


@dataclass
class Items:
    """The items that the caller uploads. Each of the kind `files` is a name and its content."""

    values: list[Any]
    kind: Literal["values", "files"] = "values"
    # A pandas index, or the paths of the files.
    index: Any = None


def read(program: Program, items: Any, column: Any) -> Items:
    if isinstance(items, (str, os.PathLike)):
        return _read_path(program, os.path.expanduser(items), column)
    if not is_ordered(items):
        fix = "pass a list, a DataFrame, or the path of a file or directory"
        raise InvalidError(f"items is a {type(items).__name__}", fix, field="items")
    is_frame = is_instance(items, "pandas", "DataFrame")
    index = items.index if is_frame or is_instance(items, "pandas", "Series") else None
    if is_frame and column is not None:
        _check_column(column, list(items.columns))
        items = items[[column]]
    try:
        values = rows(items)
    except ValueError as error:
        raise InvalidError(f"cannot read items: {error}", field="items") from error
    return Items(detach_tensors(_select_all(values, column)), index=index)


def _read_path(program: Program, path: str, column: Any) -> Items:
    if os.path.exists(path) and Path(path).suffix.lower() in _PARQUET_SUFFIXES:
        return _read_parquet(path, column)
    if os.path.exists(path) and not os.path.isdir(path):
        return Items(_select_all(_read_manifest(program, path), column))
    paths = _list_files(path)
    if column is not None:
        fix = "remove column, or name one table; a directory of Parquet files must end in .parquet"
        raise InvalidError(f"the items of {path} are files, without columns", fix, field="column")
    size = sum(map(os.path.getsize, paths))
    if size > _bundle.BYTES_MAX:
        message = f"{path} has {size >> 20} MiB, and an upload at most {_bundle.BYTES_MAX >> 20}"
        raise InvalidError(message, _REMOTE_FIX, field="items")
    # The function may take a label from the name of a file's directory.
    files = [(os.path.abspath(file).lstrip("/"), Path(file).read_bytes()) for file in paths]
    return Items(files, "files", paths)


def _read_manifest(program: Program, path: str) -> list[Any]:
    return [json.loads(line) for line in program.lines("items", "--", path)]


def _read_parquet(path: str, column: Any) -> Items:
    try:
        parquet = importlib.import_module("pyarrow.parquet")
    except ImportError as error:
        message = f"cannot read {path}: {error}"
        raise InvalidError(message, "pip install pyarrow", field="items") from error
    try:
        dataset = parquet.ParquetDataset(path)
        stored_index = (dataset.schema.pandas_metadata or {}).get("index_columns", [])
        names = [name for name in dataset.schema.names if name not in stored_index]
        if column is not None:
            _check_column(column, names)
            names = [column]
        table = dataset.read(names, use_pandas_metadata=True)
        values = _select_all(table.select(names).to_pylist(), column)
    except InvalidError:
        raise
    except (ValueError, OSError) as error:
        raise InvalidError(f"cannot read {path} as Parquet: {error}", field="items") from error
    has_index = stored_index and importlib.util.find_spec("pandas")
    return Items(values, index=table.to_pandas().index if has_index else None)


def _list_files(path: str) -> list[str]:
    """The files below a directory, or those that match a pattern, sorted."""
    if os.path.isdir(path):
        paths, skipped = _walk(path)
        if skipped:
            print(
                f"warning: items: skipped {len(skipped)} hidden entries, special files or symlinks "
                f"to directories, such as {skipped[0]}",
                file=sys.stderr,
            )
    else:
        paths = list(filter(os.path.isfile, glob.glob(path, recursive=True)))
    if not paths:
        fix = f"check the path; {_REMOTE_FIX}"
        raise InvalidError(f"cannot read items: found no file at {path}", fix, field="items")
    return sorted(set(paths), key=lambda file: file.split("/"))


def _walk(directory: str) -> tuple[list[str], list[str]]:
    """The files below a directory, and the entries that batch scoring skips."""
    paths, skipped = [], []
    for entry in list(os.scandir(directory)):
        is_hidden = entry.name.startswith(".")
        if entry.is_file() and not is_hidden:
            paths.append(entry.path)
        elif entry.is_dir(follow_symlinks=False) and not is_hidden:
            inner_paths, inner_skipped = _walk(entry.path)
            paths += inner_paths
            skipped += inner_skipped
        else:
            skipped.append(entry.path)
    return paths, skipped


def _check_column(column: Any, names: list[Any]) -> None:
    if column not in names:
        message = f"the items have no column {column!r}"
        raise InvalidError(message, f"use one of {names}", field="column")


def _select_all(values: list[Any], column: Any) -> list[Any]:
    selected: list[Any] = []
    try:
        for value in values:
            selected.append(select(value, column))
    except LookupError as error:
        message = f"cannot use items[{len(selected)}]: {error}"
        raise InvalidError(message, "correct or remove column", field="column") from None
    return selected
