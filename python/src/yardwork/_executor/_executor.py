"""`Executor`: the interface of `concurrent.futures` to a pool of workers (docs/adr/python.md)."""

from __future__ import annotations

import concurrent.futures
import itertools
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from .._cluster import Cluster
from .._errors import InvalidError
from .._map._plan import TASKS_DEFAULT, check_fields

if TYPE_CHECKING:
    from ._pool import Pool

_P = ParamSpec("_P")
_R = TypeVar("_R")
# Each worker needs a thread and a process of `yard` here.
_WORKERS_MAX = 256
_DASK_SHUFFLE = "dataframe.shuffle.method"


class Executor(concurrent.futures.Executor):
    """Runs calls on up to `max_workers` tasks of one job. Other keyword arguments are job fields.

    The first call submits the job. `shutdown`, or a minute without calls, finishes it.
    """

    def __init__(
        self, max_workers: int | None = None, *, cluster: Cluster | None = None, **fields: Any
    ) -> None:
        # The late imports keep `import yardwork` fast.
        from ._call import Packer

        check_fields("Executor", fields.keys() - {"outputs"})
        for field in fields.keys() & {"initializer", "initargs", "checkpoint"}:
            fix = "remove it; to load something once per worker, use functools.cache"
            if field == "checkpoint":
                fix = "use map, which gives each item its own checkpoints"
            raise InvalidError(f"Executor does not take {field}", fix, field=field)
        # Libraries such as Dask read this attribute of the standard executors.
        self._max_workers = TASKS_DEFAULT if max_workers is None else max_workers
        if not 1 <= self._max_workers <= _WORKERS_MAX:
            fix = (
                f"max_workers must be greater than 0 and at most {_WORKERS_MAX}; for more, use map"
            )
            raise InvalidError(f"max_workers is {max_workers}", fix, field="max_workers")
        self._program, self._fields = (cluster or Cluster())._program, fields
        self._lock = threading.Lock()
        self._packer = Packer(fields)
        self._pool: Pool | None = None
        self._is_shut_down = False
        self._until_shutdown = ExitStack()
        # Dask's default shuffles through a directory, which the workers do not share.
        if (config := sys.modules.get("dask.config")) and not config.get(_DASK_SHUFFLE, None):
            self._until_shutdown.enter_context(config.set({_DASK_SHUFFLE: "tasks"}))

    def submit(
        self, fn: Callable[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs
    ) -> concurrent.futures.Future[_R]:
        """Schedules `fn(*args, **kwargs)`, with the values that all of them have now."""
        from .._function._environment import job_name
        from ._pool import Pool

        self._check_open()
        future: concurrent.futures.Future[_R] = concurrent.futures.Future()
        try:
            call = self._packer.pack(future, fn, args, kwargs)
        except Exception as error:  # noqa: BLE001
            future.set_exception(error)
            return future
        with self._lock:
            self._check_open()
            while not (self._pool and self._pool.add(call)):
                fields = {"name": job_name(fn, "executor"), **self._fields}
                self._pool = Pool(self._program, self._max_workers, fields)
        return future

    def map(
        self,
        fn: Callable[..., _R],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        **options: Any,
    ) -> Iterator[_R]:
        """Yields the results in order. A worker gets `chunksize` items at a time."""
        from .._function._environment import job_name
        from .._function._yielded import take

        if chunksize < 1:
            raise InvalidError(f"chunksize is {chunksize}", "use at least 1", field="chunksize")
        if chunksize == 1:
            return super().map(fn, *iterables, timeout=timeout, **options)

        # A local function is pickled by value, so the nodes do not need this package.
        def run_chunk(chunk: list[tuple[Any, ...]]) -> list[_R]:
            return [fn(*arguments) for arguments in chunk]

        run_chunk.__name__ = job_name(fn, "executor")
        rows = zip(*iterables)
        chunks = iter(lambda: take(itertools.islice(rows, chunksize)), [])
        results = super().map(run_chunk, chunks, timeout=timeout, **options)
        return (value for chunk in results for value in chunk)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accepts no more calls, and finishes the job once the accepted ones have finished."""
        with self._lock:
            self._is_shut_down = True
            self._until_shutdown.close()
        if self._pool:
            self._pool.close(wait=wait, cancel_futures=cancel_futures)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # Ctrl-C would also stop the processes of a `ProcessPoolExecutor`.
        if self._pool and kind and issubclass(kind, KeyboardInterrupt):
            self._pool.interrupt()
        self.shutdown()

    def _check_open(self) -> None:
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")
