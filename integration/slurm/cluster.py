"""The namespaces, network and users that the Slurm cluster and the Trainyard cluster share.

A cluster needs no cleanup: its processes, links and mounts belong to namespaces that the kernel
removes when their first process exits. No link leads out of them.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from processes import ENVIRONMENT, LOGS, STATE, ClusterError, log_tails, run

SHARED = STATE / "shared"
BIN = STATE / "bin"
CLUSTER_NAME = "refcluster"
LOGIN_HOST = "login0"
LOGIN_ADDRESS = "10.78.0.100"
NODE_ADDRESSES = {f"host{number}": f"10.78.0.{number}" for number in range(1, 5)}
USER = "ann"
USER_ID = 64033
ACCOUNT = "research"
UNSHARE = ["unshare", "--uts", "--ipc", "--mount", "--pid", "--mount-proc", "--kill-child"]

# The first process of a host. The shell stays, to reap the processes that detach from the daemon.
HOST_INIT = f"""
set -e
hostname "$0"
mount -t tmpfs tmpfs /tmp
mount -t tmpfs tmpfs /dev/shm
cat /proc/sys/kernel/random/uuid >"{STATE}/$0.boot-id"
mount --bind "{STATE}/$0.boot-id" /proc/sys/kernel/random/boot_id
bash -ec "$1" & wait $!
"""


def argument_parser(description: str | None) -> argparse.ArgumentParser:
    """A parser for the arguments of `run_cluster`."""
    parser = argparse.ArgumentParser(description=description)
    add = parser.add_argument
    add("--timeout", type=int, default=1800, help="seconds [default: 1800]")
    add("--export", action="append", default=[], help=f"NAME=DIR mounts DIR at {STATE}/NAME")
    add("--logs", type=Path, help="directory that receives the daemons' logs at the end")
    add("command", nargs="+", help="command to run as root on the login host")
    return parser


def run_cluster(arguments: argparse.Namespace, start: Callable[[], None]) -> int:
    """Creates the login host, calls `start` on it, and returns the exit code of the command."""
    if os.environ.get("TEST_CLUSTER_INIT") != "1" or os.getpid() != 1:
        return run_in_namespaces(arguments.timeout)

    # The first process of a PID namespace receives only the signals that it handles.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    settings = {
        "CASES_DIRECTORY": str(SHARED),
        "CASES_NODES": ",".join(NODE_ADDRESSES),
        "CASES_USER": USER,
    }
    try:
        mount_file_systems()
        export_directories(arguments.export)
        create_user(USER, USER_ID)
        create_directory(SHARED, owner=USER)
        create_network()
        start()
        return subprocess.call(arguments.command, env=os.environ | ENVIRONMENT | settings)
    except ClusterError as error:
        print(f"error: cannot start the cluster: {error}\n{log_tails()}", file=sys.stderr)
        return 1
    finally:
        if arguments.logs and LOGS.exists():
            shutil.copytree(LOGS, arguments.logs, dirs_exist_ok=True)


def host_command(name: str, script: str) -> list[str]:
    """The command that boots a host and runs a script on it. Killing the command kills the host."""
    return ["nsenter", f"--net=/run/netns/{name}", *UNSHARE, "bash", "-c", HOST_INIT, name, script]


def write_hosts(path: Path, addresses: dict[str, str]) -> None:
    """Writes a file in the format of /etc/hosts, with localhost and these hosts."""
    addresses = {"localhost": "127.0.0.1"} | addresses
    path.unlink(missing_ok=True)
    path.write_text("".join(f"{address} {name}\n" for name, address in addresses.items()))


def create_user(name: str, uid: int) -> None:
    """Creates a user and a group, with a home directory that all hosts share."""
    replace_entry(Path("/etc/passwd"), f"{name}:x:{uid}:{uid}::{STATE / name}:/bin/bash")
    replace_entry(Path("/etc/group"), f"{name}:x:{uid}:")
    create_directory(STATE / name, owner=name)


def create_directory(path: Path, owner: str) -> None:
    path.mkdir()
    shutil.chown(path, owner, owner)


def run_in_namespaces(timeout_s: int) -> int:
    """Runs this program again, as the first process of namespaces that do not outlive this one."""
    command = ["setpriv", "--pdeathsig", "KILL", *UNSHARE, "--net", sys.executable, *sys.argv]
    environment = os.environ | {"TEST_CLUSTER_INIT": "1"}
    try:
        return subprocess.call(command, env=environment, timeout=timeout_s)
    except subprocess.TimeoutExpired:
        print(f"error: the cluster was killed after {timeout_s} s (--timeout)", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 128 + signal.SIGINT


def mount_file_systems() -> None:
    """Hides the machine's sockets and cgroups, makes /etc private, and installs the tools."""
    run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run")
    run("mount", "-t", "tmpfs", "tmpfs", "/sys/fs/cgroup")
    run("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
    for name in ("etc", "etc-work", "logs", "tmp"):
        (STATE / name).mkdir(parents=True)
    (STATE / "tmp").chmod(0o1777)
    layers = f"lowerdir=/etc,upperdir={STATE}/etc,workdir={STATE}/etc-work"
    run("mount", "-t", "overlay", "-o", layers, "overlay", "/etc")
    shutil.copytree(Path(__file__).parent / "tools", BIN)


def export_directories(exports: list[str]) -> None:
    """Mounts directories for all users and hosts, which may not reach them under /tmp or /root."""
    for export in exports:
        name, _, directory = export.partition("=")
        (STATE / name).mkdir()
        run("mount", "--bind", "--read-only", str(Path(directory).resolve()), str(STATE / name))


def create_network() -> None:
    """Connects one network namespace per node to a bridge on the login host."""
    run("hostname", LOGIN_HOST)
    replace_entry(Path("/etc/nsswitch.conf"), "hosts: files")
    commands = [
        "link set lo up",
        # Without a hardware address of its own, a bridge changes it as links are added.
        "link add switch address 02:00:00:00:00:01 type bridge",
        f"address add {LOGIN_ADDRESS}/24 dev switch",
        "link set switch up",
    ]
    for name, address in NODE_ADDRESSES.items():
        commands += [
            f"netns add {name}",
            f"link add {name} type veth peer name eth0 netns {name}",
            f"link set {name} master switch up",
            f"-n {name} address add {address}/24 dev eth0",
            f"-n {name} link set lo up",
            f"-n {name} link set eth0 up",
        ]
    for command in commands:
        run("ip", *command.split())


def replace_entry(database: Path, entry: str) -> None:
    """Adds a `NAME:...` line to a file, in place of any line with that name."""
    prefix = entry[: entry.index(":") + 1]
    others = [line for line in database.read_text().splitlines() if not line.startswith(prefix)]
    database.write_text("\n".join([*others, entry, ""]))
