"""Functions for code inside a job. Outside a job, they do nothing.

Agents give this file to every job, so it needs only the standard library of Python 3.8.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from collections.abc import Mapping
from functools import lru_cache
from threading import Lock
from typing import Any, SupportsFloat, SupportsInt

__all__ = [
    "attempt",
    "checkpoint_dir",
    "checkpoint_requested",
    "rank",
    "report",
    "report_checkpoint",
    "resume_from",
]


def rank() -> int:
    """The rank of this process; 0 outside a job."""
    return int(os.environ.get("RANK") or os.environ.get("YARD_RANK") or 0)


def attempt() -> int:
    """1 at first, and higher after each restart."""
    return int(os.environ.get("YARD_ATTEMPT") or 1)


def resume_from() -> str | None:
    """The checkpoint to load, or None to start from the beginning."""
    return os.environ.get("YARD_RESUME_FROM") or None


def checkpoint_dir() -> str | None:
    """The directory for new checkpoints, or None if the job has no `checkpoint`."""
    return os.environ.get("YARD_CHECKPOINT_DIR") or None


def checkpoint_requested() -> bool:
    """Whether the cluster wants a checkpoint now. It stays true until one is reported."""
    return os.path.exists(os.environ.get("YARD_CHECKPOINT_REQUEST", ""))


def report_checkpoint(path: str | os.PathLike[str], step: int, *, wait: bool = False) -> None:
    """Reports a complete checkpoint. With `wait`, returns when older ones may be deleted."""
    if not checkpoint_dir():
        return
    if os.path.exists(path):
        path = os.path.abspath(path)
        below = [os.path.join(at, name) for at, _, names in os.walk(path) for name in names]
        for name in filter(os.path.isfile, [path, *below]):
            with open(name, "rb") as file:
                os.fsync(file.fileno())
    options = [f"--checkpoint={path}", f"--step={int(step)}", *["--wait"] * wait]
    ran = subprocess.run(
        ["yard", "report", *options], stderr=subprocess.PIPE, text=True, check=False
    )
    if ran.returncode:
        raise _ReportError(ran.returncode, ran.args, None, ran.stderr)
    sys.stderr.write(ran.stderr)


def report(
    metrics: Mapping[str, SupportsFloat | Mapping[str, Any]] | None = None,
    /,
    *,
    step: SupportsInt | None = None,
    total_steps: SupportsInt | None = None,
    **more: SupportsFloat | Mapping[str, Any],
) -> None:
    """Reports metrics, as in `report(loss=0.3, step=400)` or `report({"val/loss": tensor})`.

    For the metric of a search, it waits for the decision whether the trial continues.
    """
    path = os.environ.get("YARD_METRICS_SOCKET")
    if not path:
        if "YARD_JOB_ID" in os.environ:
            _warn("YARD_METRICS_SOCKET is not set")
        return
    fields = _flatten({**(metrics or {}), **more}, "")
    counts = {"step": step, "total_steps": total_steps, "_rank": rank()}
    fields.update({name: int(value) for name, value in counts.items() if value is not None})
    line = json.dumps(fields).encode() + b"\n"
    try:
        if os.environ.get("YARD_SEARCH_METRIC") in fields:
            with _connect(path) as channel:
                channel.sendall(line)
                channel.shutdown(socket.SHUT_WR)
                while channel.recv(4096):
                    pass
        else:
            channel, lock = _shared_connection(path, os.getpid())
            with lock:
                channel.sendall(line)
    except OSError as error:
        _shared_connection.cache_clear()
        _warn(str(error))


class _ReportError(subprocess.CalledProcessError):
    def __str__(self) -> str:
        return f"cannot report the checkpoint: {self.stderr.strip()}"


def _flatten(metrics: Mapping[str, Any], prefix: str) -> dict[str, float | str | None]:
    """As on the metrics socket, `{"val": {"loss": 1}}` is `val/loss`."""
    fields = {}
    for name, value in metrics.items():
        if isinstance(value, Mapping):
            fields.update(_flatten(value, f"{prefix}{name}/"))
        else:
            fields[f"{prefix}{name}"] = _number(value)
    return fields


def _number(value: SupportsFloat | None) -> float | str | None:
    """A bad value must not stop the training. As text, it causes a warning of the job."""
    try:
        return None if value is None else float(value.item() if hasattr(value, "item") else value)
    except (TypeError, ValueError, RuntimeError):
        return type(value).__name__


@lru_cache(maxsize=1)
def _shared_connection(path: str, pid: int) -> tuple[socket.socket, Lock]:
    """The pid gives a forked process its own."""
    return _connect(path), Lock()


def _connect(path: str) -> socket.socket:
    # The path may be longer than a socket address.
    directory = os.open(os.path.dirname(path), os.O_PATH)
    try:
        channel = socket.socket(socket.AF_UNIX)
        channel.connect(f"/proc/self/fd/{directory}/{os.path.basename(path)}")
        return channel
    finally:
        os.close(directory)


@lru_cache(maxsize=8)
def _warn(cause: str) -> None:
    print(f"yard: cannot report metrics: {cause}", file=sys.stderr)
