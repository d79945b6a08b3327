"""Gives the user's modules on a node the values that `_snapshot.py` has recorded at the caller.

Objects are updated in place, so that the references that an import has created stay valid, and
so that the parts that were not sent, such as locks, remain.
"""

from __future__ import annotations

import copy
import functools
import hashlib
import importlib
import marshal
import os
import pickle
import sys
import threading
from collections import deque
from contextlib import suppress
from types import CellType, CodeType, FunctionType, MappingProxyType
from typing import Any, Literal

import cloudpickle

from . import _pickles
from ._pickles import SCALARS

Kind = Literal["value", "secret", "keep", "dict", "list", "object", "function", "wrapper"]
# The sources of a value that describes the machine, and of one whose tensors the import may put on
# a GPU. The other sources are `$VARIABLE`.
MACHINE, GPU = "the machine", "the GPUs"
_LOCKS = {"_thread.lock": threading.Lock, "_thread.RLock": threading.RLock}
_MISSING: Any = object()
_SHOWN_CHARS_MAX = 60


class Record:
    """One object of the caller. `parts` has the numbers of the records of its contents."""

    def __init__(self, kind: Kind, label: str, type_name: str) -> None:
        self.kind, self.label, self.type_name = kind, label, type_name
        self.data = b""
        self.parts: dict[Any, int] = {}
        self.sources: list[str] = []

    def keep(self) -> None:
        """Lets nodes keep their own value."""
        self.kind, self.data, self.parts = "keep", b"", {}


class State:
    def __init__(self) -> None:
        self.records: list[Record] = []
        # The module, the class in it or "", the name, and the record's number.
        self.variables: list[tuple[str, str, str, int]] = []
        # The labels of the records for which the user accepts the node's value.
        self.may_differ: set[str] = set()
        # The digests of the environment variables in `sources`.
        self.digests: dict[str, str] = {}
        # Where the caller's modules, home and working directory are.
        self.files: dict[str, str | None] = {}
        self.home = self.directory = ""


def type_name(value: object) -> str:
    return f"{type(value).__module__}.{type(value).__qualname__}"


def digest(text: str) -> str:
    return hashlib.sha256(os.fsencode(text)).hexdigest()


def wrapped(value: Any) -> Any:
    """The function inside a decorator, a property or a static method; otherwise None."""
    kind = type(value)
    if kind in (staticmethod, classmethod):
        return value.__func__
    if kind is property:
        return value.fget
    if kind is functools.cached_property:
        return value.func
    # `getattr` could run the code of a proxy.
    with suppress(AttributeError, TypeError):
        return object.__getattribute__(value, "__dict__").get("__wrapped__")
    return None


def is_generated(code: CodeType) -> bool:
    """Whether `exec` has made the code. Its names may differ between processes."""
    return code.co_filename.startswith("<")


def parts(kind: Kind, value: Any) -> dict[Any, Any]:
    """The contents of an object that have records of their own."""
    if kind == "dict":
        return dict(value)
    if kind == "list":
        return dict(enumerate(value))
    if kind == "object":
        return dict(vars(value))
    if kind == "wrapper":
        setter = {"fset": value.fset} if type(value) is property and value.fset else {}
        return {"__wrapped__": wrapped(value), **setter, **_overloads(value)}
    if kind != "function":
        return {}
    code = value.__code__
    names = reversed(code.co_varnames[: code.co_argcount])
    defaults = dict(zip(names, reversed(value.__defaults__ or ())), **(value.__kwdefaults__ or {}))
    found = {("default", name): item for name, item in defaults.items()}
    for name, item in vars(value).items():
        if name == "__wrapped__" or not is_generated(code):
            found["attribute", name] = item
    for name, cell in zip(code.co_freevars, value.__closure__ or ()):
        # Of a dataclass's methods, only the default factories are more than its declaration.
        if "dflt" in name or not is_generated(code):
            with suppress(ValueError):
                found["cell", name] = cell.cell_contents
    return found


def _overloads(wrapper: Any) -> dict[tuple[str, str], Any]:
    """The classes and the functions that are registered with a `functools.singledispatch`."""
    registry = vars(wrapper).get("registry") if type(wrapper) is FunctionType else None
    found = {}
    if type(registry) is MappingProxyType:
        for kind, function in registry.items():
            name = f"{kind.__module__}.{kind.__qualname__}"
            found["class", name], found["overload", name] = kind, function
    return found


