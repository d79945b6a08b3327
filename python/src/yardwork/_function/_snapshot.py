"""Records the current values of the variables that a function uses in the user's own modules.

The result is a graph of records, which `_restore.py` merges into the modules on a node. See
docs/adr/python.md.
"""

from __future__ import annotations

import argparse
import builtins
import contextvars
import copy
import io
import marshal
import os
import pickle
import re
import sys
import threading
from collections import OrderedDict, defaultdict
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

from . import _pickler, _random, _variables
from ._intent import Difference, Intent
from ._origins import Origins
from ._own import Usage, has_identity
from ._pickles import SCALARS
from ._restore import GPU, MACHINE, Kind, Record, State, digest, parts, type_name, wrapped

# A larger dict or list is one pickle, and so is everything after this many records.
_PARTS_MAX = 1000
_RECORDS_MAX = 100_000
_HEAP_TYPE = 1 << 9
# These have no state that a function could expect from another process.
_STATELESS = re.compile(
    r"(_thread|threading|multiprocessing|concurrent|asyncio|logging|_?contextvars|loguru|weakref)\."
    r"(?!sharedctypes)"
)
_DEVICE = re.compile(r"(cpu|cuda|mps|xpu)(:\d+)?")


class Snapshot:
    """The variables that `usage` reaches, in at most `bytes_max` bytes."""

    def __init__(self, usage: Usage, bytes_max: int, intent: Intent) -> None:
        self.state = State()
        self.state.may_differ = intent.may_differ
        # The record numbers by object id, for the objects that other pickles may refer to.
        self.references: dict[int, int] = {}
        # The environment variables that the imports and the records need on the node.
        self.environment: set[str] = set()
        self.differences: list[Difference] = []
        self._usage, self._bytes_left, self._secrets = usage, bytes_max, intent.secrets
        self._values: list[Any] = []
        # For each record, its key in its parent, and the number of its variable's record.
        self._keys: list[str] = []
        self._roots: list[int] = []
        # Pickling a value may reach more code, which uses more variables.
        while variables := usage.new_variables():
            first = len(self._values)
            for owner, name in variables:
                self._add_variable(owner, name)
            self._expand(first)
            self._pickle_from(first)
        if self.state.variables:
            self._apply_origins()

    def variables(self) -> dict[str, object]:
        """The module variables and class attributes that are the same on all nodes, by label."""
        records = {number: self.state.records[number] for *_, number in self.state.variables}
        return {
            it.label: self._values[at] for at, it in records.items() if MACHINE not in it.sources
        }

    def strings(self) -> set[str]:
        return {value for value in self._values if type(value) is str}

    def _add_variable(self, owner: ModuleType | type, name: str) -> None:
        is_class = isinstance(owner, type)
        module, path = (owner.__module__, owner.__qualname__) if is_class else (owner.__name__, "")
        label = ".".join(filter(None, [module, path, name]))
        number = self._add(vars(owner)[name], label, name, None)
        self.state.variables.append((module, path, name, number))

    def _add(self, value: Any, label: str, key: str, root: int | None) -> int:
        if id(value) in self.references:
            return self.references[id(value)]
        number = len(self._values)
        kind = "keep" if label in self.state.may_differ else self._kind(value)
        self.state.records.append(Record(kind, label, type_name(value)))
        self._values.append(value)
        self._keys.append(key)
        self._roots.append(number if root is None else root)
        if has_identity(value):
            self.references[id(value)] = number
        return number

    def _kind(self, value: Any) -> Kind:
        kind = type(value)
        if _belongs_to_process(value):
            return "keep"
        if kind is FunctionType and self._usage.module_of(value):
            return "function"
        if len(self._values) >= _RECORDS_MAX:
            return "value"
        if kind in (dict, OrderedDict, defaultdict) and len(value) <= _PARTS_MAX:
            return "dict" if all(type(key) in (str, int) for key in value) else "value"
        if kind is list and len(value) <= _PARTS_MAX:
            return "list"
        if self._is_plain_object(kind):
            return "object"
        is_script_function = kind is FunctionType and self._usage.is_user_code(value)
        return "value" if is_script_function or not self._wraps_own_code(value) else "wrapper"

    def _is_plain_object(self, kind: type) -> bool:
        """Whether instances are nothing but their attributes, and are the user's to change."""
        module_class = getattr(sys.modules.get("torch.nn"), "Module", None)
        if kind in (SimpleNamespace, argparse.Namespace):
            return True
        is_network = isinstance(module_class, type) and issubclass(kind, module_class)
        if not is_network and not self._usage.is_own_class(kind):
            return False
        hooks = {"__reduce__", "__reduce_ex__", *([] if is_network else ["__getstate__"])}
        return bool(kind.__dictoffset__) and all(
            base.__flags__ & _HEAP_TYPE
            and not hooks & set(vars(base))
            and not vars(base).get("__slots__")
            for base in kind.__mro__[:-1]
        )

    def _wraps_own_code(self, value: object) -> bool:
        for _ in range(_PARTS_MAX):
            if (value := wrapped(value)) is None:
                break
            if isinstance(value, FunctionType) and self._usage.module_of(value):
                return True
        return False

    def _expand(self, number: int) -> None:
        """Adds the parts of each record from `number` on, and their parts."""
        while number < len(self._values):
            record, value = self.state.records[number], self._values[number]
            if record.kind == "function" or issubclass(type(value), ModuleType):
                self._usage.add(value)
            for key, part in parts(record.kind, value).items():
                name = key[1] if isinstance(key, tuple) else key
                step = f"[{name!r}]" if record.kind in ("dict", "list") else f".{name}"
                # The elements of a list come from the list's assignment.
                name = self._keys[number] if record.kind == "list" else str(name)
                root = self._roots[number]
                record.parts[key] = self._add(part, record.label + step, name, root)
            number += 1

    def _pickle_from(self, first: int) -> None:
        groups = defaultdict(list)
        for number in range(first, len(self._values)):
            groups[self._roots[number]].append(number)
        for root, numbers in groups.items():
            try:
                size = 0
                for number in numbers:
                    size += self._pickle(number, self._bytes_left - size)
                self._bytes_left -= size
            except _pickler.TooLargeError:
                cause = f"it exceeds the remaining {self._bytes_left >> 20} MiB of the upload"
                fix = "save large values on a volume, and load them in the function"
                self._refuse(self.state.records[root], cause, fix)

    def _refuse(self, record: Record, cause: str, fix: str) -> None:
        record.keep()
        self.differences.append(Difference(record.label, cause, fix))

    def _pickle(self, number: int, bytes_max: int) -> int:
        """Fills in the data of a record, and returns its size."""
        record, value = self.state.records[number], self._values[number]
        if record.kind in ("keep", "list"):
            return 0
        try:
            record.data = self._dumps(record.kind, value, bytes_max)
        except _pickler.TooLargeError:
            raise
        except Exception as error:  # noqa: BLE001
            # A wrapper needs its pickle only if it was applied after the import.
            if _is_log_file(value):
                record.keep()
            elif record.kind != "wrapper":
                fix = "create connections and open files inside the function"
                self._refuse(record, f"it cannot be pickled ({error})", fix)
        return len(record.data)

    def _dumps(self, kind: Kind, value: Any, bytes_max: int) -> bytes:
        if kind == "function":
            names = (value.__globals__["__name__"], value.__qualname__, value.__module__)
            return pickle.dumps((marshal.dumps(value.__code__), *names))
        if issubclass(type(value), io.IOBase) and type(value) not in (io.StringIO, io.BytesIO):
            raise TypeError("it is an open file")
        number = self.references.pop(id(value), None)
        try:
            subject = type(value) if kind == "object" else value
            if kind == "dict":
                (subject := copy.copy(value)).clear()
            is_script_function = type(value) is FunctionType and self._usage.is_user_code(value)
            by_value = kind == "wrapper" or is_script_function
            references = None if type(value) in SCALARS else self.references
            return _pickler.dumps(subject, self._usage, bytes_max, references, by_value=by_value)
        finally:
            if number is not None:
                self.references[id(value)] = number

    def _apply_origins(self) -> None:
        """Marks the values that a node computes itself, and removes the secrets."""
        state, modules = self.state, self._usage.modules
        names = {module for module, *_ in state.variables}
        origins = Origins(names, modules)
        for number, record in enumerate(state.records):
            value, key = self._values[number], self._keys[number]
            self._set_sources(number, origins)
            if record.kind in ("value", "wrapper"):
                self._withhold_secret(record, value, key, origins)
        self.environment |= origins.variables
        for source in {source for record in state.records for source in record.sources}:
            value = os.environ.get(source[1:])
            if value is not None and not _variables.is_secret(source[1:], value):
                state.digests[source[1:]] = digest(value)
        state.files = {name: vars(modules[name]).get("__file__") for name in names}
        state.home, state.directory = os.path.expanduser("~"), os.getcwd()

    def _set_sources(self, number: int, origins: Origins) -> None:
        record, value, key = self.state.records[number], self._values[number], self._keys[number]
        sources = origins.sources(key)
        if _is_device(value):
            sources = sources | origins.sources(self._keys[self._roots[number]]) & {MACHINE}
        if MACHINE in sources and record.kind != "dict" and not _is_setting(value):
            # Data and models are the caller's, wherever the import has put them.
            sources = sources - {MACHINE} | ({GPU} if b"torch" in record.data else set())
        if not sources or origins.was_changed(key, value):
            return
        record.sources = sorted(sources)
        if record.kind == "list" and all(type(item) in SCALARS for item in value):
            record.kind, record.data, record.parts = "value", pickle.dumps(value), {}

    def _withhold_secret(self, record: Record, value: object, key: str, origins: Origins) -> None:
        secrets = self._secrets
        fix = "read credentials from os.environ inside the function, and pass them in secrets"
        found = [name for name, secret in secrets.items() if os.fsencode(secret) in record.data]
        if len(found) == 1 and type(value) is str:
            record.kind = "secret"
            record.data = pickle.dumps((found[0], value.split(secrets[found[0]])))
            self.environment.update(found)
        elif found:
            self.environment.update(found)
            self._refuse(record, f"it contains the value of {found[0]}", fix)
        elif (
            type(value) is str
            and _variables.is_secret_attribute(key, value)
            and not origins.is_in_source(value)
        ):
            self._refuse(record, "it looks like a credential", fix)


