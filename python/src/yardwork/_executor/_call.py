"""Pickles an executor's calls. Each has the files that a bundle would have for it."""

from __future__ import annotations

import functools
import json
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

from .._function import _bundle
from .._function._intent import Intent
from ._pieces import Piece, Pieces


@dataclass
class Call:
    future: Future[Any]
    number: int
    files: dict[str, list[Piece]]
    attempts: int = 0

    def start(self) -> bool:
        """Begins an attempt. Returns False if the future has been canceled."""
        self.attempts += 1
        return self.attempts > 1 or self.future.set_running_or_notify_cancel()


class Packer:
    """Creates the calls of one executor, whose job has `fields`."""

    def __init__(self, fields: dict[str, Any]) -> None:
        self._fields = fields
        self._lock = threading.RLock()
        self._call_count = 0
        self._pieces = Pieces()
        # The job's bundle has the modules that are imported now, and the calls have later ones.
        self._module_count = len(sys.modules)
        self._bundled_modules = set(dict(_bundle.sources()))
        self._later_modules: dict[str, bytes] = {}

    def pack(
        self,
        future: Future[Any],
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Call:
        # A worker is sent the function only if its previous call had another one.
        while type(function) is functools.partial:
            args, kwargs = (*function.args, *args), {**function.keywords, **kwargs}
            function = function.func
        with self._lock:
            objects = {"function": function, "arguments": (args, kwargs)}
            packed = _bundle.pack(objects, {}, Intent(self._fields), keeps_caches=True)
            self._add_later_modules()
            facts = json.dumps(packed.facts).encode()
            files = {**packed.files, **self._later_modules, "facts": facts}
            pieces = {name: self._pieces.split(data) for name, data in files.items()}
            self._call_count += 1
            return Call(future, self._call_count - 1, pieces)

    def _add_later_modules(self) -> None:
        if len(sys.modules) != self._module_count:
            self._module_count = len(sys.modules)
            for name, path in _bundle.sources():
                if name not in self._bundled_modules:
                    self._later_modules[f"modules/{name}"] = path.read_bytes()
