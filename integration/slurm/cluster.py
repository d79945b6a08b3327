"""Starts a real Slurm cluster in new namespaces, runs one command on its login host, and exits.

The cluster needs no cleanup: its processes, links and mounts belong to namespaces that the kernel
removes when their first process exits. Slurm's packages are visible only in these namespaces, and
no link leads out of them.
"""

import argparse
import os
import pwd
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

STATE = Path("/run/cluster")
SHARED = STATE / "shared"
LOGIN_HOST = "login0"
LOGIN_ADDRESS = "10.78.0.100"
NODE_ADDRESSES = {f"host{number}": f"10.78.0.{number}" for number in range(1, 5)}
USER = "ann"
ACCOUNT = "research"
USER_IDS = {"slurm": 64030, "munge": 64031, "mysql": 64032, USER: 64033}
STARTUP_TIMEOUT_S = 180
ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin", "LANG": "C.UTF-8", "TMPDIR": f"{STATE}/tmp"}
UNSHARE = ["unshare", "--uts", "--ipc", "--mount", "--pid", "--mount-proc", "--kill-child"]

# The first process of a node. The shell stays, to reap the steps that detach from slurmd.
NODE_INIT = 'hostname "$0" && mount -t tmpfs tmpfs /tmp && { slurmd -D & wait; }'


class StartupError(Exception):
    """A part of the cluster did not start."""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--packages", type=Path, required=True, help="unpacked Debian packages")
    parser.add_argument("--timeout", type=int, default=1800, help="seconds [default: 1800]")
    parser.add_argument("command", nargs="+", help="command to run as root on the login host")
    arguments = parser.parse_args()
    if os.environ.get("SLURM_REFERENCE_INIT") != "1" or os.getpid() != 1:
        return run_in_namespaces(arguments.timeout)

    # The first process of a PID namespace receives only the signals that it handles.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        mount_file_systems(arguments.packages.resolve())
        write_configuration()
        create_network()
        start_accounting()
        start_scheduler()
    except StartupError as error:
        print(f"error: cannot start Slurm: {error}\n{log_tails()}", file=sys.stderr)
        return 1
    settings = {
        "CASES_DIRECTORY": str(SHARED),
        "CASES_NODES": ",".join(NODE_ADDRESSES),
        "CASES_USER": USER,
    }
    return subprocess.call(arguments.command, env=os.environ | ENVIRONMENT | settings)


