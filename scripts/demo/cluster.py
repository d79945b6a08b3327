"""A coordinator and hosts on a switch, each host with its own address, name and processes.

It is made by the first process of namespaces that `scripts/demo-failure` has opened, and needs no
cleaning up: the switch, the files and all processes go when that one ends.
"""

from __future__ import annotations

import json
import os
import subprocess
import time
from pathlib import Path

FOLDER = Path("/run/yard-demo")
COORDINATOR = "10.77.0.100"
ADDRESS = f"{COORDINATOR}:7100"
PATIENCE = 120.0  # seconds; longer than anything takes that works

# The first process of a host. MPI tells machines apart by their names and their shared memory.
BOOT = """
hostname "$0" && mount -t tmpfs tmpfs /dev/shm || exit 1
printf '127.0.0.1 localhost\\n%s %s\\n' "$1" "$0" >/dev/shm/names &&
  mount --bind /dev/shm/names /etc/hosts && shift || exit 1
"$@"
"""


class Failure(Exception):
    """The demonstration cannot go on."""


class Cluster:
    """A cluster whose hosts are called n1, n2 and so on."""

    def __init__(self, program: str, count: int) -> None:
        if os.getpid() != 1:
            raise Failure("this changes the network and the mounts: run scripts/demo-failure")
        self.program = program
        self.hosts: dict[str, subprocess.Popen[bytes]] = {}
        self.environment = {
            "PATH": os.environ["PATH"] + ":/usr/sbin:/sbin",
            "HOME": str(FOLDER),
            "LANG": "C.UTF-8",
        }
        self.run("mount", "-t", "tmpfs", "-o", "mode=755,size=16g", "tmpfs", "/run")
        FOLDER.mkdir(mode=0o700)
        # Without a hardware address of its own, a bridge changes it as hosts are plugged in.
        self.ip("link set lo up", "link add switch address 02:00:00:00:00:01 type bridge")
        self.ip(f"address add {COORDINATOR}/24 dev switch", "link set switch up")

        settings = FOLDER / "coordinator.toml"
        settings.write_text(f'folder = "{FOLDER}/coordinator"\nlisten = "{ADDRESS}"\n')
        self.yard("coordinator", "init", ADDRESS, "--name", "demo", "--config", str(settings))
        self.start("coordinator", program, "coordinator", "run", "--config", str(settings))
        for number in range(1, count + 1):
            self.add(f"n{number}", f"10.77.0.{number}")
        end = time.monotonic() + PATIENCE
        while json.loads(self.yard("cluster", "status", "-o", "json"))["nodes_up"] < count:
            if time.monotonic() > end:
                raise Failure("the hosts do not come up")
            time.sleep(0.1)

    def add(self, name: str, address: str) -> None:
        """Plugs a host into the switch, lets it join, and starts its agent."""
        self.ip(f"netns add {name}", f"link add {name} type veth peer name eth0 netns {name}")
        self.ip(f"link set {name} master switch up", f"-n {name} link set lo up")
        self.ip(f"-n {name} address add {address}/24 dev eth0", f"-n {name} link set eth0 up")
        settings = FOLDER / f"{name}.toml"
        settings.write_text(
            f'directory = "{FOLDER}/{name}"\naddress = "{address}"\n'
            'cgroup = "none"\njobs_as_agent = true\ngpus = false\n'
        )
        within, agent = ["ip", "netns", "exec", name], [self.program, "agent"]
        join = ["join", ADDRESS, "-", "--name", name, "--config", str(settings)]
        self.run(*within, *agent, *join, given=self.yard("node", "invite"))
        apart = "unshare --uts --ipc --mount --pid --mount-proc --fork --kill-child".split()
        boot = ["sh", "-c", BOOT, name, address, *agent, "run", "--config", str(settings)]
        self.hosts[name] = self.start(name, *within, *apart, *boot)

    def switch_off(self, name: str) -> None:
        """The link goes first, or the kernel would close the connections of the dead."""
        self.ip(f"link set {name} down")
        self.hosts[name].kill()

    def yard(self, *words: str) -> str:
        """Runs the command line to its end; what it printed."""
        return self.run(self.program, *words)

    def follow(self, *words: str) -> subprocess.Popen[bytes]:
        """Starts the command line, with a pipe for what it prints."""
        return self.start("client", self.program, *words, piped=True)

    def ip(self, *commands: str) -> None:
        for command in commands:
            self.run("ip", *command.split())

    def run(self, *words: str, given: str = "") -> str:
        try:
            ran = subprocess.run(
                words,
                input=given,
                env=self.environment,
                capture_output=True,
                text=True,
                timeout=PATIENCE,
                start_new_session=True,
            )
        except subprocess.TimeoutExpired:
            raise Failure(f"`{' '.join(words)}` takes longer than {PATIENCE:.0f} s") from None
        if ran.returncode != 0:
            raise Failure(f"`{' '.join(words)}` ended with {ran.returncode}:\n{ran.stderr}")
        return ran.stdout

    def start(self, name: str, *words: str, piped: bool = False) -> subprocess.Popen[bytes]:
        """Starts a process that Ctrl-C does not reach, with its messages in a log."""
        with (FOLDER / f"{name}.log").open("ab") as log:
            return subprocess.Popen(
                words,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE if piped else log,
                stderr=log,
                env=self.environment,
                start_new_session=True,
            )


def last_words() -> str:
    """The end of each log, for a run that failed."""
    logs = {log.stem: log.read_text(errors="replace") for log in sorted(FOLDER.glob("*.log"))}
    ends = {name: text.splitlines()[-8:] for name, text in logs.items()}
    return "\n".join(f"{name}: {line}" for name, lines in ends.items() for line in lines)
