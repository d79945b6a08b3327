"""The handle of a `score`. It imports its modules late, to keep `import yardwork` fast."""

from __future__ import annotations

from typing import Any

from .._job import Job, progress
from ._scores import Scores

SCORE_LABEL = "yard-score"
# All jobs of a `score`, the first one and its retries, have the same value for this label.
SCORE_ID_LABEL = "yard-score-id"
# A job has this label if the user has not named it, so that `yard.job("score")` finds it.
UNNAMED_SCORE_LABEL = "yard-score-unnamed"
# A job has this label if its function gets the rows of a table as dicts.
ROWS_LABEL = "yard-score-rows"


class ScoreJob(Job):
    """The job of a `score`, or of one of its retries. `yard.job(id)` returns it in any process."""

    def result(self, timeout: float | None = None) -> Scores:
        """Waits for the job, and returns or raises what `score` does. Ctrl-C only stops waiting."""
        from ._results import wait_for_scores

        return wait_for_scores(self._program, self, timeout)

    def partial_results(self) -> dict[int, Any]:
        """The results of a finished job, by the position of their item, even if it has failed."""
        from ._partial import partial_results

        return partial_results(self._program, self)

    def retry(self, function: Any = None, **fields: Any) -> ScoreJob:
        """Submits a job for the missing and failed items. Its `result()` has all items.

        `function` is a corrected function. Keyword arguments replace `workers` or job fields. If
        the newest job of this `score` is still running or lacks no result, this returns it.
        """
        from ._retry import retry_score

        job_id = retry_score(self, function, fields)
        return self if job_id == self.id else ScoreJob(self._program, job_id)

    def _progress(self) -> str:
        job = self.info()
        return progress({**job, "task_count": 1}) + _item_counts(job["batch"] or {})


def _item_counts(batch: dict[str, Any]) -> str:
    if not batch.get("items"):
        return ""
    text = f": {batch['done']} of {batch['items']} items"
    if batch["failed"]:
        text += f", {batch['failed']} failed"
    if batch["remaining_ms"]:
        minutes, seconds = divmod(round(batch["remaining_ms"] / 1000), 60)
        text += f", {minutes}:{seconds:02} left"
    return text