class Restorer:
    """Imports the modules, and merges a `State` into them. `notes` lists the intended differences.

    The functions in the files of `newer_directory` stay as they are imported.
    """

    def __init__(self, state: State, newer_directory: str | None = None) -> None:
        self.notes: list[str] = []
        # Why this node lacks the caller's value, by label.
        self._failures: dict[str, str] = {}
        self._state, self._records = state, state.records
        self._has_newer_code = bool(newer_directory)
        # By record: the node's object in its place, whether the record may update that object,
        # and the final object.
        self._found: dict[int, Any] = {}
        self._paired: set[int] = set()
        self._results: dict[int, Any] = {}
        self._loading: set[int] = set()
        self._unfilled: list[int] = []
        self._errors: dict[int, BaseException] = {}
        self._import_errors: dict[str, BaseException] = {}
        self._variables = variables = self._import_modules()
        self._pair([(number, vars(owner).get(name, _MISSING)) for owner, name, number in variables])
        for number in self._paired if newer_directory else ():
            record, found = self._records[number], self._found[number]
            file = found.__globals__.get("__file__") if record.kind == "function" else None
            if file and file.startswith(f"{newer_directory}/"):
                record.keep()
        for _, _, number in variables:
            self.resolve(number)
        for owner, name, number in variables:
            current = vars(owner).get(name, _MISSING)
            if (value := self._choose(number, current)) is current:
                continue
            try:
                setattr(owner, name, value)
            except (AttributeError, TypeError) as error:
                self._note_failure(self._records[number], error)

    def check(self) -> None:
        """Raises an exception if a function would run with other values than the caller's."""
        if names := sorted(self._failures.keys() - self._state.may_differ):
            lines = "".join(f"\n  {name}: {self._failures[name]}" for name in names)
            raise pickle.UnpicklingError(
                f"cannot load your values on the node:{lines}\n  fix: to let the nodes use their "
                f"own values, pass may_differ={sorted({*names, *self._state.may_differ})}"
            ) from next(iter(self._import_errors.values()), None)

    def resolve(self, number: int) -> Any:
        """The object of a record, with all its contents."""
        result = self._create(number)
        while self._unfilled:
            self._fill(self._unfilled.pop())
        return result

    def reference(self, number: int) -> Any:
        """`resolve` for a pickle that cannot do without the object."""
        if (result := self.resolve(number)) is _MISSING:
            label = self._records[number].label
            for module, error in self._import_errors.items():
                if label.startswith(f"{module}."):
                    raise error
            raise self._errors.get(number) or pickle.UnpicklingError(f"{label} is not on the node")
        return result

    def variables(self) -> dict[str, Any]:
        """The current values of the restored variables, by label."""
        return {
            self._records[number].label: vars(owner).get(name)
            for owner, name, number in self._variables
        }

    def namespaces(self) -> list[Any]:
        """The modules, classes and functions that have been restored."""
        functions = [it for it in self._results.values() if type(it) is FunctionType]
        return [*{id(owner): owner for owner, _, _ in self._variables}.values(), *functions]

    def _import_modules(self) -> list[tuple[Any, str, int]]:
        """The owner, the name and the record of each variable that this node has an owner for.

        A failed import is not fatal, since the state may have modules that the call never needs.
        """
        variables = []
        for module, path, name, number in self._state.variables:
            if module in self._import_errors:
                continue
            try:
                owner = importlib.import_module(module)
            except (Exception, SystemExit) as error:  # noqa: BLE001
                self._import_errors[module] = error
                cause = f"{type(error).__name__}: {error}"
                self.notes.append(f"warning: a node cannot import {module}: {cause}")
                continue
            # Any use of a class that the node lacks raises an exception.
            with suppress(AttributeError):
                owner = functools.reduce(getattr, filter(None, path.split(".")), owner)
                variables.append((owner, name, number))
        return variables

    def _pair(self, roots: list[tuple[int, Any]]) -> None:
        pending, claimed = deque(roots), set()
        while pending:
            number, found = pending.popleft()
            if found is _MISSING or number in self._paired:
                continue
            record = self._records[number]
            self._found.setdefault(number, found)
            if not _is_compatible(record, found):
                continue
            # The caller may have two objects where the import creates one.
            if id(found) in claimed and type(found) not in SCALARS and record.kind != "keep":
                if record.kind not in ("dict", "list", "object"):
                    continue
                found = copy.copy(found)
            claimed.add(id(found))
            self._found[number] = found
            self._paired.add(number)
            contents = parts(record.kind, found)
            pending += [(part, contents.get(key, _MISSING)) for key, part in record.parts.items()]

    def _choose(self, number: int, current: Any) -> Any:
        """The object for a place in which the node has `current`."""
        result = self._create(number)
        is_kept = self._records[number].kind == "keep" and current is not _MISSING
        return current if is_kept or result is _MISSING else result

    def _create(self, number: int) -> Any:
        """The object of a record. Its contents are filled in later, since they may be cyclic."""
        if number in self._results:
            return self._results[number]
        record, found = self._records[number], self._found.get(number, _MISSING)
        if number in self._loading:
            return found
        self._loading.add(number)
        try:
            result = self._build(record, found, number in self._paired)
            if record.kind in ("dict", "list", "object", "function"):
                self._unfilled.append(number)
            elif record.kind == "wrapper":
                if _pickles.is_setup(wrapped(result)) and hasattr(result, "cache_clear"):
                    result.cache_clear()
                _register(result, {key: self._create(part) for key, part in record.parts.items()})
        except (Exception, SystemExit) as error:  # noqa: BLE001
            result, self._errors[number] = found, error
            if found is not _MISSING or not (self._import_errors or self._has_newer_code):
                self._note_failure(record, error)
        self._results[number] = result
        return result

    def _note_failure(self, record: Record, error: BaseException) -> None:
        self._failures[record.label] = f"{type(error).__name__}: {error}"

    def _build(self, record: Record, found: Any, is_paired: bool) -> Any:
        if record.kind == "keep":
            is_new_lock = found is _MISSING and record.type_name in _LOCKS
            return _LOCKS[record.type_name]() if is_new_lock else found
        if record.kind == "secret":
            name, pieces = pickle.loads(record.data)
            return os.environ[name].join(pieces) if name in os.environ else found
        if record.kind == "function":
            return _function(record, found if is_paired else None)
        if record.kind == "list":
            return found if is_paired else []
        if is_paired and record.kind != "value":
            return found
        if not record.data:
            raise pickle.UnpicklingError("it cannot be pickled")
        sent = _pickles.receive(record.data, self.reference)
        if record.kind == "object":
            return sent.__new__(sent) if sent.__module__ == "types" else object.__new__(sent)
        if record.kind == "value" and found is not _MISSING:
            return self._merge(record, sent, found, is_paired)
        return sent

    def _merge(self, record: Record, sent: Any, found: Any, is_paired: bool) -> Any:
        if is_paired and _copy_tensor(sent, found):
            return found
        if _is_equal(sent, found):
            return found if is_paired else sent
        if self._is_moved_path(sent, found):
            return found
        if self._is_local(record):
            self._note_local(record, sent, found)
            return found
        if is_paired and type(found) in (dict, list, set):
            found.clear()
            (found.extend if type(found) is list else found.update)(sent)
            return found
        return sent

    def _is_local(self, record: Record) -> bool:
        """Whether the import has computed a value from something in which this node differs."""
        names = [source[1:] for source in record.sources if source.startswith("$")]
        names = [name for name in names if name in os.environ]
        digests = self._state.digests
        differs = any(digests.get(name) != digest(os.environ[name]) for name in names)
        torch = sys.modules.get("torch") if GPU in record.sources else None
        return differs or MACHINE in record.sources or bool(torch and torch.cuda.is_available())

    def _note_local(self, record: Record, sent: object, found: object) -> None:
        values = "differs from yours"
        # A value from the job's environment may be a secret.
        if (
            record.sources == [MACHINE]
            and max(len(repr(sent)), len(repr(found))) < _SHOWN_CHARS_MAX
        ):
            values = f"is {found!r}, and not {sent!r}"
        sources = " and ".join(record.sources)
        self.notes.append(
            f"note: on a node, {record.label} {values}, since it depends on {sources}"
        )

    def _is_moved_path(self, sent: Any, found: Any) -> bool:
        """Whether `found` is the node's counterpart of a path, as `Path(__file__).parent` is."""
        if not all(isinstance(path, (str, os.PathLike)) for path in [sent, found]):
            return False
        sent, found = str(sent), str(found)
        if not os.path.isabs(sent) or (os.path.exists(sent) and not os.path.exists(found)):
            return False
        bases = [(self._state.home, os.path.expanduser("~")), (self._state.directory, os.getcwd())]
        for name, file in self._state.files.items():
            if file and (copied := getattr(sys.modules.get(name), "__file__", None)):
                bases.append((file, copied))
        return any(
            os.path.relpath(sent, theirs) == os.path.relpath(found, ours) for theirs, ours in bases
        )

    def _fill(self, number: int) -> None:
        record, target = self._records[number], self._results[number]
        current = parts(record.kind, target)
        values = {}
        for key, part in record.parts.items():
            values[key] = self._choose(part, current.get(key, _MISSING))
            if values[key] is _MISSING:
                del values[key]
                self._failures.setdefault(
                    self._records[part].label, "the import does not create it"
                )
        if record.kind == "function":
            _fill_function(target, marshal.loads(pickle.loads(record.data)[0]), values)
        elif record.kind == "list":
            target[:] = values.values()
        else:
            if self._is_local(record):
                values = {**current, **values}
            contents = target if record.kind == "dict" else vars(target)
            contents.clear()
            contents.update(values)


