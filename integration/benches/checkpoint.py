"""Measures managed checkpoints: copies, restores, the daemons' memory, and the cost to training.

usage: checkpoint.py YARD COPY_LIMIT

A coordinator and its agents run on loopback, and share one disk. $YARD_CHECKPOINT_MIB lists the
sizes of the checkpoint; the default is "1024 4096".
"""

from __future__ import annotations

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from checkpoint_job import BASELINE_SECONDS
from dev_cluster import figure

TIMEOUT_SECONDS = 900
POLL_SECONDS = 0.1


@dataclass
class CopyTimes:
    """When a checkpoint reached each state, in seconds since 1970."""

    reported: float
    safe: float
    durable: float
    cpu_seconds_until_safe: float


def wait_until(description: str, condition: Callable[[], object]) -> float:
    """Returns the time at which the condition was first seen to hold."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting until {description}")
        time.sleep(POLL_SECONDS)
    return time.time()


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


class Cluster:
    """A coordinator, and agents that listen for each other, which those of `yard dev` do not."""

    def __init__(self, program: str, home: Path, cleanup: ExitStack) -> None:
        self.program = program
        self.home = home
        self.cleanup = cleanup
        self.address = free_address()
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(home)}

    def run(self, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [self.program, *arguments],
            env=self.environment,
            cwd=self.home,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )

    def yard(self, *arguments: str, stdin: str = "") -> str:
        result = self.run(*arguments, stdin=stdin)
        if result.returncode != 0:
            sys.exit(f"yard {' '.join(arguments)} failed:\n{result.stderr}")
        return result.stdout.strip()

    def show(self, *arguments: str) -> Any:
        return json.loads(self.yard(*arguments, "-o", "json"))

    def start_daemon(self, kind: str, name: str) -> None:
        with (self.home / f"{name}.log").open("w") as log:
            command = [self.program, kind, "run", f"--config={self.home}/{name}.toml"]
            daemon = subprocess.Popen(command, env=self.environment, stdout=log, stderr=log)
        self.cleanup.enter_context(daemon)
        self.cleanup.callback(daemon.kill)
        self.daemons[name] = daemon

    def start_coordinator(self, settings: str) -> None:
        config = self.home / "coordinator.toml"
        config.write_text(
            f'folder = "{self.home}/coordinator"\nlisten = "{self.address}"\n'
            f"longest_lease_ms = 60000\n{settings}"
        )
        self.yard("coordinator", "init", self.address, f"--config={config}", "--name=bench")
        self.start_daemon("coordinator", "coordinator")
        wait_until("the coordinator leads", lambda: self.run("cluster", "status").returncode == 0)
        self.yard("pool", "set", "default", "--lease=1m")

    def add_node(self, name: str) -> None:
        config = self.home / f"{name}.toml"
        config.write_text(
            f'directory = "{self.home}/{name}"\naddress = "127.0.0.1"\n'
            f'listen = "{free_address()}"\ncgroup = "none"\njobs_as_agent = true\n'
            "gpus = false\ncpus_bound = false\n"
        )
        join = ("agent", "join", self.address, "-", f"--name={name}", f"--config={config}")
        self.yard(*join, stdin=self.yard("node", "invite"))
        self.start_daemon("agent", name)
        wait_until(f"{name} is up", lambda: self.show("node", "show", name)["capabilities"])

    def cpu_seconds(self) -> float:
        """The CPU time of the daemons and their shims, with that of the helpers that have ended."""
        ticks = 0
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if bytes(self.home) in (process / "cmdline").read_bytes():
                    fields = (process / "stat").read_text().rpartition(")")[2].split()
                    ticks += sum(map(int, fields[11:15]))
        return ticks / os.sysconf("SC_CLK_TCK")

    def written_mib(self, name: str) -> float:
        """What a daemon and its finished helpers have written to disk."""
        counters = Path(f"/proc/{self.daemons[name].pid}/io").read_text()
        return int(counters.split("\nwrite_bytes:")[1].split()[0]) / (1 << 20)

    def peak_memory_mib(self, name: str) -> float:
        status = Path(f"/proc/{self.daemons[name].pid}/status").read_text()
        return int(status.split("VmHWM:")[1].split()[0]) / 1024


@contextmanager
def training_job(
    program: str, size_mib: int, activity: str, coordinator_settings: str = ""
) -> Iterator[Cluster]:
    """Runs `checkpoint_job.py` on the node `origin`, in a new cluster with the node `replica`."""
    with ExitStack() as cleanup:
        home = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="yard-bench-")))
        cluster = Cluster(program, home, cleanup)
        cluster.start_coordinator(coordinator_settings)
        cluster.add_node("origin")
        cluster.add_node("replica")
        cluster.yard("node", "drain", "replica")
        (home / "code").mkdir()
        shutil.copy(Path(__file__).with_name("checkpoint_job.py"), home / "code")
        command = (sys.executable, "-u", "checkpoint_job.py", str(size_mib), activity)
        # The job ignores checkpoint requests, so a stop must not wait for one.
        settings = "--set=checkpoint={mode: published, notice: 0s}"
        cluster.yard("submit", "--code=code", settings, "--", *command)
        try:
            wait_until("the job runs", lambda: cluster.show("show", "last")["state"] == "Running")
            cluster.yard("node", "undrain", "replica")
            yield cluster
        finally:
            # Ranks outlive their agent, so the job must stop first.
            cluster.run("cancel", "last")
            cluster.run("wait", "last")


def event_times(cluster: Cluster, event: str) -> list[float]:
    """The times that the job's current attempt has printed for an event."""
    logs = cluster.run("logs", "last").stdout
    return [float(text) for text in re.findall(rf"^{event} ([\d.]+)$", logs, re.MULTILINE)]


