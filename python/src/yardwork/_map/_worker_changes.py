"""Reports if a function has changed its variables, which the later items of its task then see.

Loading the function again for each item would make short items many times slower.
"""

from __future__ import annotations

import pickle
import zlib
from contextlib import suppress
from types import FunctionType, ModuleType
from typing import Any

from .._function import _loader, _random

# Of all variables together. It limits the time that the check takes.
_BYTES_MAX = 16 << 20


class Changes:
    def __init__(self, function: object) -> None:
        self._function = function
        self._checksums = _checksums(_variables(function))

    def report(self) -> None:
        values = _variables(self._function)
        now = _checksums({name: values.get(name) for name in self._checksums})
        if changed := [name for name in self._checksums if now.get(name) != self._checksums[name]]:
            _loader.note(
                f"warning: the calls have changed {', '.join(changed)}; each task starts with your "
                "value, so the results may depend on batch\n  fix: create or copy it in the "
                "function, or pass batch=1; for a cache, use functools.cache"
            )


def _variables(function: Any) -> dict[str, Any]:
    values = _loader.module_variables()
    if not isinstance(function, FunctionType):
        values["the function's object"] = function
    else:
        # Only a function that was sent by value has no module, and so only the globals it uses.
        if not function.__globals__.get("__spec__"):
            values.update(function.__globals__)
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or ()):
            with suppress(ValueError):
                values[name] = cell.cell_contents
    # None awaits a model that is loaded on first use.
    return {name: it for name, it in values.items() if it is not None and not name.startswith("__")}


def _checksums(values: dict[str, Any]) -> dict[str, int]:
    """Omits the values that are too large, or that cannot be pickled."""
    checksums, bytes_left = {}, _BYTES_MAX
    for name, value in values.items():
        with suppress(Exception):
            _DataPickler(file := _Checksum(bytes_left), protocol=5).dump(value)
            checksums[name], bytes_left = file.value, file.bytes_left
    return checksums


class _DataPickler(pickle.Pickler):
    """Has only the ids of code, and of random generators, which are checked at submission."""

    def reducer_override(self, value: Any) -> Any:
        is_code = issubclass(type(value), (FunctionType, ModuleType, type))
        if value is not int and (is_code or _random.is_generator(value)):
            return int, (id(value),)
        return NotImplemented


class _Checksum:
    def __init__(self, bytes_left: int) -> None:
        self.value, self.bytes_left = 0, bytes_left

    def write(self, data: Any) -> None:
        self.bytes_left -= memoryview(data).nbytes
        if self.bytes_left < 0:
            raise OverflowError
        self.value = zlib.crc32(data.raw() if hasattr(data, "raw") else data, self.value)
