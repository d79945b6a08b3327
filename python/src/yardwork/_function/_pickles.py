"""The pickles that pass between the caller and a job. Both sides have this module.

A class of the main script or of a notebook goes to the job by value, and returns as a reference.
By value, it would overwrite the caller's class with copies of its methods and their globals.
"""

from __future__ import annotations

import dis
import functools
import io
import pickle
import sys
from collections.abc import Callable
from itertools import pairwise
from types import CodeType, FunctionType
from typing import Any
from weakref import WeakValueDictionary

import cloudpickle
from cloudpickle.cloudpickle import _DYNAMIC_CLASS_TRACKER_BY_CLASS, _DYNAMIC_CLASS_TRACKER_BY_ID

SCALARS = (type(None), bool, int, float, complex, str, bytes)
# The largest copy of a class that a result includes, for a process that lacks the class.
_CLASS_BYTES_MAX = 64 << 10
# The names of this package at the caller and on a node.
_PACKAGES = ("yardwork._function", "_yard_bundle._function")

# The classes that this process has received by value.
_received: set[type] = set()
# Weak, since the globals of a function that is no longer in use may have a model.
_main_definitions: WeakValueDictionary[str, Any] = WeakValueDictionary()
# The cached functions of an executor's worker, by key.
caches: dict[object, Any] = {}
_used_caches: set[object] = set()
_printed: set[tuple[str, str]] = set()


def loads(data: bytes, resolve: Callable[[int], object] | None = None) -> Any:
    """`resolve` returns the object of a snapshot record."""
    unpickler = _Unpickler(io.BytesIO(data))
    unpickler.resolve = resolve
    return unpickler.load()


def receive(
    data: bytes,
    resolve: Callable[[int], object] | None = None,
    newer_classes: Callable[[], dict[str, type]] = dict,
) -> Any:
    """`loads` on a node, for a pickle from the caller.

    `newer_classes` returns the classes that replace those in the pickle, by their tracker ids.
    """
    known = len(_DYNAMIC_CLASS_TRACKER_BY_CLASS)
    unpickler = _ReceivingUnpickler(io.BytesIO(data))
    unpickler.resolve, unpickler.newer_classes = resolve, newer_classes
    value = unpickler.load()
    if len(_DYNAMIC_CLASS_TRACKER_BY_CLASS) > known:
        for kind in list(_DYNAMIC_CLASS_TRACKER_BY_CLASS)[known:]:
            _received.add(kind)
            _add_to_main(kind)
    return value


def dumps(value: object) -> bytes:
    """Pickles a result on a node."""
    if type(value) in SCALARS:
        return pickle.dumps(value)
    _ResultPickler(file := io.BytesIO()).dump(value)
    return file.getvalue()


class Call:
    """Is unpickled as the result of a call."""

    def __init__(self, function: Callable[..., object], *arguments: object) -> None:
        self._call = function, arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call


def with_notes(value: object, bundle: str, notes: list[str]) -> object:
    """Prints the notes of a bundle's tasks, each once."""
    for note in notes:
        if (bundle, note) not in _printed:
            _printed.add((bundle, note))
            print(note, file=sys.stderr)
    return value


def cached(function: Callable[..., object], settings: dict[str, Any], key: object) -> object:
    """A function with `functools.lru_cache`. Functions with the same `key` share the cache."""
    if key is None:
        return functools.lru_cache(**settings)(function)
    if key not in caches:
        # The cache outlives `function`, whose globals a call may change.
        def call_newest(*args: object, **kwargs: object) -> object:
            return wrapper.__wrapped__(*args, **kwargs)

        caches[key] = wrapper = functools.lru_cache(**settings)(call_newest)
    _used_caches.add(key)
    return functools.update_wrapper(caches[key], function)


def is_setup(function: object) -> bool:
    """Whether a function assigns a global or returns nothing, and so is called for its effects.

    A cache of such a function must not outlive the variables that the function has changed.
    """
    return isinstance(function, FunctionType) and _is_setup_code(function.__code__)


@functools.lru_cache(maxsize=256)
def _is_setup_code(code: CodeType) -> bool:
    returns_value = False
    for before, step in pairwise(dis.get_instructions(code)):
        is_nonlocal = step.opname == "STORE_DEREF" and step.argval in code.co_freevars
        if step.opname == "STORE_GLOBAL" or is_nonlocal:
            return True
        if step.opname == "RETURN_VALUE":
            returns_value |= (before.opname, before.argval is None) != ("LOAD_CONST", True)
        elif step.opname == "RETURN_CONST":
            returns_value |= step.argval is not None
    return not returns_value


def received_classes() -> list[type]:
    return list(_received)


def sent_classes() -> dict[str, tuple[str, str]]:
    """The module and the name of each class that this process has pickled by value, by its id.

    Both are empty if that name does not lead to the class, as with a function's `namedtuple`.
    """
    sent = {}
    for kind, tracker_id in list(_DYNAMIC_CLASS_TRACKER_BY_CLASS.items()):
        if isinstance(kind, type):  # cloudpickle may also track a `TypeVar`.
            place = kind.__module__, kind.__qualname__
            sent[tracker_id] = place if _class_named(*place) is kind else ("", "")
    return sent


