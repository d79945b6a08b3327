"""The return value of `score`."""

from __future__ import annotations

import importlib
from collections.abc import Iterable, Mapping
from typing import Any


class FailedItem(dict[str, str]):
    """Takes the place of a failed item's result. It is the row `{"error": ...}` for pandas."""

    def __init__(self, error: str) -> None:
        super().__init__(error=error)

    @property
    def error(self) -> str:
        return self["error"]

    def __repr__(self) -> str:
        return f"FailedItem({self.error!r})"


class Scores(list[Any]):
    """A list with the result of each item, in order. A failed item has a `FailedItem`."""

    def __init__(self, results: Iterable[Any] = (), index: Any = None) -> None:
        """`index` is a pandas index, a list of paths, or None."""
        super().__init__(results)
        self._index = index

    @property
    def errors(self) -> dict[int, str]:
        """The error of each failed item, by its position."""
        return {row: value.error for row, value in enumerate(self) if isinstance(value, FailedItem)}

    @property
    def paths(self) -> list[str] | None:
        """The path of each item, if the items were the files of a directory or a pattern."""
        return list(self._index) if isinstance(self._index, list) else None

    def to_pandas(self) -> Any:
        """A DataFrame with the index of the items, or with their paths as its index.

        It has a column per key if the results are dicts, and otherwise the column `result`. If
        items have failed, the column `error` is added.
        """
        pandas = importlib.import_module("pandas")
        frame = pandas.DataFrame(
            {name: _series(pandas, cells, len(self)) for name, cells in _columns(self).items()},
            index=range(len(self)),
        )
        if self._index is not None:
            frame.index = pandas.Index(self._index, name="path") if self.paths else self._index
        return frame


def _columns(values: list[Any]) -> dict[Any, dict[int, Any]]:
    """The cells of each column, by row."""
    results = {row: value for row, value in enumerate(values) if not isinstance(value, FailedItem)}
    columns: dict[Any, dict[int, Any]] = {}
    if all(isinstance(result, Mapping) for result in results.values()):
        for row, result in results.items():
            for name, value in result.items():
                columns.setdefault(name, {})[row] = value
    else:
        columns["result"] = results
    if len(results) < len(values):
        name = "error"
        while name in columns:
            name = f"yard_{name}"
        columns[name] = {row: value.error for row, value in enumerate(values) if row not in results}
    return columns


def _series(pandas: Any, cells: dict[int, Any], count: int) -> Any:
    """By default, pandas would turn None into NaN, and integers next to a gap into floats."""
    numpy = importlib.import_module("numpy")
    index = range(count) if len(cells) == count else list(cells)
    values = list(cells.values())
    kinds = set(map(type, values))
    if (numbers := _numbers(numpy, values, kinds)) is not None:
        series = pandas.Series(numbers, index=index)
    else:
        series = pandas.Series(numpy.fromiter(values, object, len(values)), index, dtype=object)
        if len(kinds - {type(pandas.NaT)}) == 1:
            series = series.infer_objects()
    if len(cells) < count and series.dtype.kind in "iub":
        series = series.convert_dtypes()
    return series.reindex(range(count))


def _numbers(numpy: Any, values: list[Any], kinds: set[type]) -> Any:
    """An array of numbers of any types, as from `max(0, x)`; None unless it has them exactly."""
    integers = {kind for kind in kinds if kind is int or issubclass(kind, numpy.integer)}
    floats = {kind for kind in kinds if kind is float or issubclass(kind, numpy.floating)}
    if not kinds or kinds != integers | floats or numpy.timedelta64 in kinds:
        return None
    numbers = numpy.array(values)
    if numbers.dtype.kind == "f" and integers:
        pairs = zip(values, numbers.tolist(), strict=True)
        if any(type(value) in integers and int(value) != number for value, number in pairs):
            return None
    return numbers if numbers.dtype.kind in "iuf" else None
