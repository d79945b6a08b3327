"""Submits and finds jobs."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Literal, TypeVar, overload

from ._admin import Pools, Queues, Secrets, Volumes
from ._data import Data
from ._errors import InvalidError, NotFoundError
from ._job import Job, Search, Task
from ._map._job import MAP_LABEL, UNNAMED_LABEL, MapJob
from ._program import Program, flags, text
from ._score._job import SCORE_LABEL, UNNAMED_SCORE_LABEL, ScoreJob
from ._score._scores import Scores
from ._search import _space

_T = TypeVar("_T")
_R = TypeVar("_R")
_RESOURCES = ["gpus", "cpus", "memory", "disk"]
# The numbers and Booleans in these fields are parameters, whose types matter.
_TYPED_FIELDS = ("search.", "sweep.")
_SEARCH_SETTINGS = [
    "rank_by",
    "method",
    "samples",
    "seed",
    "pass_",
    "early_stop",
    "max_running",
    "max_failures",
    "max_gpu_hours",
    "extends",
]


class Cluster:
    """A cluster, by the name of its context. The default is the one that `yard` would use."""

    def __init__(self, context: str | None = None, *, address: str | None = None) -> None:
        self._program = program = Program(flags({"context": context, "address": address}))
        self.data = Data(program)
        self.pools, self.queues = Pools(program, "pool"), Queues(program, "queue")
        self.volumes, self.secrets = Volumes(program, "mount"), Secrets(program, "secret")

    def submit(self, command: str | Sequence[object] | None = None, **fields: Any) -> Job:
        """Submits a shell line or an argument list. Keyword arguments are fields of the job file.

        `gpus`, `cpus`, `memory` and `disk` are short for those of `resources`.
        """
        return submit(self._program, {"command": command, **fields})

    def search(
        self,
        command: str | Sequence[object] | Callable[..., object],
        params: Mapping[str, object],
        *,
        metric: str | None = None,
        goal: str,
        **fields: Any,
    ) -> Search:
        """Submits a search. Keyword arguments are its settings (`pass_` is `pass`) or job fields.

        A function gets the parameters as keyword arguments or as one dict, and returns the metric.
        """
        given = {key.rstrip("_"): fields.pop(key) for key in _SEARCH_SETTINGS if key in fields}
        params = {name: _space.domain(name, values) for name, values in params.items()}
        search = {"params": params, "metric": metric, "goal": goal, **given}
        if not callable(command):
            if metric is None:
                fix = "name the metric that the command reports, as in metric='loss'"
                raise InvalidError("search needs a metric", fix, field="search.metric")
            return Search(self._program, self.submit(command, search=search, **fields).id)
        from ._search._submit import submit_function

        search["metric"] = metric or "value"
        return Search(self._program, submit_function(self._program, command, search, fields).id)

    @overload
    def map(
        self,
        function: Callable[[_T], _R],
        items: Iterable[_T],
        *,
        return_exceptions: Literal[False] = False,
        **fields: Any,
    ) -> list[_R]: ...

    @overload
    def map(
        self,
        function: Callable[..., _R],
        items: Iterable[Any],
        *more_items: Iterable[Any],
        return_exceptions: Literal[False] = False,
        **fields: Any,
    ) -> list[_R]: ...

    @overload
    def map(
        self,
        function: Callable[..., _R],
        items: Iterable[Any],
        *more_items: Iterable[Any],
        return_exceptions: bool,
        **fields: Any,
    ) -> list[_R | Exception]: ...

    def map(
        self,
        function: Callable[..., Any],
        items: Iterable[Any],
        *more_items: Iterable[Any],
        batch: int | None = None,
        max_running: int | None = None,
        return_exceptions: bool = False,
        **fields: Any,
    ) -> list[Any]:
        """Calls a function on each item in the cluster, and returns the results in order.

        Each task gets `batch` items and the resources in `fields`. Ctrl-C cancels the job. With
        `return_exceptions`, an item's exception becomes its result.
        """
        from ._map._run import run_map

        iterables = [items, *more_items]
        return run_map(
            self._program, function, iterables, batch, max_running, return_exceptions, fields
        )

    def score(
        self,
        function: Callable[..., Any],
        items: Iterable[Any] | os.PathLike[str],
        *,
        column: Hashable | None = None,
        columns: Iterable[Hashable] | Literal[True] | None = None,
        batch: int | Mapping[str, Any] | None = None,
        workers: int | None = None,
        upload: bool = True,
        **fields: Any,
    ) -> Scores:
        """Calls a function on lists of `batch` items, and returns a result per item, in order.

        If `function` is a class, each of the `workers` creates one object, and calls that. `items`
        is a list, a DataFrame, or the path of a table or directory; without `upload`, a path on the
        nodes. `column` selects one column. With `columns`, a list of names or True for all, the
        function gets DataFrames instead of lists. After Ctrl-C, `job(id).result()` reattaches.
        """
        from ._score._items import Selection
        from ._score._run import run_score

        selection = Selection.of(column, columns)
        return run_score(self._program, function, items, selection, batch, workers, upload, fields)

    def job(self, name: int | str) -> Job:
        """The job with an id or a name, or `"last"`, as a `Search`, `MapJob` or `ScoreJob`."""
        if label := {"map": UNNAMED_LABEL, "score": UNNAMED_SCORE_LABEL}.get(str(name)):
            # Programs use this name for the newest such job, although it has that of its function.
            words = ["--output=json", "ls", "--all", "--limit=1", f"--label={label}=true"]
            rows = json.loads(self._program.run(*words, quiet=True))["items"]
            with suppress(NotFoundError):
                rows.append(self._program.json("show", str(name)))
            name = max((row["id"] for row in rows), default=name)
        job = self._program.json("show", "--", str(name))
        for label, kind in [(MAP_LABEL, MapJob), (SCORE_LABEL, ScoreJob)]:
            if label in (job["spec"] or {}).get("labels", {}):
                return kind(self._program, job["id"])
        return (Search if "search" in job else Job)(self._program, job["id"])

    def jobs(self, **filters: Any) -> list[dict[str, Any]]:
        """A row per job. Keyword arguments are the flags of `yard ls`."""
        return self._program.rows(
            "ls", *flags({key: it for key, it in filters.items() if it is not False})
        )


def submit(program: Program, fields: dict[str, Any], *options: str) -> Job:
    fields = {name: value for name, value in fields.items() if value is not None}
    if isinstance(count := fields.get("array"), int):
        fix = f"write range({count}) for {count} tasks, or '{count}' for the task with that index"
        raise InvalidError(f"array is {count}", fix, field="array")
    for name in fields.keys() & _RESOURCES:
        if name in fields.get("resources", {}):
            raise InvalidError(f"{name} is also set in resources", "remove one", field=name)
        fields["resources"] = {**fields.get("resources", {}), name: fields.pop(name)}
    spec = json.dumps(
        {name: _plain(name, value) for name, value in fields.items()}, ensure_ascii=False
    )
    return Job(program, program.json("submit", "-", *options, stdin=spec.encode())["id"])


def _plain(field: str, value: Any) -> Any:
    """A value as a job file has it."""
    if isinstance(value, Mapping):
        return {str(key): _plain(f"{field}.{key}", item) for key, item in value.items()}
    if isinstance(value, (list, tuple, range)):
        return [_plain(field, item) for item in value]
    if hasattr(value, "tolist"):
        return _plain(field, value.tolist())
    if hasattr(value, "total_seconds"):
        return f"{round(value.total_seconds() * 1000)}ms"
    is_number = isinstance(value, int) or (isinstance(value, float) and math.isfinite(value))
    if is_number and field.startswith(_TYPED_FIELDS):
        return value
    if isinstance(value, (str, int, float, os.PathLike, Task)):
        return text(value)
    if value is not None:
        raise InvalidError(
            f"{field}: cannot use {value!r}", "pass a string, number, list or dict", field=field
        )
    return None