def current_class(tracker_id: str, module: str, name: str) -> type | None:
    """The class that now has the name of a sent one; or else that class, if this process has it."""
    found = _class_named(module, name)
    return _DYNAMIC_CLASS_TRACKER_BY_ID.get(tracker_id) if found is None else found


def drop_unused_caches() -> bool:
    """Drops the caches that were not loaded since the last call. Returns whether any existed."""
    unused = caches.keys() - _used_caches
    for key in unused:
        del caches[key]
    _used_caches.clear()
    return bool(unused)


def new_tuple(kind: type[tuple[object, ...]], items: tuple[object, ...]) -> object:
    return tuple.__new__(kind, items)


def exception(kind: type[BaseException], args: tuple[object, ...], state: dict[str, Any]) -> object:
    """Re-creates an exception without its `__init__`, whose parameters need not be its `args`."""
    error = _built_in_base(kind).__new__(kind)
    error.args = args
    vars(error).update(state)
    return error


def is_picklable(value: object) -> bool:
    try:
        dumps(value)
    except Exception:  # noqa: BLE001
        return False
    return True


def find_class(tracker_id: str, module: str, name: str, copy: bytes) -> Any:
    """The class that was sent; in another process, the class of that name, or else a copy."""
    found = _DYNAMIC_CLASS_TRACKER_BY_ID.get(tracker_id)
    if found is None:
        found = _class_named(module, name)
    if found is not None:
        return found
    if not copy:
        raise pickle.UnpicklingError(f"the class {name} is not defined; define it, and try again")
    return loads(copy)


def _class_named(module: str, name: str) -> type | None:
    found: object = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, part, None)
    return found if isinstance(found, type) else None


class _Unpickler(pickle.Unpickler):
    resolve: Callable[[int], object] | None

    def find_class(self, module: str, name: str) -> Any:
        package, _, submodule = module.rpartition(".")
        if package in _PACKAGES:
            module = f"{__package__}.{submodule}"
        return super().find_class(module, name)

    def persistent_load(self, number: int) -> object:
        assert self.resolve, "only a bundle with a snapshot has references"
        return self.resolve(number)


class _ReceivingUnpickler(_Unpickler):
    newer_classes: Callable[[], dict[str, type]]

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        if not module.startswith("cloudpickle."):
            return found
        # The memo keeps the functions below, so with `self` it would outlive the unpickler.
        newer_classes = self.newer_classes

        def set_function_state(function: Any, state: object) -> None:
            found(function, state)
            _add_to_main(function)

        def make_class(*arguments: Any) -> Any:
            newer = newer_classes().get(arguments[-2])
            return found(*arguments) if newer is None else newer

        def set_class_state(kind: type, state: object) -> Any:
            return kind if kind in newer_classes().values() else found(kind, state)

        return {
            "_function_setstate": set_function_state,
            "_make_skeleton_class": make_class,
            "_make_skeleton_enum": make_class,
            "_class_setstate": set_class_state,
        }.get(name, found)


def _add_to_main(definition: Any) -> None:
    """Lets `pickle`, and so `multiprocessing`, find a function or class of the caller's script."""
    if definition.__module__ == "__main__":
        _main_definitions[definition.__qualname__] = definition
        vars(sys.modules["__main__"])["__getattr__"] = _find_in_main


def _find_in_main(name: str) -> Any:
    if (definition := _main_definitions.get(name)) is None:
        raise AttributeError(f"module '__main__' has no attribute {name!r}")
    return definition


class _ResultPickler(cloudpickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        if issubclass(type(value), type) and value in _received:
            tracker_id = _DYNAMIC_CLASS_TRACKER_BY_CLASS[value]
            return find_class, (tracker_id, value.__module__, value.__qualname__, _copy(value))
        if issubclass(type(value), BaseException) and _has_only_args(type(value)):
            state = {name: item for name, item in vars(value).items() if is_picklable(item)}
            args = tuple(item if is_picklable(item) else repr(item) for item in value.args)
            return exception, (type(value), args, state)
        return super().reducer_override(value)


def _has_only_args(kind: type[BaseException]) -> bool:
    """Whether `args` and `__dict__` are all the state of an exception with its own `__init__`."""
    return (
        kind is not _built_in_base(kind)
        and kind.__reduce__ is BaseException.__reduce__
        and kind.__reduce_ex__ is BaseException.__reduce_ex__
        # A larger instance than that of a plain subclass has slots.
        and kind.__basicsize__ <= pickle.PickleError.__basicsize__
    )


def _built_in_base(kind: type[BaseException]) -> type[BaseException]:
    return next(base for base in kind.__mro__ if base.__module__ == "builtins")


@functools.lru_cache(maxsize=256)
def _copy(kind: type) -> bytes:
    try:
        copy = bytes(cloudpickle.dumps(kind))
    except Exception:  # noqa: BLE001
        return b""
    return copy if len(copy) <= _CLASS_BYTES_MAX else b""
