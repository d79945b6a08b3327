"""The checkpoints of a map's task. It runs in a bundle, so it needs only the standard library.

A task with one item leaves the job's checkpoints to the function. A task with several items uses
them for its results, and hides them from the function, which could not know whose they are.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

# Checkpoints share a quota with those of training jobs.
_BYTES_MAX = 32 << 20
_BYTES_PER_SECOND = 1 << 20
_JOB_CHECKPOINTS_PER_SECOND = 16
_INTERVAL_SECONDS_MIN = 1
_INTERVAL_SECONDS_MAX = 60
# The node captures a checkpoint some time after its report.
_COPIES_KEPT = 3


class ResultCheckpoints:
    """Reports copies of a results file, so that the next attempt continues on any node."""

    def __init__(self, results: Path) -> None:
        self._results, self._environment = results, dict(os.environ)
        self._directory = os.environ.get("YARD_CHECKPOINT_DIR")
        resume_from = os.environ.get("YARD_RESUME_FROM")
        self.restored = Path(resume_from).read_bytes() if resume_from else b""
        for name in self._environment:
            if name.startswith(("YARD_CHECKPOINT_", "YARD_RESUME_")):
                del os.environ[name]
        self._copies = [Path(resume_from)] if resume_from else []
        self._saved_bytes = len(self.restored)
        self._start = time.monotonic()
        self._schedule()

    def save_if_due(self, finished_count: int, size_bytes: int) -> None:
        if time.monotonic() >= self._due:
            self.save(finished_count, size_bytes)

    def save(self, finished_count: int, size_bytes: int) -> None:
        if not (self._saved_bytes < size_bytes <= _BYTES_MAX and self._directory):
            return
        copy = Path(self._directory, f"results-{finished_count}")
        command = ["yard", "report", f"--checkpoint={copy}", f"--step={finished_count}"]
        try:
            shutil.copyfile(self._results, copy)
            subprocess.run(command, env=self._environment, check=True)
            self._copies.append(copy)
            if len(self._copies) > _COPIES_KEPT:
                self._copies.pop(0).unlink()
        except (OSError, subprocess.CalledProcessError) as error:
            print(f"warning: cannot checkpoint the task's results: {error}", file=sys.stderr)
        self._saved_bytes = size_bytes
        self._schedule()

    def _schedule(self) -> None:
        """A restart repeats about a tenth of the work, unless that would burden the cluster."""
        now = time.monotonic()
        interval = max(
            _INTERVAL_SECONDS_MIN,
            (now - self._start) / 10,
            self._saved_bytes / _BYTES_PER_SECOND,
            int(self._environment["YARD_TASK_COUNT"]) / _JOB_CHECKPOINTS_PER_SECOND,
        )
        self._due = now + min(interval, _INTERVAL_SECONDS_MAX)


def claim_checkpoint_dir(map_id: str, pickled_item: bytes) -> None:
    """Raises if an earlier map has left the checkpoint of another item in the task's directory."""
    directory = Path(os.environ["YARD_CHECKPOINT_DIR"])
    directory.mkdir(parents=True, exist_ok=True)
    marker = directory / ".yard-map-item"
    digest = hashlib.sha256(pickled_item).hexdigest()
    has_files = any(not name.startswith(".") for name in os.listdir(directory))
    # Equal items, such as sets, may have different pickles. A retry has the same map id.
    if has_files and marker.exists() and not {map_id, digest} & set(marker.read_text().split()):
        raise FileExistsError(
            f"{directory} has the checkpoint of an earlier map's item, which differs from this "
            "one; delete it, or use another checkpoint.dir or checkpoint.mode: published"
        )
    marker.write_text(f"{map_id} {digest}\n")
