"""Splits the function's return value into a result per item. This module is part of the bundle.

**Invariant:** a result is never paired with an item by a guess. If the pairing is unknown, the
batch fails, and is then split until it is known, at the latest for a single item.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from operator import length_hint
from typing import Any

from .._function import _loader
from ._order import Checks, Key, find_order
from ._rows import check_unique, is_frame, is_instance, is_ordered, is_pandas, rows, rows_of_columns

RULE = "the function gets a batch of items, and must return one result per item"


class CountError(ValueError):
    """The number of results is not that of the items."""


def split(returned: Any, items: Any, checks: Checks) -> Any:
    """A list or a NumPy array with the result of each of `items`, a list or a DataFrame."""
    if isinstance(returned, Mapping) and returned:
        columns = {
            name: _one_per_item(column, items, (name,), checks) for name, column in returned.items()
        }
        return rows_of_columns(columns, len(items))
    if isinstance(returned, tuple):
        # A pair of columns would pass for the results of two items.
        raise TypeError("the function returned a tuple; return a list, or a dict of columns")
    return _one_per_item(returned, items, (), checks)


def may_be_columns(results: Any) -> bool:
    """Whether `results` could also be columns, since one of them has a value for each item."""
    for result in results[:8]:
        values = [result, *result.values()] if isinstance(result, Mapping) else [result]
        lengths = (length_hint(it) for it in values if is_ordered(it))
        # The rows of a DataFrame that was built from columns have their numbers as keys.
        is_numbered = isinstance(result, Mapping) and list(result) == list(range(len(results)))
        if is_numbered or len(results) in lengths:
            return True
    return False


@functools.cache
def warn_once(text: str) -> None:
    _loader.note(f"warning: {text}")


def _one_per_item(values: Any, items: Any, key: Key, checks: Checks) -> Any:
    label = "the function's result" + "".join(f"[{name!r}]" for name in key)
    if not is_ordered(values):
        raise TypeError(f"{label} is a single {type(values).__name__}; {RULE}")
    results = _elements(values, keeps_dtypes=is_frame(items))
    if len(results) != len(items):
        raise CountError(f"{label} has {len(results)} values for {len(items)} items; {RULE}")
    if len(items) == 1 or not (is_pandas(values) or is_frame(values)):
        return results
    order = find_order(values, items, key, checks)
    if isinstance(order, list):
        return [results[row] for row in order]
    if order is None:
        warn_once(
            "the function returned rows that cannot be matched to its items, so batches were split "
            "until they could, which is slow\n  fix: restore the order of the items, as with "
            ".sort_index() on a unique index, or call .reset_index(drop=True) if the order is right"
        )
        raise ValueError(f"the rows of {label} cannot be matched to the items")
    return results


def _elements(values: Any, keeps_dtypes: bool) -> Any:
    if is_instance(values, "numpy", "ndarray") and type(values).__name__ == "ndarray":
        return values
    if keeps_dtypes and is_instance(values, "pandas", "Series"):
        is_narrow = values.dtype.kind in "iuf" and getattr(values.dtype, "itemsize", 8) < 8
        is_numpy = is_instance(values.dtype, "numpy", "dtype")
        return values.to_numpy() if is_narrow and is_numpy else list(values)
    if keeps_dtypes and is_instance(values, "pandas", "DataFrame"):
        check_unique(list(values.columns))
        columns = {name: _elements(column, keeps_dtypes) for name, column in values.items()}
        return rows_of_columns(columns, len(values))
    return rows(values)
