"""Runs the `yard` program, which does all the networking (docs/adr/0075).

This process keeps no connection and starts no thread, so it may fork at any time.
"""

from __future__ import annotations

import json
import os
import selectors
import subprocess
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from functools import cache
from typing import Any

from . import _errors

_ERROR = '{"yard_error":'
_TICK_SECONDS = 0.25
_LINE_BYTES_MAX = 16 << 20


@cache
def _path() -> str:
    """The program of this installation, even if its environment is not activated."""
    from importlib import metadata  # It takes longer to import than all of this package.

    with suppress(metadata.PackageNotFoundError):
        for file in metadata.files("yardwork") or []:
            if file.name == "yard" and os.path.exists(file.locate()):
                return str(file.locate())
    return "yard"


def flags(options: dict[str, Any]) -> list[str]:
    """Keyword arguments as flags. True is a flag without a value, and a dict repeats its flag."""
    words = []
    for name, value in options.items():
        flag = "--" + name.replace("_", "-")
        if isinstance(value, dict):
            words += [f"{flag}={key}={text(item)}" for key, item in value.items()]
        elif value is not None:
            words.append(flag if value is True else f"{flag}={text(value)}")
    return words


def text(value: object) -> str:
    if isinstance(value, (list, tuple)):
        return ",".join(map(text, value))
    return json.dumps(value) if isinstance(value, bool) else str(value)


class Program:
    def __init__(self, options: list[str]) -> None:
        self._options = options

    def json(self, *words: str, stdin: bytes = b"") -> Any:
        return json.loads("".join(self.lines("--output=json", *words, stdin=stdin)) or "null")

    def rows(self, *words: str) -> list[dict[str, Any]]:
        return list(self.json(*words)["items"])

    def run(self, *words: str, stdin: bytes = b"", quiet: bool = False) -> str:
        return "".join(self.lines(*words, stdin=stdin, quiet=quiet))

    def lines(
        self,
        *words: str,
        stdin: bytes = b"",
        merge: bool = False,
        quiet: bool = False,
        tick: Callable[[], None] | None = None,
    ) -> Generator[str, None, None]:
        """Yields the lines of stdout. Those of stderr are printed; with `merge`, only notes are.

        With `quiet`, only warnings are printed. With `tick`, which is called regularly, the exit
        code is that of a job.
        """
        owner, pipe, last = os.getpid(), subprocess.PIPE, ""
        environment = {**os.environ, "YARD_ERROR_FORMAT": "json", "NO_COLOR": "1"}
        command = [_path(), *self._options, *words]
        process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, env=environment)
        assert process.stdin and process.stdout and process.stderr
        try:
            with suppress(BrokenPipeError), process.stdin:
                process.stdin.write(stdin)
            for descriptor, line in _read([process.stdout.fileno(), process.stderr.fileno()], tick):
                is_message = descriptor == process.stderr.fileno()
                last = line if is_message else last
                if is_message and line.startswith(_ERROR):
                    continue
                if not is_message or (merge and not line.startswith("note: ")):
                    yield line
                elif not quiet or line.startswith(("warning", "missing")):
                    sys.stderr.write(line)
            code = process.wait()
        finally:
            # A forked child may inherit this generator, but the process is not its own.
            if os.getpid() == owner:
                process.terminate()
                process.wait()
            process.stdout.close()
            process.stderr.close()
        if code and last.startswith(_ERROR):
            raise _errors.from_json(code, json.loads(last)["yard_error"])
        if code < 0 or (code and not tick):
            raise _errors.from_json(code, {"message": last.strip() or f"yard exited with {code}"})


def _read(descriptors: list[int], tick: Callable[[], None] | None) -> Iterator[tuple[int, str]]:
    with selectors.PollSelector() as selector:
        for descriptor in descriptors:
            selector.register(descriptor, selectors.EVENT_READ, bytearray())
        while selector.get_map():
            ready = selector.select(_TICK_SECONDS if tick else None)
            if tick and not ready:
                tick()
            for key, _ in ready:
                chunk, pending = os.read(key.fd, 1 << 16), key.data
                pending += chunk
                end = (
                    pending.rfind(b"\n") + 1
                    if chunk and len(pending) < _LINE_BYTES_MAX
                    else len(pending)
                )
                for line in pending[:end].splitlines(keepends=True):
                    yield key.fd, line.decode(errors="replace")
                del pending[:end]
                if not chunk:
                    selector.unregister(key.fd)
