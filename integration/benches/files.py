"""Measures the transfer of 20,000 small files, next to the same files through tar and TLS.

Usage: files.py YARD
"""

from __future__ import annotations

import json
import os
import random
import re
import resource
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from dev_cluster import dev_cluster, figure
from tar_over_tls import seconds_to_copy

FILE_COUNT = 20_000
FILES_PER_DIRECTORY = 200
FILE_BYTES_MAX = 4_096
LARGE_FILE_MIB = 1_024
ROUNDS = 5
DAEMONS = ["coordinator", "n1"]

Yard = Callable[..., str]
# Copies the files to a new directory, and returns the seconds that this took.
Transfer = Callable[[Path], float]


def create_small_files(source: Path) -> None:
    generator = random.Random(0)
    for index in range(FILE_COUNT):
        path = source / f"{index // FILES_PER_DIRECTORY:03}" / f"{index:05}.bin"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(generator.randbytes(generator.randrange(FILE_BYTES_MAX)))


def create_large_file(source: Path) -> None:
    source.mkdir()
    with (source / "weights").open("wb") as file:
        for _ in range(LARGE_FILE_MIB):
            file.write(os.urandom(1 << 20))


def process_file(daemon: str, name: str) -> str:
    pid = Path(f"data/yard/dev/{daemon}.pid").read_text().split()[0]
    return Path(f"/proc/{pid}/{name}").read_text()


def cpu_seconds() -> float:
    """The CPU time of the daemons, and of all commands that this script has waited for."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    ticks = 0
    for daemon in DAEMONS:
        user_ticks, system_ticks = process_file(daemon, "stat").rsplit(")", 1)[1].split()[11:13]
        ticks += int(user_ticks) + int(system_ticks)
    return children.ru_utime + children.ru_stime + ticks / os.sysconf("SC_CLK_TCK")


def report_peak_memory(name: str) -> None:
    for daemon, role in zip(DAEMONS, ["coordinator", "agent"], strict=True):
        peak_kib = int(re.findall(r"VmHWM:\s*(\d+)", process_file(daemon, "status"))[0])
        figure(f"{name}_{role}_peak_memory", peak_kib / 1024, "MiB")


def seconds_to_run(yard: Yard, *arguments: str) -> float:
    start = time.monotonic()
    yard(*arguments)
    return time.monotonic() - start


def compare(name: str, source: Path, transfer: Transfer, flush: bool) -> None:
    """Alternates between `transfer` and tar, and reports the medians."""
    transfers: dict[str, Transfer] = {
        name: transfer,
        f"{name}_tar": lambda destination: seconds_to_copy(source, destination, flush),
    }
    seconds: dict[str, list[float]] = {key: [] for key in transfers}
    cpu: dict[str, list[float]] = {key: [] for key in transfers}
    for round_number in range(ROUNDS):
        for key, run in transfers.items():
            destination = Path(f"{key}-{round_number}")
            subprocess.run(["sync", "--file-system", "."], check=True)
            cpu_before = cpu_seconds()
            seconds[key].append(run(destination))
            cpu[key].append(cpu_seconds() - cpu_before)
            if round_number == 0 and destination.exists():
                subprocess.run(["diff", "--recursive", "--brief", source, destination], check=True)
            # Small files stay: ext4 creates files slowly after many were deleted.
            (destination / "weights").unlink(missing_ok=True)
    for key in transfers:
        figure(key, statistics.median(seconds[key]), "s")
        figure(f"{key}_cpu", statistics.median(cpu[key]), "s")
    ratio = statistics.median(seconds[name]) / statistics.median(seconds[f"{name}_tar"])
    figure(f"{name}_ratio", ratio, "x")


def produce(yard: Yard, source: Path) -> str:
    """Runs a job whose output `data` is a copy of `source`, and returns the job's id."""
    command = f'cp -r {source.resolve()}/. "$YARD_OUTPUT_DATA"'
    job = yard("submit", "-o", "name", "--outputs", "data", "--", command)
    yard("wait", job)
    return job


def wait_for_copy(yard: Yard, job: str) -> None:
    deadline = time.monotonic() + 300
    while not json.loads(yard("show", job, "-o", "json"))["outputs"][0]["copies"]:
        if time.monotonic() > deadline:
            sys.exit(f"the output of job {job} was not copied to the coordinator")
        time.sleep(0.5)


def download(yard: Yard, job: str) -> Transfer:
    return lambda destination: seconds_to_run(yard, "files", "get", f"{job}:data", str(destination))


def measure_small_files(yard: Yard) -> None:
    source = Path("small")
    create_small_files(source)
    job = produce(yard, source)
    wait_for_copy(yard, job)
    report_peak_memory("before")
    compare("from_node", source, download(yard, job), flush=True)
    figure("repeated_download", download(yard, job)(Path("from_node-0")), "s")

    def as_input(_destination: Path) -> float:
        """The time from the submission until the job's command starts."""
        start = time.time()
        inputs = f'inputs={{data: "{job}:data"}}'
        command = 'date +%s.%N; test -d "$YARD_INPUT_DATA/000"'
        return float(yard("run", "--set", inputs, "--", command)) - start

    # An input is not flushed, so tar does not flush either.
    compare("as_input", source, as_input, flush=False)
    [output_on_node] = Path("data/yard/dev/n1").glob(f"**/logs/{job}/*/outputs/data")
    shutil.move(output_on_node, "moved-from-node")
    compare("from_copy", source, download(yard, job), flush=True)
    report_peak_memory("small_files")


def measure_large_file(yard: Yard) -> None:
    source = Path("large")
    create_large_file(source)
    compare("large_file", source, download(yard, produce(yard, source)), flush=True)
    report_peak_memory("large_file")


def main() -> None:
    for measure in [measure_small_files, measure_large_file]:
        with dev_cluster(sys.argv[1], 1) as yard:
            measure(yard)


if __name__ == "__main__":
    main()
