"""Checks of links, and of jobs on several nodes. Each returns what it has verified."""

from __future__ import annotations

import re
import time

from .cluster import Json, Skipped, require
from .fleet import Fleet

BRIDGES = ("docker", "virbr", "br-", "cni")
# Each node builds the MPI program for itself.
BUILD_RING = 'mpicc -o "$YARD_JOB_TEMP/ring" ring.c'
RING = '"$YARD_JOB_TEMP/ring"'
RAY_MEMORY_GIB = 4
LINK_RATE = re.compile(r"(\d+(\.5)? Gb/sec \(.*\)|\d+ Mb/sec)?")


def link_conditions(fleet: Fleet, node: str) -> list[Json]:
    return [found for found in fleet.show(node)["health"] if found["kind"].startswith("Link")]


def links(fleet: Fleet, node: str) -> str:
    problems = [f"{found['kind']}: {found['why']}" for found in link_conditions(fleet, node)]
    require(not problems, "; ".join(problems))
    ports = fleet.cluster.probe([node], "links")[0]["links"]
    if not ports:
        raise Skipped(f"{node} has no physical link that is up")
    described = []
    for name, port in sorted(ports.items()):
        require(LINK_RATE.fullmatch(port["rate"]), f"{name} has the unknown rate {port['rate']!r}")
        counter = f"went down {port['downs']} times" if port["downs"].isdigit() else "no counter"
        described.append(f"{name} ({port['rate'] or 'no speed'}, {counter})")
    return f"no link condition; up: {', '.join(described)}"


def link_down(fleet: Fleet) -> str:
    """Waits for a person to unplug a cable, and to plug it in again."""
    node, _, link = fleet.option("unplug").partition(":")

    def is_down() -> bool:
        reasons = [found["why"] for found in link_conditions(fleet, node)]
        return any(f"{link} is down" in reason for reason in reasons)

    require(not is_down(), f"{link} on {node} is already down")
    for action, expected in (("unplug", True), ("plug in", False)):
        print(f"{action} the cable of {link} on {node} now", flush=True)
        deadline = time.monotonic() + fleet.options.timeout
        while is_down() != expected:
            state = "down" if expected else "up"
            require(time.monotonic() < deadline, f"{node} did not report {link} as {state}")
            time.sleep(1)
    return f"{node} reported {link} as down, and as up again"


def interface(fleet: Fleet) -> str:
    ranks = fleet.cluster.probe(fleet.gang(), "connect", launch="torch")
    chosen = []
    for rank in sorted(ranks, key=lambda rank: str(rank["node"])):
        node, name, address = rank["node"], rank["interface"], rank["address"]
        require(not name.startswith(BRIDGES), f"{node} uses the bridge {name}")
        own = fleet.show(node)["address"]
        # With equal speeds in one subnet, only the agent's address is known to work.
        require(own not in rank["equals"], f"{node} uses {address} instead of its agent's {own}")
        chosen.append(f"{node} {address} ({name or 'routed'})")
    return f"all ranks reached each other: {', '.join(chosen)}"


def all_reduce(fleet: Fleet, image: str) -> str:
    gpus = min(len(fleet.gpus(node)) for node in fleet.gang())
    cluster, nodes = fleet.cluster, fleet.gang("torch", image=image)
    job = cluster.submit(
        nodes,
        "python3 probe.py nccl",
        image=image,
        launch="torch",
        resources={"gpus": gpus, "cpus": gpus, "memory": f"{4 * gpus}GiB"},
        env={"NCCL_DEBUG": "INFO"},
    )
    ranks = cluster.results(job)
    require(len(ranks) == gpus * len(nodes), f"only {len(ranks)} ranks reported a result")
    require(all(rank["is_correct"] for rank in ranks), "the all-reduce gave a wrong sum")
    logs = cluster.logs(job, "--rank", "all")
    used = set(re.findall(r"Using network (\S+)", logs))
    is_slow = "Socket" in used and any(fleet.survey(node)["has_fast_network"] for node in nodes)
    is_warned = "warning: NCCL uses TCP" in logs
    warning = "was warned" if is_warned else "was not warned"
    require(not is_slow, f"NCCL uses TCP although a node has InfiniBand or EFA; the job {warning}")
    require(not is_warned, f"the job was warned of TCP, but NCCL uses {', '.join(used)}")
    rate = min(rank["bus_gbit"] for rank in ranks)
    return f"all-reduce on {len(ranks)} GPUs over {', '.join(used) or '?'}: {rate:.1f} Gbit/s"


def nccl(fleet: Fleet) -> str:
    return all_reduce(fleet, "host")


def image_nccl(fleet: Fleet) -> str:
    return all_reduce(fleet, fleet.option("image"))


def ring(fleet: Fleet, launch: str, command: str) -> None:
    cluster, nodes = fleet.cluster, fleet.gang("mpicc", "mpirun")
    ranks = cluster.results(cluster.submit(nodes, command, launch=launch, prepare=BUILD_RING))
    require(ranks == [{"ranks": len(nodes)}], f"expected one ring of {len(nodes)}, not {ranks}")


def mpi(fleet: Fleet) -> str:
    ring(fleet, "mpi", RING)
    names = {name for node in fleet.nodes for name in fleet.survey(node)["interfaces"]}
    bridges = sorted(name for name in names if name.startswith(BRIDGES))
    return f"a message passed all nodes; bridges on them: {', '.join(bridges) or 'none'}"


def mpirun(fleet: Fleet) -> str:
    ring(fleet, "custom", f"mpirun /bin/sh -c '{RING}'")
    found = fleet.cluster.probe(fleet.nodes[:1], f"unresolved {' '.join(fleet.nodes)}")[0]
    return f"mpirun reached all nodes; names not in DNS: {', '.join(found['names']) or 'none'}"


def ray(fleet: Fleet, node: str) -> str:
    if "ray" not in fleet.survey(node)["programs"]:
        raise Skipped(f"{node} has no ray")
    resources = {"cpus": 1, "memory": f"{RAY_MEMORY_GIB}GiB"}
    found = fleet.cluster.probe([node], "ray", launch="ray", resources=resources)[0]
    gib = found["bytes"] / 2**30
    require(gib <= RAY_MEMORY_GIB, f"Ray plans with {gib:.1f} GiB in a job of {RAY_MEMORY_GIB}")
    return f"Ray plans with {gib:.1f} of the job's {RAY_MEMORY_GIB} GiB"