def _belongs_to_process(value: Any) -> bool:
    """Whether each process needs its own object, and is none the worse for it."""
    kind, name = type(value), type_name(value)
    if issubclass(kind, type):
        # Some extension modules do not say where their classes are.
        return value.__module__ == "builtins" and value.__name__ not in vars(builtins)
    if kind is threading.local:
        return not vars(value)
    if kind is contextvars.ContextVar:
        return value not in contextvars.copy_context()
    return (
        any(value is item for item in [os.environ, sys.path, sys.modules])
        or (kind is not ModuleType and issubclass(kind, ModuleType))
        or (bool(_STATELESS.match(name)) and name not in ("logging.Logger", "logging.RootLogger"))
    )


def _is_log_file(value: Any) -> bool:
    return issubclass(type(value), io.IOBase) and (value.closed or value.writable())


def _is_setting(value: Any) -> bool:
    """Whether a value is of a kind that can describe a machine or a process."""
    if type(value) in (list, tuple):
        return all(type(item) in SCALARS or _is_device(item) for item in value)
    return (
        issubclass(type(value), (*SCALARS, os.PathLike))
        or type_name(value).startswith(("torch.device", "torch.dtype", "tempfile."))
        or _random.is_generator(value)
    )


def _is_device(value: object) -> bool:
    is_name = type(value) is str and bool(_DEVICE.fullmatch(value))
    return is_name or type_name(value) == "torch.device"
