"""Checks that a hang keeps NCCL's RAS status and PyTorch's flight recorder."""

from __future__ import annotations

import re

from .cluster import require
from .fleet import Fleet


def nccl_hang(fleet: Fleet) -> str:
    """Needs NCCL 2.24 and PyTorch 2.8, or later versions."""
    cluster = fleet.cluster
    nodes = fleet.gang("torch")
    resources = {"gpus": 1, "cpus": 1, "memory": "4GiB"}
    job = cluster.submit(
        nodes,
        "python3 hang.py",
        launch="torch",
        resources=resources,
        # Only a job with auto_resume is asked for a dump. `stall.kill` postpones its restart.
        auto_resume=True,
        retry={"infra": 1},
        stall={"kill": "1h"},
    )
    culprit = f"rank {len(nodes) - 1} on"
    cluster.await_job(job, f"`why` naming {culprit}", lambda: culprit in cluster.yard("why", job))
    listing = cluster.yard("files", "ls", f"{job}:logs")
    dumps = set(re.findall(r"flight-recorder-\d+", listing))
    require(len(dumps) == len(nodes), f"{len(dumps)} of {len(nodes)} ranks wrote a dump")
    statuses = re.findall(r"nccl-ras-0\.\w+", listing)
    require(statuses, "NCCL's RAS status was not kept")
    status = cluster.yard("files", "cat", f"{job}:logs/{statuses[0]}")
    require("AllReduce" in status, f"{statuses[0]} has no counts of collectives")
    return f"the hang kept {statuses[0]} and {len(dumps)} flight recorder dumps"
