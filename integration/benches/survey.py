"""Times everyday work next to a baseline, on three coordinators and one node.

Run by `scripts/bench survey [PATTERN]`: survey.py PROGRAM [PATTERN]. It measures the rows whose
names match the regular expression, and ends with the worst ratios.
"""

from __future__ import annotations

import os
import re
import statistics
import sys
import time

import survey_functions
import survey_jobs
import survey_reads
from dev_cluster import dev_cluster, figure, milliseconds
from survey_row import Row

TURNS_MAX = 15
# A row gets no further turn after this time.
ROW_SECONDS = 5
WORST_COUNT = 20


def measure(row: Row) -> float:
    """Prints the medians of alternating turns, and returns their ratio."""
    turns: list[tuple[float, float]] = []
    os.sync()
    deadline = time.monotonic() + ROW_SECONDS
    while len(turns) < TURNS_MAX and time.monotonic() < deadline:
        turns.append((milliseconds(row.work), milliseconds(row.baseline)))
    own, baseline = (statistics.median(turn[side] for turn in turns) for side in [0, 1])
    figure(row.name, own, "ms")
    figure(f"{row.name}_{row.baseline_name}", baseline, "ms")
    figure(f"{row.name}_ratio", own / baseline, "x")
    return own / baseline


def main() -> None:
    program, pattern = sys.argv[1], "".join(sys.argv[2:])
    ratios: dict[str, float] = {}
    with dev_cluster(program, nodes=1, coordinators=3) as yard:
        yard("slurm", "install", "bin")
        os.symlink(program, "bin/yard")
        os.environ["PATH"] = f"{os.getcwd()}/bin:{os.environ['PATH']}"
        survey_jobs.write_code()
        for area in [survey_jobs.rows, survey_reads.rows, survey_functions.rows]:
            ratios |= {row.name: measure(row) for row in area() if re.search(pattern, row.name)}
    for name in sorted(ratios, key=ratios.__getitem__, reverse=True)[:WORST_COUNT]:
        print(f"# {ratios[name]:6.1f} x  {name}")


if __name__ == "__main__":
    main()
