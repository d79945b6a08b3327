"""The worker of `score`, which speaks the batch scoring protocol (docs/batch-scoring.md).

If the caller has read the items, they are in the bundle, and the protocol carries their positions.
So an item can have any type and size.
"""

from __future__ import annotations

import functools
import json
import os
import sys
import tempfile
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, TextIO

from .._function import _loader
from . import _values
from ._rows import is_instance, is_ordered, rows, rows_of_columns

# The error of each failed item is stored, and may quote a whole item.
_ERROR_LENGTH_MAX = 2000


def main() -> None:
    requests, replies = _take_standard_streams()
    settings = _loader.load("settings")
    load_failure = None
    try:
        function = _load_function()
    except Exception as error:  # noqa: BLE001
        # After an exit, the model would be loaded again for each item that is tried.
        load_failure = f"cannot load the function: {_report(error)}"
    for line in requests:
        request = json.loads(line)
        reply = {"error": load_failure} if load_failure else _score(function, request, settings)
        print(json.dumps({"id": request["id"], **reply}), file=replies, flush=True)


def unwrap(function: Any) -> Any:
    """The function, class or object inside of any `functools.partial`."""
    return unwrap(function.func) if isinstance(function, functools.partial) else function


def select(item: Any, column: Any) -> Any:
    """The value of a row in `column`, or the whole item if that is None."""
    if column is None:
        return item
    if not isinstance(item, Mapping):
        raise LookupError(f"it is a {type(item).__name__}, and has no columns")  # noqa: TRY004
    if column not in item:
        raise LookupError(f"it has no column {column!r}, only {list(item)}")
    return item[column]


def _take_standard_streams() -> tuple[TextIO, TextIO]:
    """Moves the protocol out of reach of the user's code, its libraries and its subprocesses."""
    requests, replies = os.fdopen(os.dup(0), encoding="utf-8"), os.fdopen(os.dup(1), "w")
    with open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), 0)
    os.dup2(2, 1)
    sys.stdout = os.fdopen(1, "w", buffering=1, errors="backslashreplace", closefd=False)
    return requests, replies


def _load_function() -> Callable[[list[Any]], Any]:
    function: Callable[..., Any] = _loader.load("function")
    if isinstance(unwrap(function), type):
        # All workers must build the same model.
        _loader.seed(0)
        function = function()
    if is_instance(unwrap(function), "transformers.pipelines.base", "Pipeline"):
        # Some pipelines, such as fill-mask, return no outer list for a list of one item.
        return lambda items: function(items) if len(items) > 1 else function(items * 2)[:1]
    return function


def _score(
    function: Callable[[list[Any]], Any], request: dict[str, Any], settings: dict[str, Any]
) -> dict[str, Any]:
    try:
        with _items(request["items"], settings) as items:
            results = _split(function(items), len(request["items"]))
        return {"results": [_values.encode(result) for result in results]}
    except Exception as error:  # noqa: BLE001
        return {"error": _report(error)}


@contextmanager
def _items(entries: list[Any], settings: dict[str, Any]) -> Iterator[list[Any]]:
    """The items for the entries of a request. A file exists until its batch is scored."""
    if settings["kind"] == "remote":
        _loader.seed(_checksum(entries))
        yield [select(entry, settings["column"]) for entry in entries]
        return
    positions = [entry[0] if isinstance(entry, list) else entry for entry in entries]
    places = [divmod(position, settings["chunk_size"]) for position in positions]
    # Nothing is cached, since the function may change an item that is later retried.
    chunks = {chunk: _loader.load(f"items-{chunk}") for chunk in dict(places)}
    items = [chunks[chunk][offset] for chunk, offset in places]
    _loader.seed(positions[0])
    if settings["kind"] == "values":
        yield items
        return
    with tempfile.TemporaryDirectory(dir=os.environ["YARD_JOB_TEMP"]) as directory:
        yield [_write_file(os.path.join(directory, name), content) for name, content in items]


def _checksum(entries: list[Any]) -> int:
    return zlib.crc32(json.dumps(entries).encode())


def _write_file(path: str, content: bytes) -> str:
    os.makedirs(os.path.dirname(path), exist_ok=True)
    with open(path, "wb") as file:
        file.write(content)
    return path


def _split(returned: Any, count: int) -> list[Any]:
    """A result per item, from the return value for `count` items."""
    if isinstance(returned, Mapping) and returned:
        columns = {
            name: _one_per_item(column, count, f"the function's result[{name!r}]")
            for name, column in returned.items()
        }
        return rows_of_columns(columns, count)
    if isinstance(returned, tuple):
        # A pair of columns would pass for the results of two items.
        raise TypeError("the function returned a tuple; return a list, or a dict of columns")
    return _one_per_item(returned, count, "the function's result")


def _one_per_item(values: Any, count: int, label: str) -> list[Any]:
    rule = "the function gets a list of items, and must return one result per item"
    if not is_ordered(values):
        raise TypeError(f"{label} is a single {type(values).__name__}; {rule}")
    results = rows(values)
    if len(results) != count:
        raise ValueError(f"{label} has {len(results)} values for {count} items; {rule}")
    if _is_reordered(values):
        _warn_of_order()
    return results


def _is_reordered(values: Any) -> bool:
    """Whether a pandas object has the default index in another order, as after `sort_values`."""
    if not any(is_instance(values, "pandas", name) for name in ["DataFrame", "Series"]):
        return False
    index, positions = values.index, list(range(len(values)))
    return index.dtype == "int64" and list(index) != positions and sorted(index) == positions


@functools.cache
def _warn_of_order() -> None:
    _loader.note(
        "warning: the function returned reordered pandas rows, but results are matched to items by "
        "position\n  fix: call .sort_index() to restore the order of the items, or "
        ".reset_index(drop=True) if the order is right"
    )


def _report(error: Exception) -> str:
    """Logs the traceback, and returns a summary."""
    print(_loader.describe(error), file=sys.stderr)
    return f"{type(error).__name__}: {error}"[:_ERROR_LENGTH_MAX]
