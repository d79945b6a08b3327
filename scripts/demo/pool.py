"""The steps and checks of `scripts/demo-pool`, which runs this in namespaces of its own."""

from __future__ import annotations

import json
import os
import re
import runpy
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")
EXAMPLE = Path(__file__).resolve().parents[2] / "examples/pool"
COORDINATOR = "127.0.0.1:7100"
START_TIMES = Path(__file__).with_name("start_times.py")
KILL_AFTER_STEP = 100
# In seconds. An emulated VM on a busy machine boots for minutes.
BOOT_TIMEOUT, TIMEOUT = 900, 300
BEGAN = time.monotonic()


class Failure(Exception):
    """A step or a check failed."""


def say(text: str) -> None:
    print(f"{time.monotonic() - BEGAN:6.1f} s  {text}", flush=True)


def check(holds: object, problem: str) -> None:
    if not holds:
        raise Failure(problem)


class Demo:
    """A development cluster with the `qemu` provider, in a temporary directory."""

    def __init__(self, program: str, home: Path) -> None:
        self.program, self.home = program, home
        self.dev = home / ".local/share/yard/dev"
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(home), "LANG": "C.UTF-8"}
        self.job = ""
        # When each VM's directory appeared: the first effect of its create call.
        self.created: dict[str, float] = {}

    def yard(self, *words: str, show: bool = False) -> str:
        if show:
            say("$ yard " + " ".join(words))
        ran = subprocess.run(
            [self.program, *words],
            env=self.environment,
            cwd=EXAMPLE,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )
        check(ran.returncode == 0, f"`yard {' '.join(words)}` failed:\n{ran.stdout}{ran.stderr}")
        if show:
            for line in (ran.stderr + ran.stdout).splitlines():
                print(" " * 12 + line, flush=True)
        return ran.stdout

    def status(self) -> Any:
        return json.loads(self.yard("show", self.job, "-o", "json"))

    def vms(self) -> dict[str, Path]:
        return {vm.name: vm for vm in self.dev.glob("*/vms/*/[a-z]*")}

    def watch_vms(self) -> None:
        while True:
            with suppress(FileNotFoundError):
                for name in sorted(self.vms().keys() - self.created.keys()):
                    self.created[name] = time.monotonic()
                    say(f"the provider creates VM {name}")
            time.sleep(0.01 if len(self.created) < 2 else 0.25)

    def wait(self, what: str, seconds: int, probe: Callable[[], T | None]) -> T:
        """Polls until the result is true."""
        end, next_check = time.monotonic() + seconds, time.monotonic() + 10
        while True:
            if found := probe():
                return found
            check(time.monotonic() < end, f"timed out after {seconds} s, waiting until {what}")
            if time.monotonic() > next_check:
                next_check = time.monotonic() + 10
                check(self.status()["state"] != "Failed", f"the job failed before {what}")
            time.sleep(0.25)

    def start(self, image: str) -> None:
        # Emulated VMs can stall for seconds, so their pool gets a longer lease than the default.
        self.dev.mkdir(mode=0o700, parents=True)
        config = self.dev / "coordinator.toml"
        settings = f'folder = "{self.dev}/coordinator"\nlisten = "{COORDINATOR}"\n'
        config.write_text(settings + "longest_lease_ms = 20000\n")
        self.yard("coordinator", "init", COORDINATOR, "--config", str(config), "--name", "dev")
        self.yard("dev", "--nodes", "1", "--detach")
        pool = "pool create vms --provider qemu --shape 1cpu-768mb --spot --max 2 --idle 10s"
        pool += f" --create-accounts --lease 20s --boot-timeout {BOOT_TIMEOUT}s"
        self.yard(*pool.split(), "--vm-image", image, show=True)
        check(not self.vms(), "the pool is not empty")

    def attempt(self, number: int) -> list[dict[str, Any]]:
        """Waits for both ranks, and converts their times to this host's clock."""

        def is_running() -> bool:
            status = self.status()
            return bool(status["state"] == "Running" and status["attempt"] == number)

        self.wait(f"attempt {number} starts", BOOT_TIMEOUT, is_running)
        ranks = []
        for index in range(2):
            probe = ("python3", "-c", START_TIMES.read_text())
            rank = json.loads(self.yard("exec", self.job, "--rank", str(index), "--", *probe))
            arrived = time.monotonic()
            rank["agent"], rank["rank"] = arrived - rank["agent_age"], arrived - rank["rank_age"]
            ranks.append(rank)
            say(f"attempt {number}: rank {index} runs on {rank['node']} as {rank['user']}")
        return ranks

    def kill(self, name: str) -> tuple[float, int]:
        """Kills a VM once a checkpoint is safe. Returns the time, and that checkpoint's step."""

        def safe_step() -> int | None:
            step = (self.status().get("managed_checkpoints") or {}).get("safe_step") or 0
            return step if step >= KILL_AFTER_STEP else None

        step = self.wait("a checkpoint is safe", TIMEOUT, safe_step)
        killed = time.monotonic()
        os.kill(int((self.vms()[name] / "process").read_text().split()[0]), signal.SIGKILL)
        say(f"killed the QEMU process of {name}, which saved the checkpoints; step {step} is safe")
        return killed, step

    def check_model(self) -> None:
        target = self.home / "model"
        self.yard("files", "get", f"{self.job}:model", str(target), show=True)
        model = json.loads((target / "model.json").read_text())
        train = runpy.run_path(str(EXAMPLE / "train.py"))
        check(model == train["train_alone"](), "the model differs from an undisturbed run's")
        accuracy = train["accuracy"](model, 2000)
        check(accuracy > 0.95, f"the model's accuracy is only {accuracy:.1%}")
        say(f"the model equals an undisturbed run's, bit for bit; accuracy {accuracy:.1%}")

    def run(self, image: str) -> None:
        self.start(image)
        threading.Thread(target=self.watch_vms, daemon=True).start()
        submitted = time.monotonic()
        words = ("submit", "job.yaml", "--pool", "vms", "--", "--pace", "0.25")
        self.job = self.yard(*words, show=True).strip()
        self.wait("two VMs are created", TIMEOUT, lambda: len(self.created) >= 2)
        ordered = max(self.created.values()) - submitted
        self.yard("why", self.job, show=True)

        first = self.attempt(1)
        first_boot = min(rank["agent"] for rank in first)
        check(submitted + ordered < first_boot, "the pool ordered one VM after the other")
        victim, survivor = first[0]["node"], first[1]["node"]
        kvm = "\nkvm\n" in (self.vms()[victim] / "command").read_text()
        killed, safe_step = self.kill(victim)
        second = self.attempt(2)
        nodes = {rank["node"] for rank in second}
        check(survivor in nodes and victim not in nodes, f"attempt 2 runs on {nodes}")
        check(len({rank["user"] for rank in first + second}) == 1, "the nodes' accounts differ")
        self.yard("wait", self.job, show=True)

        self.wait("the pool is empty", TIMEOUT, lambda: not self.vms())
        check(len(self.created) == 3, f"the pool created {len(self.created)} VMs instead of 3")
        check(not qemu_processes(), "a QEMU process is still running")
        say("the pool has deleted its VMs; logs and outputs remain")
        logs = self.yard("logs", self.job, "--rank", "all", show=True)
        check("step 400" in logs, "the logs are incomplete")
        steps = [int(step) for step in re.findall(r"resuming from step (\d+)", logs)]
        check(len(steps) == 2 and min(steps) >= safe_step, f"attempt 2 resumed from {steps}")
        self.check_model()
        self.yard("pool", "show", "vms", show=True)

        boots = {
            rank["node"]: rank["agent"] - self.created[rank["node"]] for rank in first + second
        }
        print("\nThe VMs, " + ("with KVM:" if kvm else "emulated:"))
        for name, seconds in boots.items():
            report(f"{name}: create call to agent start", seconds)
        print("Trainyard:")
        report("submission to the last create call", ordered, 2)
        report("killed VM to its replacement's create call", max(self.created.values()) - killed)
        for number, ranks in enumerate((first, second), 1):
            seconds = max(rank["rank"] for rank in ranks) - max(rank["agent"] for rank in ranks)
            report(f"attempt {number}: last agent start to first instruction", seconds, 3)

    def print_logs(self) -> None:
        for log in [*self.dev.glob("*.log"), *self.dev.glob("*/vms/*/*/*.log")]:
            lines = log.read_text(errors="replace").splitlines()[-20:]
            print(f"--- {log.relative_to(self.dev)}", *lines, sep="\n", file=sys.stderr)
        for words in (("why", self.job), ("logs", self.job), ("pool", "show", "vms")):
            self.try_yard(*words, show=True)

    def try_yard(self, *words: str, show: bool = False) -> None:
        try:
            self.yard(*words, show=show)
        except (Failure, subprocess.TimeoutExpired) as failure:
            print(failure, file=sys.stderr)


