"""Splits tables into rows without changing their values. This module is part of the bundle."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from .._function._yielded import take


def is_instance(value: object, module: str, name: str) -> bool:
    """Like `isinstance`, for a class of an optional package, which this does not import."""
    return module in sys.modules and isinstance(value, getattr(sys.modules[module], name))


def is_pandas(value: object) -> bool:
    return is_instance(value, "pandas", "DataFrame") or is_instance(value, "pandas", "Series")


def is_frame(value: object) -> bool:
    return is_instance(value, "pandas", "DataFrame") or is_instance(value, "polars", "DataFrame")


def is_ordered(value: object) -> bool:
    """Whether iterating over a value yields separate items in a meaningful order."""
    is_scalar = isinstance(value, (str, bytes, bytearray)) or getattr(value, "ndim", 1) == 0
    # `Iterable` does not cover classes with only `__getitem__`, such as PyTorch's datasets.
    is_iterable = isinstance(value, Iterable) or (
        hasattr(value, "__len__") and hasattr(value, "__getitem__")
    )
    return is_iterable and not is_scalar and not isinstance(value, (Mapping, set, frozenset))


def rows(values: Any) -> list[Any]:
    """The elements of a sequence, or a dict per row of a pandas, Arrow or Polars table."""
    if is_instance(values, "pandas", "DataFrame"):
        check_unique(list(values.columns))
        # `to_dict` would replace `pandas.NA`, and `iterrows` would convert integers to floats.
        return rows_of_columns({name: list(column) for name, column in values.items()}, len(values))
    if is_instance(values, "polars", "DataFrame"):
        return list(values.to_dicts())
    if hasattr(values, "to_pylist"):
        return list(values.to_pylist())
    check_not_names(values)
    return take(values)


def check_not_names(values: Any) -> None:
    """Fails if iterating over a table yields the names of its columns, as with Dask."""
    names: Any = getattr(values, "columns", None)
    if not is_ordered(names) or isinstance(values, Iterator):
        return
    names = list(map(repr, names))
    if names == list(map(repr, itertools.islice(values, len(names) + 1))):
        library = type(values).__module__.partition(".")[0]
        raise ValueError(
            f"a {type(values).__name__} of {library} yields the names of its columns, not its "
            "rows; convert it to pandas, as with .compute(), or save it as Parquet"
        )


def rows_of_columns(columns: Mapping[Any, Sequence[Any]], count: int) -> list[dict[Any, Any]]:
    cells = zip(*columns.values(), strict=True) if columns else [()] * count
    return [dict(zip(columns, row, strict=True)) for row in cells]


def select(item: Any, column: Any) -> Any:
    """The value of a row in `column`, or the whole item if that is None."""
    if column is None:
        return item
    if not isinstance(item, Mapping):
        raise LookupError(f"it is a {type(item).__name__}, and has no columns")  # noqa: TRY004
    if column not in item:
        raise LookupError(f"it has no column {column!r}, only {list(item)}")
    return item[column]


def choose_columns(wanted: list[Any] | None, names: list[Any]) -> list[Any]:
    """The `wanted` columns of a table, or all. Raises `LookupError` if one is missing."""
    for name in wanted or []:
        if name not in names:
            raise LookupError(f"the items have no column {name!r}, only {names}")
    check_unique([name for name in names if wanted is None or name in wanted])
    return names if wanted is None else wanted


def check_unique(names: list[Any]) -> None:
    if len(set(names)) < len(names):
        repeated = next(name for name in names if names.count(name) > 1)
        raise ValueError(f"the table has several columns named {repeated!r}")
