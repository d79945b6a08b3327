"""Pickles the caller's objects for a bundle, and notes which of the user's code they reach."""

from __future__ import annotations

import functools
import hashlib
import io
import itertools
import marshal
import pickle
import sys
from collections.abc import Mapping
from types import BuiltinMethodType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any
from weakref import WeakKeyDictionary

import cloudpickle

from .._errors import InvalidError
from . import _pickles
from ._own import Usage

_CACHED = type(functools.cache(len))
# Unlike an `id`, a number is never reused for another cache.
_cache_numbers: WeakKeyDictionary[object, int] = WeakKeyDictionary()
_numbers = itertools.count()


class TooLargeError(Exception):
    """A pickle exceeds its limit."""


def dumps(
    value: object,
    usage: Usage,
    bytes_max: int,
    references: Mapping[int, int] | None = None,
    *,
    by_value: bool = False,
) -> bytes:
    """`references` has the numbers of snapshot records, by the ids of the objects to leave out.

    With `by_value`, the function `value` is not pickled by its name.
    """
    pickler = (_ReferencingPickler if references else _Pickler)(usage, bytes_max, references)
    pickler.by_value = value if by_value else None
    return pickler.dumps(value)


def survey(value: object, usage: Usage, bytes_max: int) -> bytes:
    """`dumps`, but without the module variables in `value` if one of them cannot be pickled.

    Only `usage` and the size matter then, since the snapshot will have those variables.
    """
    try:
        return dumps(value, usage, bytes_max)
    except (TypeError, pickle.PicklingError):
        return _SurveyingPickler(usage, bytes_max, None).dumps(value)


class _LimitedFile(io.BytesIO):
    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max

    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > self._bytes_max:
            raise TooLargeError
        return super().write(data.raw() if isinstance(data, pickle.PickleBuffer) else data)


class _Pickler(cloudpickle.Pickler):
    def __init__(self, usage: Usage, bytes_max: int, references: Mapping[int, int] | None) -> None:
        self._file = _LimitedFile(bytes_max)
        super().__init__(self._file)
        self.usage, self.references, self._bytes_max = usage, references or {}, bytes_max
        self.by_value: object = None
        self.keys_caches = usage.keeps_caches

    def dumps(self, value: object) -> bytes:
        self.dump(value)
        return self._file.getvalue()

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if self.usage.weights and (reference := self.usage.weights.reduce(value)):
            return reference
        _refuse_disk_shuffle(value if issubclass(kind, type) else kind)
        if kind is CodeType:
            # cloudpickle would drop the file's name, and with it the lines in tracebacks.
            return marshal.loads, (marshal.dumps(value),)
        if kind is _CACHED:
            if value is self.by_value or not _is_importable(value):
                is_kept = self.keys_caches and not _pickles.is_setup(value.__wrapped__)
                key = self._cache_key(value) if is_kept else None
                return _pickles.cached, (value.__wrapped__, value.cache_parameters(), key)
            self.usage.add_definition(value)
        elif kind in (MethodType, BuiltinMethodType):
            # A copy of `from random import random` would repeat the same numbers in each task.
            for module in filter(None, map(sys.modules.get, ["random", "numpy.random"])):
                if vars(module).get(name := getattr(value, "__name__", "")) is value:
                    return getattr, (module, name)
        elif issubclass(kind, tuple) and _has_only_own_new(kind):
            # pickle would pass all elements as one argument, whatever `__new__` expects.
            return _pickles.new_tuple, (kind, tuple(value)), getattr(value, "__dict__", None)
        elif issubclass(kind, (FunctionType, type, ModuleType)):
            self.usage.add(value)
            if kind is FunctionType and value is self.by_value:
                return self._dynamic_function_reduce(value)
        return super().reducer_override(value)

    def _cache_key(self, function: Any) -> tuple[int, bytes]:
        """Identifies a cache until the code or a value that its function uses changes."""
        pickler = type(self)(self.usage, self._bytes_max, self.references)
        pickler.keys_caches = False
        digest = hashlib.sha256(pickler.dumps(function.__wrapped__)).digest()
        return _cache_numbers.setdefault(function, next(_numbers)), digest


class _ReferencingPickler(_Pickler):
    def persistent_id(self, value: object) -> int | None:
        return self.references.get(id(value))


class _SurveyingPickler(_Pickler):
    def persistent_id(self, value: object) -> int | None:
        return 0 if self.usage.add_if_variable(value) else None


def _refuse_disk_shuffle(kind: type) -> None:
    """Dask's `partd.File` names a directory, and is silently empty on a node that lacks it."""
    if kind is getattr(sys.modules.get("partd"), "File", None):
        raise InvalidError(
            "cannot send Dask's disk shuffle, because the workers share no temporary directory",
            "call dask.config.set({'dataframe.shuffle.method': 'tasks'}) before you create the "
            "collection, and do not pass shuffle='disk' or shuffle_method='disk'",
        )


def _has_only_own_new(kind: type) -> bool:
    hooks = {"__getnewargs__", "__getnewargs_ex__", "__reduce__", "__reduce_ex__", "__getstate__"}
    names = {name for base in kind.__mro__ if base not in (tuple, object) for name in vars(base)}
    return isinstance(kind.__new__, FunctionType) and not hooks & names


def _is_importable(function: Any) -> bool:
    """Nodes have neither the user's `__main__` nor the modules that are pickled by value."""
    name, found = function.__module__, sys.modules.get(function.__module__)
    for part in function.__qualname__.split("."):
        found = getattr(found, part, None)
    by_value = {"__main__", *cloudpickle.list_registry_pickle_by_value()}
    return found is function and name not in by_value
