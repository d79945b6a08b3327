"""Lists the items of an iterator that may reuse an object, such as a dict or a NumPy buffer.

It is part of each bundle, since the function of `score` may return such an iterator.
"""

from __future__ import annotations

import io
import itertools
import pickle
import sys
from collections.abc import Iterable, Iterator
from types import FunctionType, ModuleType
from typing import Any

import cloudpickle

from ._pickles import SCALARS

_STORED = (list, tuple, range, str, bytes, set, frozenset, dict, itertools.repeat)


def is_stored(items: object) -> bool:
    """Whether iterating runs no code that could change an earlier item."""
    is_array = hasattr(items, "__array__") or hasattr(items, "to_pylist")
    return type(items) in _STORED or (is_array and not isinstance(items, Iterator))


def take(items: Iterable[Any]) -> list[Any]:
    """`list(items)`, but an item that changes after it was yielded becomes a copy from that time.

    The other items keep their identity, so an object that they share is still sent only once.
    """
    if is_stored(items):
        return list(items)
    values: list[Any] = []
    pickles, pickler = {}, _Pickler()
    for item in items:
        if type(item) in (dict, list, tuple) and _is_flat(item):
            item = type(item)(item)
        elif type(item) not in SCALARS:
            pickles[len(values)] = pickler.chunks(item)
        values.append(item)
    for index, chunks in pickles.items():
        if pickler.chunks(values[index]) != chunks:
            unpickler = _Unpickler(io.BytesIO(b"".join(chunks)))
            unpickler.kept = pickler.kept
            values[index] = unpickler.load()
    return values


def _is_flat(item: Any) -> bool:
    return set(map(type, item.values() if type(item) is dict else item)).issubset(SCALARS)


class _Kept:
    """In a pickle, a call of this class stands for an object that is not copied."""


class _Pickler(cloudpickle.Pickler):
    def __init__(self) -> None:
        self.kept: dict[int, object] = {}
        self._chunks: list[bytes] = []
        # A large object that all items have takes memory only once.
        self._known: dict[bytes, bytes] = {}
        super().__init__(self)

    def write(self, data: Any) -> None:
        chunk = bytes(data.raw() if isinstance(data, pickle.PickleBuffer) else data)
        self._chunks.append(self._known.setdefault(chunk, chunk))

    def chunks(self, value: object) -> list[bytes]:
        self._chunks = []
        self.clear_memo()
        self.dump(value)
        return self._chunks

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if value is _Kept or kind is FunctionType:
            return super().reducer_override(value)
        if kind is getattr(sys.modules.get("torch"), "Tensor", None):
            # A row of a tensor would be pickled with all other rows.
            value = value.detach().clone().requires_grad_(value.requires_grad)
        if kind is not object and not issubclass(kind, (type, ModuleType, io.TextIOWrapper)):
            reduce = self.dispatch_table.get(kind)
            try:
                reduced = reduce(value) if reduce else value.__reduce_ex__(self.proto)
                if not isinstance(reduced, str):
                    return reduced
            except Exception:  # noqa: BLE001, S110
                pass  # The bundle reports it, unless it is a module variable such as a lock.
        self.kept[id(value)] = value
        return _Kept, (id(value),)


class _Unpickler(pickle.Unpickler):
    kept: dict[int, object]

    def find_class(self, module: str, name: str) -> Any:
        is_kept = (module, name) == (__name__, _Kept.__name__)
        return self.kept.__getitem__ if is_kept else super().find_class(module, name)
