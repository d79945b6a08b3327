"""Checks of hang detection with real CUDA, on the first node. Each returns what it has verified."""

from __future__ import annotations

from .cluster import Failed, Json, Skipped, require
from .fleet import Fleet

# A hang with an evident culprit is restarted after three minutes, and a doubtful one after ten.
RESTART_MS_MAX = 300_000


def submit(fleet: Fleet, event: str, gpus_min: int) -> tuple[str, int]:
    """Submits `job/train.py` for all GPUs of the node. Returns the job and its number of ranks."""
    node = fleet.nodes[0]
    uuids = fleet.gpus(node)
    if len(uuids) < gpus_min or any(uuid.startswith("MIG-") for uuid in uuids):
        raise Skipped(f"needs {gpus_min} or more GPUs without MIG")
    image, count = fleet.image_with(node, "torch"), len(uuids)
    if not fleet.cluster.probe([node], "torch", image=image, resources={"gpus": 1})[0]["has_cuda"]:
        raise Skipped("PyTorch cannot use CUDA; install a build for this driver")
    resources = {"gpus": count, "cpus": count, "memory": f"{6 * count}GiB"}
    fields: Json = {"image": image, "launch": "torch", "auto_resume": True, "retry": {"infra": 1}}
    command = f"python3 train.py {event}"
    return fleet.cluster.submit([node], command, resources=resources, **fields), count


def reported_hang(fleet: Fleet, job: str) -> Json:
    """The hang that the cluster reports once the job has trained; empty if there is none."""
    hang: Json = (fleet.cluster.json("why", job).get("progress") or {}).get("hang") or {}
    return hang if hang.get("step") is not None else {}


def await_hang(fleet: Fleet, job: str) -> Json:
    fleet.cluster.await_job(job, "a hang report", lambda: reported_hang(fleet, job))
    return reported_hang(fleet, job)


def loader(fleet: Fleet) -> str:
    job, count = submit(fleet, "loader", gpus_min=2)
    hang = await_hang(fleet, job)
    culprit = hang["culprit"] or {}
    require(culprit.get("rank") == count - 1, f"expected rank {count - 1}: {hang['summary']}")
    require(hang["restart_cluster_ms"], f"no restart is planned: {hang['summary']}")
    delay_ms = hang["restart_cluster_ms"] - hang["since_cluster_ms"]
    require(delay_ms <= RESTART_MS_MAX, f"the restart is due only after {delay_ms // 1000} s")
    return f"the rank with the stuck loader was named, with a restart after {delay_ms // 1000} s"


def pipeline(fleet: Fleet) -> str:
    hang = await_hang(fleet, submit(fleet, "pipeline", gpus_min=2)[0])
    rank = (hang["culprit"] or {"rank": 0})["rank"]
    require(rank == 0, f"rank {rank} was named, but the GPU of rank 0 hangs: {hang['summary']}")
    return "the hang was reported, and no other stage was named"


def healthy_pause(event: str, fleet: Fleet) -> str:
    cluster, (job, _) = fleet.cluster, submit(fleet, event, gpus_min=1)

    def has_succeeded() -> bool:
        hang = reported_hang(fleet, job)
        require(not hang, f"the {event} was reported as a hang: {hang.get('summary')}")
        return bool(cluster.json("show", job)["state"] == "Succeeded")

    cluster.await_job(job, "its success", has_succeeded)
    return f"a silent {event} was not reported as a hang"


def initialization(fleet: Fleet) -> str:
    job, _ = submit(fleet, "initialization", gpus_min=2)
    if not fleet.cluster.wait(job):
        raise Failed(fleet.cluster.failure(job))
    require(fleet.cluster.json("show", job)["attempt"] == 1, "the job was restarted")
    return "a job that waited a minute in its first collective was not restarted"
