"""`yard.map`. `_run` submits the job and reads its results; `_worker` runs in each task."""
