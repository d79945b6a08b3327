"""Streams a CSV or TSV file, which may be compressed. This module is part of the bundle."""

from __future__ import annotations

import codecs
import csv
import importlib
import io
import re
from collections.abc import Iterator
from typing import IO, Any

from ._rows import choose_columns

# The module that opens each kind of compressed file.
_COMPRESSIONS = {"gz": "gzip", "bz2": "bz2", "xz": "lzma", "zst": "pyarrow"}
_NAME = re.compile(rf"\.(csv|tsv|tab)(?:\.({'|'.join(_COMPRESSIONS)}))?$", re.IGNORECASE)
_FIELD_LENGTH_MAX = 1 << 20
_FRAME_CELLS = 1 << 19
_FRAME_ROWS_MAX = 1 << 14
TEXT_ROWS = 1024


def is_csv(path: str) -> bool:
    return bool(_NAME.search(path))


def is_compressed(path: str) -> bool:
    return is_csv(path) and path.lower().rpartition(".")[2] in _COMPRESSIONS


def text_pieces(path: str, wanted: list[Any] | None) -> Iterator[dict[str, list[str]]]:
    """Columns of strings, as `yard items` reads a file that is not compressed."""
    records = _filled_records(path, strict=True)
    _, header = next(records, (0, []))
    names = [name.strip() or f"Unnamed: {number}" for number, name in enumerate(header)]
    places = {name: names.index(name) for name in choose_columns(wanted, names)}
    piece: dict[str, list[str]] = {name: [] for name in places}
    count = 0
    for count, (line, record) in enumerate(records, 1):
        if len(record) != len(names):
            problem = f"the number of values is {len(record)}, but the header has {len(names)}"
            raise ValueError(f"line {line}: {problem}")
        for name, place in places.items():
            piece[name].append(record[place])
        if count % TEXT_ROWS == 0:
            yield piece
            piece = {name: [] for name in places}
    if count % TEXT_ROWS:
        yield piece


def frame_pieces(path: str, wanted: list[Any] | None, dtypes: dict[str, str]) -> Iterator[Any]:
    """DataFrames from `pandas.read_csv`. `dtypes` are from `common_dtype`."""
    pandas = importlib.import_module("pandas")
    file, separator, _ = _open(path)
    with file:
        names = list(pandas.read_csv(file, sep=separator, nrows=0))
    chosen = choose_columns(wanted, names)
    if len(names) == 1:
        # pandas skips an empty cell of such a table without a warning.
        for _ in _filled_records(path, strict=False):
            pass
    # A column of Booleans with gaps has no type that `read_csv` takes.
    objects = {name: dtype for name, dtype in dtypes.items() if dtype == "object"}
    parsed = {name: dtype for name, dtype in dtypes.items() if name not in objects}
    size = min(_FRAME_CELLS // len(names) + 1, _FRAME_ROWS_MAX)
    with _open(path)[0] as file:
        # With `usecols`, pandas would accept rows that have too many values.
        for frame in pandas.read_csv(
            file, sep=separator, dtype=parsed, chunksize=size, low_memory=False
        ):
            if not isinstance(frame.index, pandas.RangeIndex) and len(frame):
                raise ValueError("the rows have more values than the header has names")
            yield frame[chosen].astype(objects) if objects else frame[chosen]


def kind_of(column: Any) -> str:
    """How pandas has parsed a column of one piece, for `common_dtype`."""
    if column.dtype.kind in "iub":
        return str(column.dtype.kind)
    first = column.first_valid_index()
    if first is None:
        return "empty"
    return "f" if column.dtype.kind == "f" else "b?" if type(column[first]) is bool else "text"


def common_dtype(kinds: set[str]) -> str:
    """The type that pandas gives a whole column, whose pieces have several `kinds`."""
    if kinds <= {"i", "u"}:
        return "uint64"
    if kinds <= {"i", "u", "f", "empty"}:
        return "float64"
    return "object" if kinds <= {"b", "b?", "empty"} else "str"


def _filled_records(path: str, *, strict: bool) -> Iterator[tuple[int, list[str]]]:
    """The header and the rows that have a value, each with the number of its last line."""
    width, skipped_line = 0, 0
    for line, record, text in _records(path, strict):
        if '"' in text or any(map(str.strip, record)):
            if skipped_line:
                raise ValueError(
                    f"line {skipped_line} has no value, so the results would not line up with the "
                    "file's rows; delete it, or pass a DataFrame"
                )
            width = width or len(record)
            yield line, record
        elif width == 1 or (width and len(record) > 1):
            skipped_line = skipped_line or line


def _records(path: str, strict: bool) -> Iterator[tuple[int, list[str], str]]:
    """Each record, with the number and the text of its last line."""
    file, separator, offset = _open(path)
    text = ""

    def lines() -> Iterator[str]:
        nonlocal text
        for text in file:  # noqa: UP028
            yield text

    csv.field_size_limit(max(csv.field_size_limit(), _FIELD_LENGTH_MAX))
    reader = csv.reader(lines(), delimiter=separator, strict=strict)
    with file:
        while True:
            first_line = reader.line_num + 1
            try:
                record = next(reader, None)
            except csv.Error as error:
                if separator != "\t" or reader.line_num > first_line or not text.count('"') > 1:
                    raise ValueError(f"line {first_line + offset}: {error}") from None
                # Many writers of TSV quote nothing, as in the cell `"Best" film`.
                record = text.rstrip("\n").split("\t")
            if record is None:
                return
            yield reader.line_num + offset, record, text


def _open(path: str) -> tuple[IO[str], str, int]:
    """The text from the header on, its separator, and the number of lines above the header."""
    with _open_bytes(path) as start:
        is_utf16 = start.read(2) in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
    encoding = "utf-16" if is_utf16 else "utf-8-sig"
    with io.TextIOWrapper(_open_bytes(path), encoding) as file:
        first_line = file.readline(_FIELD_LENGTH_MAX)
    file = io.TextIOWrapper(_open_bytes(path), encoding)
    if declared := re.fullmatch(r'"?sep=(.)"?\n', first_line, re.IGNORECASE):
        file.readline()
        return file, declared[1], 1
    name = _NAME.search(path)
    if name and name[1].lower() != "csv":
        return file, "\t", 0
    found = sorted(set(re.sub('"[^"]*"', "", first_line)) & set(",;\t"))
    if len(found) > 1:
        file.close()
        raise ValueError(f"the header uses both {found[0]!r} and {found[1]!r} as separators")
    return file, found[0] if found else ",", 0


def _open_bytes(path: str) -> Any:
    if not is_compressed(path):
        return open(path, "rb")
    name = _COMPRESSIONS[path.lower().rpartition(".")[2]]
    module = importlib.import_module(name)
    return module.input_stream(path, "zstd") if name == "pyarrow" else module.open(path, "rb")
