"""How a map's items are divided into tasks, and how its jobs record that in their labels."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from .._errors import InvalidError
from ._job import MAP_LABEL

# Marks a job from `MapJob.retry`, which skips the items that earlier jobs have finished.
RETRY_LABEL = "yard-map-retry"
TASKS_DEFAULT = 16
TASKS_MAX = 10_000
# The number of ranges that a job file may list in `array.indices`.
_RANGES_MAX = 512
_RESERVED = [
    "command",
    "args",
    "array",
    "sweep",
    "search",
    "outputs",
    "nodes",
    "ranks_per_node",
    "launch",
    "roles",
]


class Plan(NamedTuple):
    """Task N has the items from `N * batch` on, in every job of the map."""

    id: str
    item_count: int
    batch: int
    return_exceptions: bool

    @classmethod
    def from_labels(cls, labels: Mapping[str, str]) -> Plan:
        counts = int(labels["yard-map-items"]), int(labels["yard-map-batch"])
        return cls(labels[MAP_LABEL], *counts, labels["yard-map-exceptions"] == "return")

    def labels(self) -> dict[str, str]:
        return {
            MAP_LABEL: self.id,
            "yard-map-items": str(self.item_count),
            "yard-map-batch": str(self.batch),
            "yard-map-exceptions": "return" if self.return_exceptions else "raise",
        }

    @property
    def task_count(self) -> int:
        return math.ceil(self.item_count / self.batch)

    def items(self, task: int) -> range:
        return range(task * self.batch, min((task + 1) * self.batch, self.item_count))


def check_fields(caller: str, fields: Iterable[str]) -> None:
    for field in set(fields).intersection(_RESERVED):
        fix = f"remove it, or use submit; each task of {caller} is one process"
        raise InvalidError(f"{caller} does not take {field}", fix, field=field)


def choose_batch(item_count: int, batch: int | None, checkpoint: object) -> int:
    """A checkpoint belongs to a task, so with `checkpoint`, each item needs a task of its own."""
    least = max(1, math.ceil(item_count / TASKS_MAX))
    if batch is not None and batch < least:
        fix = f"use at least {least}; a map has at most {TASKS_MAX} tasks"
        raise InvalidError(f"batch is {batch}", fix, field="batch")
    if not checkpoint:
        return batch or max(1, math.ceil(item_count / TASKS_DEFAULT))
    if least > 1:
        fix = f"remove checkpoint, or pass at most {TASKS_MAX} items"
        message = f"checkpoint needs a task for each of the {item_count} items"
        raise InvalidError(message, fix, field="checkpoint")
    if batch not in (None, 1):
        fix = "remove batch; or remove checkpoint, since finished items are kept without it"
        message = f"batch is {batch}, but the items of a task would share one checkpoint"
        raise InvalidError(message, fix, field="batch")
    if isinstance(checkpoint, Mapping) and checkpoint.get("per_task") is False:
        message = "checkpoint.per_task is false, so all items would share one checkpoint"
        raise InvalidError(message, "remove it", field="checkpoint.per_task")
    return 1


def format_tasks(tasks: Iterable[int]) -> str:
    """Ranges such as `0-3,7-7`. If there would be too many, they include the smallest gaps."""
    ordered = sorted(tasks)
    gaps = [at for at in range(1, len(ordered)) if ordered[at] > ordered[at - 1] + 1]
    gaps.sort(key=lambda at: ordered[at - 1] - ordered[at])
    starts = [0, *sorted(gaps[: _RANGES_MAX - 1])]
    ends = [*starts[1:], len(ordered)]
    return ",".join(f"{ordered[start]}-{ordered[end - 1]}" for start, end in zip(starts, ends))