def await_copies(cluster: Cluster) -> CopyTimes:
    def has_step(field: str) -> bool:
        checkpoints = cluster.show("show", "last").get("managed_checkpoints") or {}
        if checkpoints.get("warning"):
            sys.exit(f"the checkpoint has a warning: {checkpoints['warning']}")
        return bool(checkpoints.get(field))

    wait_until("the job has saved", lambda: event_times(cluster, "written"))
    time.sleep(max(0, event_times(cluster, "written")[0] + BASELINE_SECONDS - time.time() - 0.2))
    cpu_start = cluster.cpu_seconds()
    safe = wait_until("the checkpoint is safe", lambda: has_step("safe_step"))
    cpu_seconds = cluster.cpu_seconds() - cpu_start
    durable = wait_until("the checkpoint is durable", lambda: has_step("durable_step"))
    if not list(cluster.home.glob("replica/checkpoints/*")):
        sys.exit("the checkpoint was not copied to the other node")
    return CopyTimes(event_times(cluster, "reported")[0], safe, durable, cpu_seconds)


def suspend(cluster: Cluster, drained_nodes: list[str]) -> None:
    cluster.yard("suspend", "last")
    wait_until("the job stops", lambda: cluster.show("show", "last")["state"] == "Queued")
    for node in drained_nodes:
        cluster.yard("node", "drain", node)
    os.sync()


def seconds_to_resume(cluster: Cluster) -> float:
    """The time from `yard resume` to the program's start."""
    start = time.time()
    cluster.yard("resume", "last")
    wait_until("the job resumes", lambda: max(event_times(cluster, "resumed"), default=0) > start)
    return max(event_times(cluster, "resumed")) - start


def measure_control(control: str, size_mib: int, prefix: str) -> None:
    with tempfile.TemporaryDirectory(prefix="yard-bench-") as directory:
        with Path(directory, "source").open("wb") as file:
            file.writelines(os.urandom(1 << 20) for _ in range(size_mib))
        os.sync()
        start = os.times()
        subprocess.run([control, "source", "copy"], cwd=directory, check=True)
        end = os.times()
    figure(f"{prefix}_control", end.elapsed - start.elapsed, "s")
    figure(f"{prefix}_control_cpu", sum(end[2:4]) - sum(start[2:4]), "s")


def measure_copies(program: str, size_mib: int, prefix: str) -> None:
    with training_job(program, size_mib, "idle") as cluster:
        times = await_copies(cluster)
        figure(f"{prefix}_until_safe", times.safe - times.reported, "s")
        figure(f"{prefix}_until_safe_cpu", times.cpu_seconds_until_safe, "s")
        figure(f"{prefix}_until_durable", times.durable - times.reported, "s")
        figure(f"{prefix}_bytes_written", 1 + cluster.written_mib("origin") / size_mib, "x")
        used_mib = subprocess.check_output(["du", "-sm", cluster.home / "origin"]).split()[0]
        figure(f"{prefix}_disk_use", int(used_mib) / size_mib, "x")
        suspend(cluster, ["replica"])
        figure(f"{prefix}_restore_on_same_node", seconds_to_resume(cluster), "s")
        cluster.add_node("newcomer")
        suspend(cluster, ["origin"])
        cpu_start = cluster.cpu_seconds()
        figure(f"{prefix}_restore_on_new_node", seconds_to_resume(cluster), "s")
        figure(f"{prefix}_restore_on_new_node_cpu", cluster.cpu_seconds() - cpu_start, "s")
        for name in cluster.daemons:
            figure(f"{prefix}_peak_memory_{name}", cluster.peak_memory_mib(name), "MiB")


def measure_slowdown(program: str, size_mib: int) -> None:
    with training_job(program, size_mib, "busy") as cluster:
        times = await_copies(cluster)
        wait_until("the logs arrive", lambda: event_times(cluster, "step")[-1] > times.durable)
        step_times = event_times(cluster, "step")

    def steps_per_second(start: float, end: float) -> float:
        return sum(start <= step_time < end for step_time in step_times) / (end - start)

    baseline = steps_per_second(times.reported - BASELINE_SECONDS, times.reported)
    for state, end in (("safe", times.safe), ("durable", times.durable)):
        slowdown = 1 - steps_per_second(times.reported, end) / baseline
        figure(f"training_slowdown_until_{state}", 100 * slowdown, "%")
        figure(f"training_time_lost_until_{state}", slowdown * (end - times.reported), "s")


def main() -> None:
    program, control = sys.argv[1:]
    sizes_mib = [int(size) for size in os.environ.get("YARD_CHECKPOINT_MIB", "1024 4096").split()]
    for size_mib in sizes_mib:
        prefix = f"checkpoint_{size_mib}mib"
        measure_control(control, size_mib, prefix)
        measure_copies(program, size_mib, prefix)
    measure_slowdown(program, sizes_mib[0])


if __name__ == "__main__":
    main()
