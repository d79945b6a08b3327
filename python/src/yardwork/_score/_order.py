"""Finds the row of each item in a table that the function has returned.

This module is part of the bundle.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from ._rows import is_frame, is_instance, is_pandas, rows

# Where a table is in the return value: the name of a column in a dict, or nothing.
Key = tuple[Any, ...]
# The row of each item. A range means that nothing speaks against the order of the items, and None
# that the order is unknown.
Order = list[int] | range | None


@dataclass
class Checks:
    """Further calls of the function, which show what an index means."""

    # Calls the function on some rows of the batch. With True, those get the default index.
    call: Callable[[slice, bool], Any]
    # The checks that the function has passed in this process.
    passed: set[tuple[str, Key]]

    def labels_items(self, key: Key, row: int, label: Any) -> bool:
        """Whether the item `row` alone gets `label`. Otherwise the index is another table's."""
        if ("labels", key) not in self.passed:
            with suppress(Exception):
                if list(self._table(key, slice(row, row + 1), False).index) == [label]:
                    self.passed.add(("labels", key))
        return ("labels", key) in self.passed

    def keeps_order(self, key: Key, values: Any) -> bool:
        """Whether `values` are in order, which an index with repeated labels does not show."""
        # Each batch is checked, since an earlier one may have been sorted already. A function that
        # needs its own index is trusted, as pandas would trust it.
        with suppress(Exception):
            numbered = self._table(key, slice(None), True)
            if list(numbered.index) != list(range(len(values))):
                return False
            # `sort_index` restores the order of numbered rows, but not of those with one label.
            if _is_reordered(list(map(repr, rows(values))), list(map(repr, rows(numbered)))):
                return False
        return True

    def _table(self, key: Key, part: slice, resets_index: bool) -> Any:
        returned = self.call(part, resets_index)
        return returned[key[0]] if key else returned


def find_order(values: Any, items: Any, key: Key, checks: Checks) -> Order:
    """`values` is a pandas or Polars object with as many rows as there are `items`."""
    order = _order_by_index(values, items, key, checks) if is_pandas(values) else range(0)
    return None if isinstance(order, range) and _has_reordered_column(values, items) else order


def _order_by_index(values: Any, items: Any, key: Key, checks: Checks) -> Order:
    index = values.index
    positions, names = range(len(items)), list(index.names)
    is_new = is_instance(index, "pandas", "RangeIndex") and (index.start, index.step) == (0, 1)
    if is_new and names == [None]:
        return positions
    columns = _names(items)
    if all(name is not None and name in columns for name in names):
        keys = [_column(items, name) for name in names]
        own = keys[0] if len(keys) == 1 else list(zip(*keys, strict=True))
    elif is_pandas(items) and index.equals(items.index):
        return positions if index.is_unique or checks.keeps_order(key, values) else None
    else:
        own = list(items.index) if is_pandas(items) else [] if is_frame(items) else items
    labels = list(index)
    order = _match(labels, own)
    by_position = _match(labels, list(positions)) if names == [None] else None
    if order is None and isinstance(by_position, list):
        # The function has numbered the items itself, so an item alone has the number 0.
        row = next(row for row in positions if labels[row] != 0)
        return by_position if checks.labels_items(key, row, 0) else None
    if order is None:
        is_a_column = (_match(labels, _column(items, name)) == positions for name in columns)
        return positions if by_position or index.nunique() == 1 or any(is_a_column) else None
    if by_position not in (None, order) and not is_pandas(items):
        return None
    if isinstance(order, list):
        row = next(row for row in positions if order[row] != row)
        return order if checks.labels_items(key, row, own[row]) else None
    return order


def _match(labels: list[Any], keys: list[Any]) -> Order:
    """The place of each key among `labels`, if they are the same values."""
    # An array or `pandas.NA` cannot be compared, and a list cannot be hashed.
    with suppress(TypeError, ValueError, KeyError, RuntimeError):
        if labels == keys:
            return range(len(keys))
        places = {label: place for place, label in enumerate(labels)}
        order = [places[key] for key in keys]
        if len(set(order)) == len(labels):
            return order
    return None


def _has_reordered_column(values: Any, items: Any) -> bool:
    """Whether a table repeats a column of the items in another order, as after a join."""
    names = _names(items) if is_frame(values) else []
    for name in [name for name in names if name in values.columns]:
        found, given = list(values[name]), _column(items, name)
        with suppress(TypeError, ValueError, RuntimeError):
            if _is_reordered(found, given):
                return True
    return False


def _is_reordered(found: list[Any], given: list[Any]) -> bool:
    return found != given and Counter(found) == Counter(given)


def _names(items: Any) -> list[Any]:
    if is_frame(items):
        return list(items.columns)
    return list(items[0]) if all(isinstance(item, Mapping) for item in items) else []


def _column(items: Any, name: Any) -> list[Any]:
    return list(items[name]) if is_frame(items) else [item.get(name) for item in items]