def run_in_namespaces(timeout_s: int) -> int:
    """Runs this program again, as the first process of namespaces that do not outlive this one."""
    command = ["setpriv", "--pdeathsig", "KILL", *UNSHARE, "--net", sys.executable, *sys.argv]
    environment = os.environ | {"SLURM_REFERENCE_INIT": "1"}
    try:
        return subprocess.call(command, env=environment, timeout=timeout_s)
    except subprocess.TimeoutExpired:
        print(f"error: the cluster was killed after {timeout_s} s (--timeout)", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 128 + signal.SIGINT


def mount_file_systems(packages: Path) -> None:
    """Hides the host's sockets and cgroups, adds the packages to /usr, and makes /etc private."""
    run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run")
    run("mount", "-t", "tmpfs", "tmpfs", "/sys/fs/cgroup")
    for name in ("etc", "etc-work", "logs", "tmp"):
        (STATE / name).mkdir(parents=True)
    (STATE / "tmp").chmod(0o1777)
    run("mount", "-t", "overlay", "-o", f"lowerdir={packages}/usr:/usr", "overlay", "/usr")
    layers = f"lowerdir=/etc,upperdir={STATE}/etc,workdir={STATE}/etc-work"
    run("mount", "-t", "overlay", "-o", layers, "overlay", "/etc")


def write_configuration() -> None:
    """Writes the users, host names, Slurm's configuration, directories and fake GPU devices."""
    for name, uid in USER_IDS.items():
        replace_entry(Path("/etc/passwd"), f"{name}:x:{uid}:{uid}::{STATE / name}:/bin/bash")
        replace_entry(Path("/etc/group"), f"{name}:x:{uid}:")
        create_directory(STATE / name, owner=name)
    create_directory(Path("/run/munge"), owner="munge")
    create_directory(SHARED, owner=USER)

    addresses = {"localhost": "127.0.0.1", LOGIN_HOST: LOGIN_ADDRESS} | NODE_ADDRESSES
    hosts = Path("/etc/hosts")
    hosts.unlink(missing_ok=True)
    hosts.write_text("".join(f"{address} {name}\n" for name, address in addresses.items()))
    replace_entry(Path("/etc/nsswitch.conf"), "hosts: files")

    shutil.copytree(Path(__file__).parent / "etc", "/etc/slurm", dirs_exist_ok=True)
    shutil.chown("/etc/slurm/slurmdbd.conf", "slurm")
    os.chmod("/etc/slurm/slurmdbd.conf", 0o600)
    for index in range(2):
        run("mknod", f"{STATE}/gpu{index}", "c", "1", "3")  # the device numbers of /dev/null


def create_network() -> None:
    """Connects one network namespace per node to a bridge on the login host."""
    run("hostname", LOGIN_HOST)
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


def start_accounting() -> None:
    """Starts munge, MariaDB and slurmdbd, and registers the cluster, the account and the user."""
    key = f"--key-file={STATE}/munge/key"
    run("mungekey", f"--keyfile={STATE}/munge/key", user="munge")
    start("munged", "munged", "--foreground", key, f"--seed-file={STATE}/munge/seed", user="munge")
    wait_until("munged", lambda: output_of("munge", "--no-input") is not None)

    storage = ["--no-defaults", f"--datadir={STATE}/mysql", "--innodb-log-file-size=16M"]
    run("mariadb-install-db", *storage, "--skip-test-db", user="mysql")
    # Only the login host reaches the database, so slurmdbd needs no password.
    options = [*storage, "--skip-grant-tables", "--bind-address=127.0.0.1"]
    options += [f"--socket={STATE}/mysql/socket"]
    start("mariadbd", "mariadbd", *options, user="mysql")
    query = ["mariadb", "--no-defaults", f"--socket={STATE}/mysql/socket", "--execute=select 1"]
    wait_until("mariadbd", lambda: output_of(*query) is not None)

    start("slurmdbd", "slurmdbd", "-D", user="slurm")
    wait_until("slurmdbd", lambda: output_of("sacctmgr", "list", "cluster") is not None)
    run("sacctmgr", "--immediate", "add", "cluster", "refcluster")
    run("sacctmgr", "--immediate", "add", "account", ACCOUNT)
    run("sacctmgr", "--immediate", "add", "user", USER, f"defaultaccount={ACCOUNT}")


def start_scheduler() -> None:
    """Starts slurmctld and each node's slurmd, and waits until all nodes are idle."""
    start("slurmctld", "slurmctld", "-D", user="slurm")
    wait_until("slurmctld", lambda: output_of("sinfo") is not None)
    for name in NODE_ADDRESSES:
        start(name, "nsenter", f"--net=/run/netns/{name}", *UNSHARE, "bash", "-c", NODE_INIT, name)
    all_idle = f"{len(NODE_ADDRESSES)} idle\n"
    wait_until("slurmd", lambda: output_of("sinfo", "-h", "-p", "main", "-o", "%D %T") == all_idle)


def replace_entry(database: Path, entry: str) -> None:
    """Adds a `NAME:...` line to a file, in place of any line with that name."""
    prefix = entry[: entry.index(":") + 1]
    others = [line for line in database.read_text().splitlines() if not line.startswith(prefix)]
    database.write_text("\n".join([*others, entry, ""]))


def create_directory(path: Path, owner: str) -> None:
    path.mkdir()
    shutil.chown(path, owner, owner)


def as_user(user: str) -> list[str]:
    """The prefix of a command that runs as this user."""
    entry = pwd.getpwnam(user)
    return ["setpriv", f"--reuid={entry.pw_uid}", f"--regid={entry.pw_gid}", "--clear-groups"]


def run(*command: str, user: str = "root") -> str:
    """Runs a command to completion, and returns its stdout."""
    try:
        result = subprocess.run(
            [*as_user(user), *command],
            check=False,
            cwd="/",
            env=ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=STARTUP_TIMEOUT_S,
        )
    except subprocess.TimeoutExpired as error:
        raise StartupError(f"`{' '.join(command)}` timed out") from error
    if result.returncode != 0:
        raise StartupError(f"`{' '.join(command)}` failed: {result.stdout}{result.stderr}")
    return result.stdout


def output_of(*command: str) -> str | None:
    """The stdout of a command, or None if the command fails."""
    try:
        return run(*command)
    except StartupError:
        return None


def start(log_name: str, *command: str, user: str = "root") -> None:
    """Starts a daemon that Ctrl-C does not reach."""
    with (STATE / "logs" / log_name).open("wb") as log:
        subprocess.Popen(
            [*as_user(user), *command],
            cwd="/",
            env=ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )


def wait_until(daemon: str, is_ready: Callable[[], bool]) -> None:
    deadline = time.monotonic() + STARTUP_TIMEOUT_S
    while not is_ready():
        if os.waitpid(-1, os.WNOHANG)[0] != 0:
            raise StartupError(f"a daemon exited before {daemon} was ready")
        if time.monotonic() > deadline:
            raise StartupError(f"{daemon} was not ready after {STARTUP_TIMEOUT_S} s")
        time.sleep(0.2)


def log_tails() -> str:
    """The last lines of each daemon's log."""
    return "\n".join(
        f"{log.name}: {line}"
        for log in sorted((STATE / "logs").glob("*"))
        for line in log.read_text(errors="replace").splitlines()[-8:]
    )


if __name__ == "__main__":
    sys.exit(main())