def _is_compatible(record: Record, found: Any) -> bool:
    if type_name(found) != record.type_name:
        return False
    if record.kind == "wrapper":
        return wrapped(found) is not None
    if record.kind == "function":
        marshaled, module, *_ = pickle.loads(record.data)
        sent, code = marshal.loads(marshaled), found.__code__
        is_same = (code.co_name, code.co_freevars) == (sent.co_name, sent.co_freevars)
        return (is_same or is_generated(sent)) and found.__globals__.get("__name__") == module
    return True


def _register(wrapper: Any, contents: dict[Any, Any]) -> None:
    """Registers the `_overloads` in the contents of a wrapper."""
    for key, function in contents.items():
        if isinstance(key, tuple) and key[0] == "overload":
            if function is _MISSING or contents["class", key[1]] is _MISSING:
                raise pickle.UnpicklingError(f"its overload for {key[1]} cannot be sent")
            wrapper.register(contents["class", key[1]], function)


def _function(record: Record, found: FunctionType | None) -> FunctionType:
    marshaled, module, qualname, claimed_module = pickle.loads(record.data)
    code = marshal.loads(marshaled)
    if found is None:
        cells = tuple(CellType() for _ in code.co_freevars)
        found = FunctionType(code, vars(importlib.import_module(module)), None, None, cells)
        found.__qualname__, found.__module__ = qualname, claimed_module
    elif found.__code__ != code and not is_generated(code):
        # The file was edited after the caller's import.
        found.__code__ = code
    return found


