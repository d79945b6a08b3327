"""A row of the survey: one piece of work, done by Trainyard and by a baseline."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True)
class Row:
    name: str
    work: Callable[[], object]
    baseline_name: str
    baseline: Callable[[], object]


def shell(script: str) -> bytes:
    """Runs a script, which must succeed, and returns its stdout."""
    ran = subprocess.run(["sh", "-ec", script], capture_output=True, check=False, timeout=120)
    if ran.returncode:
        sys.exit(f"{script} failed:\n{ran.stderr.decode()[-2000:]}")
    return ran.stdout


def shell_row(name: str, script: str, baseline_name: str, baseline_script: str) -> Row:
    return Row(name, lambda: shell(script), baseline_name, lambda: shell(baseline_script))


def repeated(count: int, script: str) -> str:
    return f"for i in $(seq {count}); do {script}; done"
