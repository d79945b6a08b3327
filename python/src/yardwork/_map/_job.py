"""The handle of a map. Its methods import their modules late, to keep `import yardwork` fast."""

from __future__ import annotations

from typing import Any

from .._job import Job

# All jobs of a map, the first one and its retries, have the same value for this label.
MAP_LABEL = "yard-map"
# Marks a map without a `name` from the user.
UNNAMED_LABEL = "yard-map-unnamed"


class MapJob(Job):
    """The job of a `map`, or of one of its retries. `yard.job(id)` returns it in any process."""

    def result(self, timeout: float | None = None) -> list[Any]:
        """Waits for the job, and returns or raises what `map` does. Ctrl-C only stops waiting."""
        from ._run import final_results

        self.wait(timeout, check=False)
        return final_results(self._program, self.id)

    def partial_results(self) -> dict[int, Any]:
        """The results that exist now, by the index of their item. The job may still be running."""
        from ._results import Results
        from ._run import partial_results

        return partial_results(Results(self._program, self.id))

    def retry(self, function: Any = None, **fields: Any) -> MapJob:
        """Submits a job for the items without a value. Its `result()` has those of all items.

        `function` is a corrected function. Keyword arguments replace job fields, such as `memory`.
        If the map's newest job is still running or lacks no value, this returns that job.
        """
        from ._retry import retry

        return MapJob(self._program, retry(self._program, self.info(), function, fields))
