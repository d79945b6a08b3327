"""Runs each test in its own shared directory, on an idle cluster."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from support import run, unfinished_jobs, wait_for

LOG_PATTERNS = ("*.out", "*.err", "*.log", "*.stdout", "*.stderr")
LOG_TAIL_LINES = 30


@pytest.fixture(autouse=True)
def job_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    yield
    # The directory disappears with the cluster. Pytest shows this output if the test has failed.
    for log in sorted(path for pattern in LOG_PATTERNS for path in tmp_path.rglob(pattern)):
        lines = log.read_text(errors="replace").splitlines()
        print(f"==> {log.relative_to(tmp_path)}", *lines[-LOG_TAIL_LINES:], sep="\n")
    if jobs := unfinished_jobs():
        run("scancel", *jobs)
    wait_for("an idle cluster", lambda: not unfinished_jobs())
