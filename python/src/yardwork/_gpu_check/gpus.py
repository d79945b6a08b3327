"""Checks of one node's GPUs, with and without a container. Each returns what it has verified."""

from __future__ import annotations

import os
import pwd
from pathlib import Path

from .cluster import Failed, Json, Skipped, require, temporary_cluster
from .fleet import Fleet

# How long jobs that must overlap keep their GPUs.
HOLD_S = 8
CDI_DIRECTORIES = ("/etc/cdi", "/run/cdi")
CONSUMER_MODELS = ("geforce", "titan", "quadro", "rtx")


def bare(uuids: list[str]) -> list[str]:
    """UUIDs without `GPU-` or `MIG-`, as CUDA reports them, sorted."""
    return sorted(uuid[4:] for uuid in uuids)


def why_no_gpus(fleet: Fleet, node: str) -> str:
    """The first thing that a node lacks for its agent to find GPUs, and the next step."""
    found = fleet.cluster.probe([node], "driver_parts")[0]
    then = "then restart the agent"
    if not found["has_pci_device"] and not found["has_module"]:
        return "it has no NVIDIA PCI device; check `lspci -d 10de:` there, or select other --nodes"
    if not found["has_module"]:
        return f"the kernel module is not loaded; install the driver or `modprobe nvidia`, {then}"
    if not found["has_nvml"]:
        return f"libnvidia-ml.so.1 is missing; install the driver's user-space libraries, {then}"
    return f"the driver is loaded; check that `nvidia-smi -L` lists GPUs there, {then}"


def inventory(fleet: Fleet, node: str) -> str:
    shown = fleet.show(node)
    problems = [one for one in shown["health"] if one["kind"].startswith(("Gpu", "Driver"))]
    require(not problems, "; ".join(f"{one['kind']}: {one['why']}" for one in problems))
    if not shown["gpus"]:
        raise Failed(f"the node has no GPUs: {why_no_gpus(fleet, node)}")
    uuids = fleet.gpus(node)
    listed = fleet.cluster.probe([node], "smi", resources={"gpus": len(uuids)})[0]["uuids"]
    summary = f"{len(uuids)} x {shown['gpus'][0]['model']}"
    if listed is None:
        return f"{summary}; there is no nvidia-smi to compare with"
    require(set(uuids) <= set(listed), f"the node has {uuids}, and nvidia-smi lists {listed}")
    whole = [uuid for uuid in listed if uuid.startswith("GPU-")]
    has_mig = len(whole) < len(listed)
    require(has_mig or len(whole) == len(uuids), f"the node lacks some of {listed}")
    return f"{summary}, as nvidia-smi lists them"


def devices(fleet: Fleet, node: str) -> str:
    fleet.gpus(node)
    errors = fleet.cluster.probe([node], "control", resources={"gpus": 1})[0]
    listed = ", ".join(f"{path} ({error})" for path, error in errors.items())
    fix = "run `nvidia-modprobe -u -c 0` as root on the node, and check the files' permissions"
    require(not errors, f"a rank cannot open {listed}; {fix}")
    return "a rank can open /dev/nvidiactl and /dev/nvidia-uvm"


def overlapping_jobs(fleet: Fleet, node: str, count: int, gpus: float) -> list[list[str]]:
    """The GPUs that CUDA shows to each of several jobs."""
    cluster, command = fleet.cluster, f"python3 probe.py cuda {HOLD_S}"
    jobs = [cluster.submit([node], command, resources={"gpus": gpus}) for _ in range(count)]
    return [cluster.results(job)[0]["gpus"] for job in jobs]


def isolation(fleet: Fleet, node: str) -> str:
    uuids = fleet.gpus(node)
    seen = overlapping_jobs(fleet, node, len(uuids), 1)
    require(sorted(seen) == [[uuid] for uuid in bare(uuids)], f"the jobs saw {seen}")
    return f"each of {len(uuids)} concurrent jobs used its own GPU, and saw no other"


def sharing(fleet: Fleet, node: str) -> str:
    fleet.gpus(node)
    ranks = fleet.cluster.probe([node], "cuda 0", resources={"gpus": 1}, ranks_per_node=2)
    seen = [rank["gpus"] for rank in ranks]
    require(len(seen) == 2 and seen[0] == seen[1], f"two ranks on one GPU saw {seen}")
    seen = overlapping_jobs(fleet, node, 2, 0.5)
    require(seen[0] == seen[1], f"two jobs with half a GPU saw {seen}")
    return "two ranks, and two jobs with half a GPU each, shared one GPU"


def whole_node(fleet: Fleet, node: str) -> str:
    uuids = fleet.gpus(node)
    if any(uuid.startswith("MIG-") for uuid in uuids):
        raise Skipped("a process can use only one MIG instance")
    count = len(uuids)
    ranks = fleet.cluster.probe([node], "cuda 0", resources={"gpus": count}, ranks_per_node=count)
    seen = [sorted(rank["gpus"]) for rank in ranks]
    require(seen == [bare(uuids)] * count, f"the ranks saw {seen}")
    return f"each of {count} ranks saw all GPUs"


