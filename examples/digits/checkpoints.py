"""All that a training does to survive its machines: save when asked, say so, and begin there.

Trainyard speaks through three variables and one command. Without them, as in a job without
`checkpoint`, nobody asks and the training begins at step 0.
"""

from __future__ import annotations

import os
import subprocess
from dataclasses import dataclass
from pathlib import Path

import numpy as np

import digits
from digits import Floats


@dataclass
class State:
    """All that the next step depends on. The order of the images follows from `step`."""

    step: int
    flat: Floats
    velocity: Floats
    totals: Floats  # loss and right answers of the epoch so far


def resume() -> State:
    """The last checkpoint that any attempt has published, or the beginning."""
    if not (path := os.environ.get("YARD_RESUME_FROM")):
        return State(0, digits.initial(), np.zeros(digits.SIZE), np.zeros(2))
    with np.load(path) as file:
        return State(int(file["step"]), file["flat"], file["velocity"], file["totals"])


def is_asked_for() -> bool:
    """Whether a checkpoint is wanted: every so often, and before a drain or the time limit."""
    return os.path.exists(os.environ.get("YARD_CHECKPOINT_REQUEST", ""))


def save(state: State) -> None:
    """Writes a checkpoint into the directory of this attempt, and reports it once it is whole."""
    path = Path(os.environ["YARD_CHECKPOINT_DIR"], f"step-{state.step}.npz")
    digits.write(path, **vars(state))
    report = ["yard", "report", "--checkpoint", str(path), "--step", str(state.step)]
    subprocess.run(report, check=True)
