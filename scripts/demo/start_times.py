"""Prints how long ago a node's agent and its rank started. `pool.py` runs this with `yard exec`."""

import json
import os
import time
from contextlib import suppress
from pathlib import Path

STAT_START_TIME_INDEX = 19


def age_seconds(argument: bytes) -> float:
    """The age of the oldest process that has this text in its command line."""
    start_ticks = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if argument in (process / "cmdline").read_bytes():
                fields = (process / "stat").read_text().rpartition(") ")[2].split()
                start_ticks.append(int(fields[STAT_START_TIME_INDEX]))
    return time.clock_gettime(time.CLOCK_BOOTTIME) - min(start_ticks) / os.sysconf("SC_CLK_TCK")


facts = {
    "node": os.environ["YARD_NODE_NAME"],
    "user": f"{os.environ['USER']} (UID {os.getuid()})",
    "agent_age": age_seconds(b"\0agent\0run\0"),
    "rank_age": age_seconds(b"\0train.py\0"),
}
print(json.dumps(facts))