def drain(fleet: Fleet, node: str) -> str:
    cluster, uuids = fleet.cluster, fleet.gpus(node)
    if not cluster.is_temporary:
        raise Skipped("it would drain a GPU of your cluster; run without --cluster")
    cluster.yard("node", "drain", node, "--gpu", uuids[0], "--reason", "gpu-check")
    try:
        job = cluster.submit([node], "python3 probe.py smi", resources={"gpus": len(uuids)})
        # A later job has run, so the scheduler has considered this one.
        cluster.probe([node], "smi")
        state = cluster.json("show", job)["state"]
        require(state in ("Pending", "Queued"), f"a job for the drained GPU is {state}")
    finally:
        cluster.yard("node", "undrain", node, "--gpu", uuids[0])
    cluster.results(job)
    return "a drained GPU was granted only after `undrain`"


def in_image(
    fleet: Fleet, node: str, probe: str, root: bool = False, gpus: int = 1
) -> tuple[Json, str]:
    """The result and the preparation log of a job in the image."""
    image, cluster = {"ref": fleet.option("image"), "root": root}, fleet.cluster
    if gpus:
        fleet.gpus(node)
    fleet.check_image(node, image["ref"])
    job = cluster.submit([node], f"python3 probe.py {probe}", image=image, resources={"gpus": gpus})
    return cluster.results(job)[0], cluster.logs(job, "--prepare")


def image_cuda(fleet: Fleet, node: str) -> str:
    result, notes = in_image(fleet, node, "cuda 0")
    require(len(result["gpus"]) == 1, f"CUDA saw {result['gpus']}")
    require(len(result["device_files"]) == 1, f"the container has {result['device_files']}")
    require(not result["has_capabilities"], "the rank has capabilities")
    source = "found by name" if "located by name" in notes else "from the CDI spec"
    return f"CUDA works on one GPU, with {result['libcuda']} and the driver {source}"


def compat(fleet: Fleet, node: str) -> str:
    found, _ = in_image(fleet, node, "compat")
    driver, branch = found["driver"], found["branch"]
    if branch is None or driver is None or branch <= driver:
        raise Skipped(f"the image has no compat libcuda that is newer than driver {driver}")
    model = fleet.show(node)["gpus"][0]["model"].lower()
    is_listed = found["supported"] is None or driver in found["supported"]
    is_wanted = is_listed and not any(word in model for word in CONSUMER_MODELS)
    library = in_image(fleet, node, "cuda 0")[0]["libcuda"]
    summary = f"driver {driver}, compat library {branch} for drivers {found['supported']}"
    require(("/compat/" in library) == is_wanted, f"{summary}: ranks wrongly load {library}")
    return f"{summary}: CUDA works with {library}"


def extra_devices(fleet: Fleet, node: str) -> str:
    inside, _ = in_image(fleet, node, "extra")
    outside = fleet.cluster.probe([node], "extra", resources={"gpus": 1})[0]
    if not outside["usable"]:
        raise Skipped("the node has no devices for IMEX, GDRCopy, GDS or InfiniBand")
    missing = sorted(set(outside["usable"]) - set(inside["usable"]))
    require(not missing, f"a container cannot open {missing}; see images.devices")
    return f"a container can open {', '.join(sorted(outside['usable'])[:8])}"


def mps(fleet: Fleet, node: str) -> str:
    fleet.option("image")
    if not fleet.cluster.probe([node], "mps")[0]["is_listed"]:
        raise Skipped("no CDI spec lists the directory of MPS; start MPS, and generate it again")
    require(in_image(fleet, node, "mps")[0]["exists"], "the container lacks /tmp/nvidia-mps")
    return "a container has the directory of MPS"


def image_user(fleet: Fleet, node: str) -> str:
    homes, notes = in_image(fleet, node, "homes", gpus=0)
    if "USER" not in notes:
        raise Skipped("the image has no USER other than root")
    closed = [path for path, is_writable in homes.items() if not is_writable]
    # Without an ID map, ranks own those files if they have that UID or the agent is not root.
    require("cannot access that user's private files" not in notes, notes.strip())
    return f"ranks own the files of the image's USER; homes of others: {closed or 'none'}"


def rootless_hooks(fleet: Fleet) -> str:
    """Starts another cluster on this machine, whichever nodes the other checks use."""
    options = fleet.options
    fleet.option("image")
    specs = [path for at in CDI_DIRECTORIES for path in Path(at).glob("*") if path.is_file()]
    if not any("hookName" in path.read_text(errors="replace") for path in specs):
        raise Skipped("this machine has no CDI spec with hooks; run `nvidia-ctk cdi generate`")
    account = pwd.getpwnam(os.environ.get("SUDO_USER", "nobody")) if os.geteuid() == 0 else None
    if account and account.pw_uid == 0:
        account = pwd.getpwnam("nobody")
    with temporary_cluster(fleet.cluster.program, options.timeout, account) as cluster:
        own = Fleet(cluster, options, ["n1"])
        lacks = [one["lacks"] for one in own.show("n1")["capabilities"] if one["name"] == "images"]
        if any(lacks):
            raise Skipped(f"a non-root agent cannot run images here: {lacks[0]}")
        for root in (True, False):
            result, notes = in_image(own, "n1", "cuda 0", root)
            require("located by name" not in notes, f"the CDI spec was not used: {notes}")
            require(not result["has_capabilities"], "the rank has kept the hooks' capabilities")
    return f"CDI hooks ran under a non-root agent, and CUDA works with {result['libcuda']}"
