"""Fits a line by stochastic gradient descent, and prints its weights.

In a job, it saves a checkpoint every ten steps, and pauses at step N while /srv/pause-N exists.
"""

import json
import os
import random
import subprocess
import time
from pathlib import Path

STEPS = 90


def save(step: int, weights: list[float]) -> None:
    name = f"step-{step}.json"
    Path(os.environ["YARD_CHECKPOINT_DIR"], name).write_text(json.dumps([step, weights]))
    subprocess.run(
        ["yard", "report", f"--checkpoint={name}", f"--step={step}", "--wait"], check=True
    )


def main() -> None:
    step, weights = 0, [0.0, 0.0]
    if resume_from := os.environ.get("YARD_RESUME_FROM"):
        step, weights = json.loads(Path(resume_from).read_text())
    print(f"starting at step {step} with {os.environ.get('TOKEN', '').upper()}", flush=True)
    while step < STEPS:
        step += 1
        x = random.Random(step).uniform(-1, 1)
        error = weights[0] * x + weights[1] - (3 * x + 1)
        weights = [weights[0] - 0.02 * error * x, weights[1] - 0.02 * error]
        if "YARD_CHECKPOINT_DIR" in os.environ and step % 10 == 0:
            save(step, weights)
            print(f"saved step {step}", flush=True)
            while Path(f"/srv/pause-{step}").exists():
                time.sleep(0.1)
    print(f"weights {weights}")


main()
