"""Checks of what differs between GPU hosts. Each returns what it has verified."""

from __future__ import annotations

import re

from .cluster import Skipped, require, temporary_cluster
from .fleet import Fleet
from .gpus import bare

FRAMEWORK_MEMORY = "4GiB"


def reasons(fleet: Fleet, node: str, *kinds: str) -> str:
    """The reasons of a node's conditions of these kinds."""
    return "; ".join(one["why"] for one in fleet.show(node)["health"] if one["kind"] in kinds)


def desktop(fleet: Fleet, node: str) -> str:
    blocked = reasons(fleet, node, "GpuForeign", "GpuDirty")
    fix = "if that is a program of the desktop, add its name to health.desktop_programs"
    require(not blocked, f"a GPU is {blocked}; {fix}")
    resources = {"gpus": len(fleet.gpus(node))}
    found = fleet.cluster.probe([node], "driver_status", resources=resources)[0]
    if not found["graphics_process_count"]:
        raise Skipped("nvidia-smi lists no graphics process")
    return f"a job got all GPUs next to {found['graphics_process_count']} graphics processes"


def fabric(fleet: Fleet, node: str) -> str:
    problem = reasons(fleet, node, "Driver")
    fix = "if CUDA works there nevertheless, set health.fabric = false and report a bug"
    require("fabric" not in problem, f"{problem}; {fix}")
    resources = {"gpus": len(fleet.gpus(node))}
    found = fleet.cluster.probe([node], "driver_status", resources=resources)[0]
    states = set(found["fabric_states"]) - {"N/A"}
    if not states:
        raise Skipped("nvidia-smi reports no fabric state")
    require(states == {"Completed"}, f"the node takes GPU jobs, but its fabric is {states}")
    return "all GPUs have joined their fabric, and the node takes GPU jobs"


def xids(fleet: Fleet, node: str) -> str:
    found = fleet.cluster.probe([node], "xids")[0]
    harmless = set(found["nonfatal"]) - set(found["others"])
    if not harmless:
        raise Skipped("the kernel log is unreadable for jobs, or has no nonfatal XID")
    blamed = harmless & set(re.findall(r"XID (\d+)", reasons(fleet, node, "GpuFault")))
    require(not blamed, f"a GPU is out of service for the nonfatal XIDs {sorted(blamed)}")
    return f"the nonfatal XIDs {sorted(harmless)} have not blocked a GPU"


def gpu_ids(fleet: Fleet, node: str) -> str:
    """Libraries such as vLLM use an index both for CUDA and for NVML."""
    uuids, cluster = fleet.gpus(node), fleet.cluster
    if any(uuid.startswith("MIG-") for uuid in uuids):
        raise Skipped("MIG instances have no indices")
    # The temporary cluster is new, so indices must be its default.
    gpus = {"count": 1} if cluster.is_temporary else {"count": 1, "ids": "index"}
    command = "python3 probe.py indices 5"
    jobs = [cluster.submit([node], command, resources={"gpus": gpus}) for _ in uuids]
    ranks = [cluster.results(job)[0] for job in jobs]
    for rank in ranks:
        require(rank["gpus"] == bare(rank["nvml"]), f"CUDA and NVML disagree: {rank}")
    return f"in each of {len(ranks)} jobs, the index names the same GPU for CUDA and NVML"


def run_framework(fleet: Fleet, node: str, name: str, command: str, launch: str) -> None:
    """Runs a framework on one GPU while another job holds the first, and checks its GPU."""
    uuids, cluster = fleet.gpus(node), fleet.cluster
    image = fleet.image_with(node, name)
    if len(uuids) > 1:
        holder = cluster.submit([node], "echo ready; sleep 9999", resources={"gpus": 1})
        cluster.await_job(holder, "its start", lambda: "ready" in cluster.logs(holder))
    # The plain probe shows which GPU the job has, before the framework changes any variable.
    script = f"python3 probe.py cuda 0 && {command}"
    resources = {"gpus": 1, "memory": FRAMEWORK_MEMORY, "cpus": 1}
    job = cluster.submit([node], script, image=image, launch=launch, resources=resources)
    seen = [result["gpus"] for result in cluster.results(job)]
    require(len(seen) == 2 and seen[0] == seen[1], f"the job and {name} saw the GPUs {seen}")
    cluster.cancel_jobs()


def deepspeed(fleet: Fleet, node: str) -> str:
    for launch in ("plain", "deepspeed"):
        run_framework(fleet, node, "deepspeed", "deepspeed --no_local_rank probe.py cuda 0", launch)
    return "DeepSpeed started on the job's GPU, with and without `launch: deepspeed`"


def vllm(fleet: Fleet, node: str) -> str:
    run_framework(fleet, node, "vllm", "python3 probe.py vllm", "plain")
    return "vLLM found the job's GPU"


def cpus(fleet: Fleet, node: str) -> str:
    uuids = fleet.gpus(node)
    if len(fleet.show(node)["facts"]["numa_cpus"]) < 2:
        raise Skipped("the node has one NUMA node")
    if not fleet.cluster.is_temporary:
        return pinned_jobs(fleet, node, len(uuids))
    # A temporary cluster normally pins no job, so that the other checks can use all CPUs.
    with temporary_cluster(fleet.cluster.program, fleet.options.timeout) as cluster:
        cluster.pin_jobs()
        return pinned_jobs(Fleet(cluster, fleet.options, [node]), node, len(uuids))


def pinned_jobs(fleet: Fleet, node: str, count: int) -> str:
    cluster, resources = fleet.cluster, {"gpus": 1, "cpus": 1}
    command = "python3 probe.py affinity 5"
    jobs = [cluster.submit([node], command, resources=resources) for _ in range(count)]
    for rank in [cluster.results(job)[0] for job in jobs]:
        if len(rank["cpus"]) > 1:
            raise Skipped("the agent does not pin jobs to CPUs; it needs root and cpus_bound")
        require(set(rank["cpus"]) <= set(rank["local_cpus"]), f"a CPU is far from its GPU: {rank}")
    return f"each of {count} jobs got a CPU near its GPU"
