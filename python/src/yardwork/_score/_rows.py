"""Splits tables into rows without changing their values. This module is part of the bundle."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Any


def is_instance(value: object, module: str, name: str) -> bool:
    """Like `isinstance`, for a class of an optional package, which this does not import."""
    return module in sys.modules and isinstance(value, getattr(sys.modules[module], name))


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
        if repeated := list(values.columns[values.columns.duplicated()]):
            raise ValueError(f"the DataFrame has several columns named {repeated[0]!r}")
        # `to_dict` would replace `pandas.NA`, and `iterrows` would convert integers to floats.
        return rows_of_columns({name: list(column) for name, column in values.items()}, len(values))
    if is_instance(values, "polars", "DataFrame"):
        return list(values.to_dicts())
    return list(values.to_pylist() if hasattr(values, "to_pylist") else values)


def rows_of_columns(columns: Mapping[Any, Sequence[Any]], count: int) -> list[dict[Any, Any]]:
    return [{name: column[row] for name, column in columns.items()} for row in range(count)]
