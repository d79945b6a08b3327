"""Runs the `yard` program, which does all the networking (docs/adr/python.md).

Unless it has an executor, this process keeps no connection and starts no thread, so it may fork.
"""

from __future__ import annotations

import fcntl
import json
import os
import selectors
import subprocess
import sys
from collections.abc import Callable, Collection, Generator, Iterator
from contextlib import suppress
from functools import cache
from typing import IO, Any

from . import _errors

_ERROR = '{"yard_error":'
_LEVELS = ("info", "note", "warning")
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
        """With `quiet`, only warnings are printed."""
        levels = ("warning",) if quiet else _LEVELS
        return "".join(self.lines(*words, stdin=stdin, levels=levels))

    def connect(self, *words: str) -> tuple[subprocess.Popen[bytes], IO[bytes]]:
        """Starts a process that shares this one's stderr, and that Ctrl-C does not reach.

        Also returns the pipe with its messages.
        """
        command = [_path(), *self._options, *words]
        process, messages = _start(command, stderr=None, start_new_session=True)
        return process, open(messages, "rb")

    def lines(
        self,
        *words: str,
        stdin: bytes = b"",
        merge: bool = False,
        levels: Collection[str] = _LEVELS,
        tick: Callable[[], None] | None = None,
    ) -> Generator[str, None, None]:
        """Yields the lines of stdout, and with `merge` those of stderr, which has a job's logs.

        The program's own messages arrive on a third pipe, and those of `levels` are printed.
        With `tick`, which is called regularly, the exit code is that of a job.
        """
        owner = os.getpid()
        error: dict[str, Any] | None = None
        last = ""
        process, messages = _start([_path(), *self._options, *words])
        assert process.stdin and process.stdout and process.stderr
        try:
            with suppress(BrokenPipeError), process.stdin:
                process.stdin.write(stdin)
            stdout = process.stdout.fileno()
            for descriptor, line in _read([stdout, process.stderr.fileno(), messages], tick):
                if descriptor == stdout:
                    yield line
                elif descriptor == messages:
                    record = json.loads(line)
                    error = record.get("yard_error", error)
                    message = record.get("yard_message")
                    if message and message["level"] in levels:
                        print(message["text"], file=sys.stderr)
                else:
                    last = line
                    if merge:
                        yield line
                    elif not line.startswith(_ERROR):
                        sys.stderr.write(line)
            code = process.wait()
        finally:
            # A forked child may inherit this generator, but the process is not its own.
            if os.getpid() == owner:
                process.terminate()
                process.wait()
            process.stdout.close()
            process.stderr.close()
            os.close(messages)
        # A program that cannot use the pipe reports its error on stderr.
        if code and not error and last.startswith(_ERROR):
            error = json.loads(last)["yard_error"]
        if code and error:
            raise _errors.from_json(code, error)
        if code < 0 or (code and not tick):
            raise _errors.from_json(code, {"message": last.strip() or f"yard exited with {code}"})


def _start(
    command: list[str], *, stderr: int | None = subprocess.PIPE, start_new_session: bool = False
) -> tuple[subprocess.Popen[bytes], int]:
    """Returns the process, and the descriptor from which its messages are read."""
    reader, first_writer = os.pipe()
    # If a standard stream is closed, the pipe gets its number, which the child needs for itself.
    writer = fcntl.fcntl(first_writer, fcntl.F_DUPFD_CLOEXEC, 3)
    os.close(first_writer)
    environment = {
        **os.environ,
        **_python_environment(),
        "YARD_MESSAGE_FILE": f"/dev/fd/{writer}",
        "YARD_ERROR_FORMAT": "json",
        "NO_COLOR": "1",
    }
    pipe = subprocess.PIPE
    try:
        process = subprocess.Popen(
            command,
            stdin=pipe,
            stdout=pipe,
            stderr=stderr,
            start_new_session=start_new_session,
            env=environment,
            pass_fds=[writer],
        )
    except BaseException:
        os.close(reader)
        raise
    finally:
        os.close(writer)
    return process, reader


def _python_environment() -> dict[str, str]:
    """The variables that activate this interpreter's environment, which `yard` passes to jobs."""
    if sys.prefix != sys.base_prefix:
        variables = {"VIRTUAL_ENV": sys.prefix}
    elif os.path.isdir(os.path.join(sys.prefix, "conda-meta")):
        variables = {"VIRTUAL_ENV": "", "CONDA_PREFIX": sys.prefix}
    else:
        return {}
    path = os.environ.get("PATH", os.defpath)
    if path.split(":")[0] != f"{sys.prefix}/bin":
        variables["PATH"] = f"{sys.prefix}/bin:{path}"
    return variables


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
