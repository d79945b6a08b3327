"""Runs the checks, prints one result for each, and writes the report."""

from __future__ import annotations

import argparse
import os
import signal
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial

from .. import _program
from . import gpus, hangs, host, library_state, network, storage
from .cluster import Cluster, Failed, Skipped, existing_cluster, require, temporary_cluster
from .fleet import Fleet
from .report import Report

REPORT = "gpu-check-report.txt"
# These run on each node.
NODE_CHECKS: dict[str, Callable[[Fleet, str], str]] = {
    "inventory": gpus.inventory,
    "devices": gpus.devices,
    "isolation": gpus.isolation,
    "sharing": gpus.sharing,
    "whole-node": gpus.whole_node,
    "drain": gpus.drain,
    "desktop": host.desktop,
    "fabric": host.fabric,
    "xids": host.xids,
    "gpu-ids": host.gpu_ids,
    "deepspeed": host.deepspeed,
    "vllm": host.vllm,
    "cpus": host.cpus,
    "image-cuda": gpus.image_cuda,
    "compat": gpus.compat,
    "extra-devices": gpus.extra_devices,
    "mps": gpus.mps,
    "image-user": gpus.image_user,
    "links": network.links,
    "ray": network.ray,
    "credential-helper": storage.credential_helper,
    "bucket": storage.bucket,
}
# These run once.
FLEET_CHECKS: dict[str, Callable[[Fleet], str]] = {
    "interface": network.interface,
    "link-down": network.link_down,
    "nccl": network.nccl,
    "image-nccl": network.image_nccl,
    "nccl-hang": library_state.nccl_hang,
    "hang-loader": hangs.loader,
    "hang-pipeline": hangs.pipeline,
    "evaluation": partial(hangs.healthy_pause, "evaluation"),
    "compilation": partial(hangs.healthy_pause, "compilation"),
    "initialization": hangs.initialization,
    "mpi": network.mpi,
    "mpirun": network.mpirun,
    "registry": storage.registry,
    "bucket-copy": storage.bucket_copy,
    "bucket-large-file": storage.bucket_large_file,
    "bucket-rotation": storage.bucket_rotation,
    "rootless-hooks": gpus.rootless_hooks,
}


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="yard-gpu-check",
        description="Verifies GPUs, containers, networks, registries and buckets on real hardware. "
        "A check that lacks an option or a program is skipped. "
        "Exits with 1 if a check fails, or if all are skipped.",
        epilog=f"checks: {', '.join([*NODE_CHECKS, *FLEET_CHECKS])}",
    )

    def names(text: str) -> list[str]:
        return text.split(",")

    add = parser.add_argument
    add("--cluster", action="store_true", help="use your current context, not a temporary cluster")
    add("--nodes", type=names, metavar="A,B", help="nodes to check [default: two idle GPU nodes]")
    add("--queue", help="queue for the jobs")
    add("--only", type=names, metavar="A,B", help="run only these checks")
    add("--report", default=REPORT, metavar="FILE", help=f"file for the report [default: {REPORT}]")
    add("--timeout", type=int, default=900, metavar="SECONDS", help="per job [default: 900]")
    add("--image", metavar="REF", help="image with bash and python3, ideally CUDA and PyTorch")
    add("--unplug", metavar="NODE:LINK", help="link whose cable you will unplug when asked")
    add("--private-image", metavar="REF", help="image in a registry that requires credentials")
    add("--registry-login", metavar="FILE", help="file with USER:PASSWORD for --private-image")
    add("--helper-image", metavar="REF", help="private image that a credential helper serves")
    add("--bucket", metavar="SOURCE", help="bucket in which temporary files may be written")
    add("--bucket-kind", default="s3", metavar="KIND", help="volume kind [default: s3]")
    add("--bucket-key", metavar="FILE", help="file with the bucket's credentials")
    add("--bucket-option", action="append", default=[], metavar="NAME=VALUE", help="as for -O")
    add("--bucket-new-key", metavar="FILE", help="a second valid key, to check key rotation")
    add("--bucket-file-gib", type=int, metavar="GIB", help="also write a file of this size")
    options = parser.parse_args()
    unknown = set(options.only or []) - {*NODE_CHECKS, *FLEET_CHECKS}
    if unknown:
        parser.error(f"--only: no such check: {', '.join(sorted(unknown))}")
    if (options.nodes or options.queue) and not options.cluster:
        parser.error("--nodes and --queue need --cluster")
    for path in (options.registry_login, options.bucket_key, options.bucket_new_key):
        if path and not os.access(path, os.R_OK):
            parser.error(f"cannot read {path}")
    return options


def choose_nodes(cluster: Cluster) -> list[str]:
    """Two nodes that are up, preferably idle ones with GPUs."""
    nodes = [node for node in cluster.json("node", "ls")["items"] if node["state"] == "Up"]
    require(nodes, "no node is up")
    nodes.sort(key=lambda node: (-node["gpus_free"], len(node["job_ids"]), node["pool"]))
    return [node["name"] for node in nodes[:2]]


def checks(fleet: Fleet) -> Iterator[tuple[str, str, Callable[[], str]]]:
    """The name of each check, its node, and the function that runs it."""
    for node in fleet.nodes:
        for name, on_node in NODE_CHECKS.items():
            yield name, node, partial(on_node, fleet, node)
    for name, on_fleet in FLEET_CHECKS.items():
        yield name, "", partial(on_fleet, fleet)


def run(fleet: Fleet, report: Report) -> Counter[str]:
    counts: Counter[str] = Counter()
    for node in fleet.nodes:
        report.add_node(fleet.show(node))
    for name, node, check in checks(fleet):
        if fleet.options.only and name not in fleet.options.only:
            continue
        try:
            verdict, detail = "passed", check()
        except Skipped as reason:
            verdict, detail = "skipped", str(reason)
        except (Failed, OSError) as reason:
            verdict, detail = "FAILED", str(reason)
        except (LookupError, ValueError) as error:
            # Real hardware may answer in a way that no fake has. The other checks still count.
            verdict, detail = "FAILED", f"unexpected answer: {error!r}"
        finally:
            fleet.cluster.cancel_jobs()
        counts[verdict] += 1
        label = f"{name} on {node}" if node else name
        print(f"{verdict:8} {label}: " + detail.replace("\n", "\n" + " " * 11), flush=True)
        report.add_result(verdict, name, node, detail)
    return counts


def main() -> int:
    options = parse_options()
    # Jobs, secrets and the temporary cluster are removed on these signals too.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    connect = existing_cluster if options.cluster else temporary_cluster
    program = os.environ.get("YARD_BIN") or _program._path()
    # Jobs use this installation's packages, and the agent its py-spy, even without activation.
    os.environ.update(_program._python_environment())
    try:
        with (
            open(options.report, "w", buffering=1) as file,
            Report(file, options) as report,
            connect(program, options.timeout) as cluster,
        ):
            if options.queue:
                cluster.defaults["queue"] = options.queue
            counts = run(Fleet(cluster, options, options.nodes or choose_nodes(cluster)), report)
    except (Failed, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    print(f"\n{counts['passed']} passed, {counts['FAILED']} failed, {counts['skipped']} skipped")
    print(f"{options.report} has these results without names or addresses, for a bug report")
    if not counts["passed"] and not counts["FAILED"]:
        print("error: nothing was verified, because every check was skipped", file=sys.stderr)
    return 0 if counts["passed"] and not counts["FAILED"] else 1


if __name__ == "__main__":
    sys.exit(main())