def qemu_processes() -> list[Path]:
    def is_qemu(process: Path) -> bool:
        try:
            return (process / "cmdline").read_bytes().startswith(b"qemu-system")
        except OSError:
            return False

    return [process for process in Path("/proc").glob("[0-9]*") if is_qemu(process)]


def report(what: str, seconds: float, goal: int | None = None) -> None:
    """Times depend on the machine, so a missed goal is printed and fails nothing."""
    verdict = f"  (goal: under {goal} s, {'met' if seconds < goal else 'MISSED'})" if goal else ""
    print(f"  {what:<50}{seconds:7.2f} s{verdict}")


def main() -> int:
    program, image = sys.argv[1:]
    # With a route, QEMU's NAT would connect the VMs to other hosts.
    if len(Path("/proc/net/route").read_text().splitlines()) > 1:
        print("error: this network has routes; run scripts/demo-pool", file=sys.stderr)
        return 1
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="yard-demo-") as home:
        demo = Demo(program, Path(home))
        try:
            demo.run(image)
        except (Failure, subprocess.TimeoutExpired) as failure:
            demo.print_logs()
            print(f"error: {failure}", file=sys.stderr)
            return 1
        except KeyboardInterrupt:
            return 130
        finally:
            demo.try_yard("dev", "reset", "--yes")
    return 0


if __name__ == "__main__":
    sys.exit(main())
