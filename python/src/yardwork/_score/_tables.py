"""Reads a table piece by piece, at the caller or on a node. This module is part of the bundle.

**Invariant:** the types of a batch's columns are those of the whole table. So a table is scanned
once before its first batch is scored, and the `facts` of that scan go to the workers.
"""

from __future__ import annotations

import glob
import importlib
import importlib.util
import os
from collections.abc import Iterator
from typing import Any

from . import _csv, _pieces
from ._rows import choose_columns

PARQUET_SUFFIXES = (".parquet", ".pq", ".parq")
_PIECE_BYTES = 4 << 20
_PIECE_ROWS_MAX = 1 << 14


def is_parquet(path: str) -> bool:
    return path.rstrip("/").lower().endswith(PARQUET_SUFFIXES)


def piece_rows(row_count: int, size_bytes: int, as_frames: bool) -> int:
    """The rows per piece of a table. A worker loads whole pieces for each batch."""
    limit = _PIECE_ROWS_MAX if as_frames else _csv.TEXT_ROWS
    return min(_PIECE_BYTES * row_count // (size_bytes + 1) + 1, limit)


def open_table(path: str, wanted: list[Any] | None, as_frames: bool) -> Table | None:
    """The table at a path, or None if the items at that path are files or those of a manifest.

    Parquet and compressed CSV are always tables. Plain CSV is one `as_frames`, and the files of a
    directory or pattern are its shards if the call names columns.
    """
    has_columns = as_frames or wanted is not None
    if os.path.exists(path) and is_parquet(path):
        return ParquetTable(path, wanted, as_frames)
    if os.path.exists(path) and not os.path.isdir(path):
        if _csv.is_compressed(path) or (as_frames and _csv.is_csv(path)):
            return CsvTable([path], wanted, as_frames)
        if as_frames:
            raise ValueError("columns needs a CSV, TSV or Parquet file; read others with pandas")
        return None
    if not has_columns:
        return None
    paths = _shards(path)
    if not paths:
        raise FileNotFoundError(f"found no file at {path}")
    if all(map(is_parquet, paths)):
        return ParquetTable(paths, wanted, as_frames)
    if all(map(_csv.is_csv, paths)):
        return CsvTable(paths, wanted, as_frames)
    raise LookupError(
        f"the items of {path} are files, without columns: shards must be all Parquet or all CSV"
    )


class Table:
    """A table of one or more *parts*, each of which can be read without the ones before it."""

    def __init__(self, paths: list[str], as_frames: bool) -> None:
        self.paths, self.as_frames = paths, as_frames
        # The number of rows in each part. For CSV, it is known only after `scan`.
        self.counts: list[int] = []
        # `range` is the start, step and name of an index that no column holds. `nullable` and
        # `categories` describe Arrow columns by their number, and `dtypes` CSV columns by name.
        self.facts: dict[str, Any] = {"range": (0, 1, None)}
        # A pandas index other than the default one, after `scan`.
        self.index: Any = None

    def scan(self, *, needs_values: bool) -> Iterator[Any]:
        """Completes the attributes. With `needs_values`, this yields all pieces."""
        raise NotImplementedError

    def pieces(self, part: int) -> Iterator[Any]:
        raise NotImplementedError

    def files(self) -> list[tuple[str, int]]:
        """The name and size of each file, which are the same on all nodes."""
        return [(os.path.basename(path), os.path.getsize(path)) for path in self.paths]


class CsvTable(Table):
    """Each file is a part."""

    def __init__(self, paths: list[str], wanted: list[Any] | None, as_frames: bool) -> None:
        super().__init__(paths, as_frames)
        self._wanted = wanted

    def scan(self, *, needs_values: bool) -> Iterator[Any]:
        """If this adds `dtypes` to the facts, it has yielded other types, and must be repeated."""
        kinds: dict[str, set[str]] = {}
        self.counts = []
        for part, path in enumerate(self.paths):
            self.counts.append(0)
            for piece in self.pieces(part):
                if kinds and list(piece) != list(kinds):
                    raise ValueError(f"{path} has the columns {list(piece)}, not {list(kinds)}")
                for name, column in piece.items():
                    kind = _csv.kind_of(column) if self.as_frames else "text"
                    kinds.setdefault(name, set()).add(kind)
                self.counts[-1] += _pieces.length(piece)
                yield piece
        mixed = {name: _csv.common_dtype(found) for name, found in kinds.items() if len(found) > 1}
        if mixed:
            self.facts.setdefault("dtypes", mixed)

    def pieces(self, part: int) -> Iterator[Any]:
        path, dtypes = self.paths[part], self.facts.get("dtypes", {})
        try:
            if self.as_frames:
                yield from filter(len, _csv.frame_pieces(path, self._wanted, dtypes))
            else:
                yield from _csv.text_pieces(path, self._wanted)
        except (ImportError, LookupError):
            raise
        except Exception as error:  # Each decompressor has exceptions of its own.
            raise ValueError(f"{os.path.basename(path)}: {str(error).strip()}") from error


class ArrowTable(Table):
    """A table in memory, which is one part."""

    def __init__(self, table: Any, wanted: list[Any] | None, as_frames: bool) -> None:
        super().__init__([], as_frames)
        self._table, self.counts = table, [len(table)]
        self._choose(table.schema, wanted)

    def scan(self, *, needs_values: bool) -> Iterator[Any]:
        arrow = importlib.import_module("pyarrow")
        types = arrow.types
        checks = [types.is_integer, types.is_boolean, types.is_dictionary] * self.as_frames
        varying = {
            name: number
            for number, name in enumerate(self._names)
            if any(check(self._schema.field(name).type) for check in checks)
        }
        names = [*(self._names if needs_values else varying), *self._index_names]
        nullable: set[int] = set()
        categories: dict[int, dict[Any, None]] = {}
        dictionaries: dict[int, Any] = {}
        index_pieces = []
        for part in range(len(self.counts) if names or needs_values else 0):
            for piece in self._read(part, names):
                for name, number in varying.items():
                    column = piece[name].combine_chunks()
                    if not types.is_dictionary(column.type):
                        nullable.update([number] if column.null_count else [])
                    elif not column.dictionary.equals(dictionaries.get(number, arrow.nulls(0))):
                        dictionaries[number] = column.dictionary
                        found = dict.fromkeys(column.dictionary.to_pylist())
                        categories.setdefault(number, {}).update(found)
                if self._index_names:
                    index_pieces.append(piece.select(self._index_names))
                if needs_values:
                    yield piece if self.as_frames else piece.select(self._names)
        self.facts["nullable"] = sorted(nullable)
        self.facts["categories"] = {number: list(found) for number, found in categories.items()}
        self._find_index(index_pieces)

    def pieces(self, part: int) -> Iterator[Any]:
        return self._read(part, [*self._names, *self._index_names * self.as_frames])

    def _choose(self, schema: Any, wanted: list[Any] | None) -> None:
        stored = (schema.pandas_metadata or {}).get("index_columns", [])
        self._schema = schema
        self._index_names = [name for name in stored if name in schema.names]
        self._names = choose_columns(wanted, [name for name in schema.names if name not in stored])
        if self._index_names:
            del self.facts["range"]
        elif stored and isinstance(index := stored[0], dict):
            # The first shard's range does not describe a table of several shards.
            labels = range(index["start"], index["stop"], index["step"])
            if len(labels) == sum(self.counts):
                self.facts["range"] = (labels.start, labels.step, index["name"])

    def _find_index(self, pieces: list[Any]) -> None:
        if not importlib.util.find_spec("pandas"):
            return
        if pieces:
            self.index = importlib.import_module("pyarrow").concat_tables(pieces).to_pandas().index
        elif self.facts.get("range", (0, 1, None)) != (0, 1, None):
            start, step, name = self.facts["range"]
            stop = start + step * sum(self.counts)
            self.index = importlib.import_module("pandas").RangeIndex(start, stop, step, name=name)

    def _read(self, part: int, names: list[str]) -> Iterator[Any]:
        table = self._table.select(names)
        size = piece_rows(len(table), table.nbytes, self.as_frames)
        return (table.slice(start, size) for start in range(0, len(table), size))


class ParquetTable(ArrowTable):
    """Each row group is a part."""

    def __init__(self, source: str | list[str], wanted: list[Any] | None, as_frames: bool) -> None:
        try:
            dataset = importlib.import_module("pyarrow.parquet").ParquetDataset(source)
            self._parts = [
                (fragment, group) for fragment in dataset.fragments for group in fragment.row_groups
            ]
        except (ValueError, OSError) as error:
            raise ValueError(f"cannot open it as Parquet: {error}") from error
        Table.__init__(self, list(dataset.files), as_frames)
        self.counts = [group.num_rows for _, group in self._parts]
        self._choose(dataset.schema, wanted)

    def _read(self, part: int, names: list[str]) -> Iterator[Any]:
        """Arrow's own scanner reads so far ahead that its memory grows with the file."""
        arrow, datasets = map(importlib.import_module, ["pyarrow", "pyarrow.dataset"])
        fragment, group = self._parts[part]
        # A directory such as `year=2026` is a column of the files in it.
        keys = datasets.get_partition_keys(fragment.partition_expression)
        schema = arrow.schema(map(self._schema.field, names), self._schema.metadata)
        with importlib.import_module("pyarrow.parquet").ParquetFile(
            fragment.path, metadata=fragment.metadata, buffer_size=1 << 16, pre_buffer=False
        ) as file:
            stored = [name for name in names if name in fragment.physical_schema.names]
            size = piece_rows(group.num_rows, group.total_byte_size, self.as_frames)
            for batch in file.iter_batches(size, [group.id], stored, use_threads=False):
                columns = [
                    batch[name] if name in stored else arrow.repeat(keys.get(name), len(batch))
                    for name in names
                ]
                yield arrow.table(list(map(_cast, columns, schema.types)), schema=schema)


def _cast(column: Any, kind: Any) -> Any:
    if column.type == kind:
        return column
    if importlib.import_module("pyarrow").types.is_dictionary(kind):
        column = column.cast(kind.value_type).dictionary_encode()
    return column.cast(kind)


def _shards(path: str) -> list[str]:
    """The files of a directory or pattern, sorted, without markers such as Spark's `_SUCCESS`."""
    pattern = os.path.join(glob.escape(path), "**") if os.path.isdir(path) else path
    paths = {file for file in glob.glob(pattern, recursive=True) if os.path.isfile(file)}
    markers = {"_SUCCESS", "_metadata", "_common_metadata"}
    shards = (file for file in paths if os.path.basename(file) not in markers)
    return sorted(shards, key=lambda file: file.split("/"))
