"""`yard.score`. `_run` submits a batch scoring job for `_items`; `_worker` runs in each task."""