def _fill_function(
    function: FunctionType, sent: CodeType, values: dict[tuple[str, str], Any]
) -> None:
    code = function.__code__
    groups: dict[str, dict[str, Any]] = {"default": {}, "attribute": {}, "cell": {}}
    for (group, name), value in values.items():
        groups[group][name] = value
    defaults, positional = groups["default"], code.co_varnames[: code.co_argcount]
    if function.__code__ == sent:
        function.__defaults__ = tuple(defaults.pop(name) for name in positional if name in defaults)
        function.__kwdefaults__ = defaults or None
    vars(function).update(groups["attribute"])
    for name, cell in zip(code.co_freevars, function.__closure__ or ()):
        if name in groups["cell"]:
            cell.cell_contents = groups["cell"][name]


def _is_equal(sent: Any, found: Any) -> bool:
    if type(sent) is not type(found):
        return False
    if sent is found or type(sent) in SCALARS:
        return sent is found or bool(sent == found)
    try:
        return bool(cloudpickle.dumps(sent) == cloudpickle.dumps(found))
    except Exception:  # noqa: BLE001
        return False


def _copy_tensor(sent: Any, found: Any) -> bool:
    """Copies the values of a tensor, so that it stays on the device that the node has chosen."""
    torch = sys.modules.get("torch")
    if not torch or not isinstance(found, torch.Tensor) or found.shape != sent.shape:
        return False
    if found.dtype != sent.dtype and found.device == sent.device:
        return False
    try:
        found.data.copy_(sent)
        found.requires_grad_(sent.requires_grad)
    except RuntimeError:  # It is a view, or the result of a computation.
        return False
    return True
