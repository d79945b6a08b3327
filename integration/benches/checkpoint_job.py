"""The job of `checkpoint.py`. It reports one checkpoint, and prints the time of each event.

usage: checkpoint_job.py SIZE_MIB idle|busy
"""

import os
import subprocess
import sys
import time
from pathlib import Path

# How long the job runs between writing its checkpoint and reporting it.
BASELINE_SECONDS = 3
SHARD_COUNT = 4


def write_checkpoint(directory: Path, size_mib: int) -> None:
    """Writes random shards. They are flushed, so that no measurement includes their write-back."""
    directory.mkdir()
    for shard in range(SHARD_COUNT):
        with (directory / f"shard-{shard}.bin").open("wb") as file:
            for _ in range(size_mib // SHARD_COUNT):
                file.write(os.urandom(1 << 20))
    os.sync()


def train(is_busy: bool, seconds: float) -> None:
    """Runs CPU-bound steps of about 10 ms on one core, or sleeps."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        if is_busy:
            sum(number * number for number in range(200_000))
            print("step", time.time())
        else:
            time.sleep(0.5)


def main() -> None:
    size_mib, activity = sys.argv[1:]
    if os.environ["YARD_RESUME_FROM"]:
        print("resumed", time.time())
    else:
        path = Path(os.environ["YARD_CHECKPOINT_DIR"], "step-1")
        write_checkpoint(path, int(size_mib))
        print("written", time.time())
        train(activity == "busy", BASELINE_SECONDS)
        print("reported", time.time())
        subprocess.run(["yard", "report", "--checkpoint", path, "--step", "1"], check=True)
    train(activity == "busy", seconds=3600)


if __name__ == "__main__":
    main()
