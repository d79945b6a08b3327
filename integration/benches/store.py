"""Measures the store: outputs of short tasks, and transfers of many files and of a large one.

Usage: store.py YARD COPY_LIMIT

Each figure is one run on `yard dev`, next to its baseline: a plain array, rsync over SSH, or the
control COPY_LIMIT. $YARD_STORE_MIB is the size of the large file; the default is 4096.
"""

from __future__ import annotations

import getpass
import os
import random
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from dev_cluster import dev_cluster, figure

TASK_COUNT = 1_500
FILE_COUNT = 100_000
FILES_PER_DIRECTORY = 200
FILE_BYTES_MAX = 4_096
SSH_TIMEOUT_SECONDS = 30

Yard = Callable[..., str]


def seconds_of(work: Callable[[], object]) -> float:
    subprocess.run(["sync", "--file-system", "."], check=True)
    start = time.monotonic()
    work()
    return time.monotonic() - start


def report(name: str, seconds: float, baseline_seconds: float) -> None:
    figure(name, seconds, "s")
    figure(f"{name}_ratio", seconds / baseline_seconds, "x")


def measure_array(yard: Yard) -> None:
    Path("code").mkdir()
    Path("code/task.sh").write_text('echo "$YARD_TASK_INDEX" >"$YARD_OUTPUT_OUT/result"\n')
    array = ["submit", "--wait", "--array", f"1-{TASK_COUNT}"]
    plain = seconds_of(lambda: yard(*array, "--", "true"))
    figure("plain_array", plain, "s")
    with_outputs = [*array, "--code", "code", "--outputs", "out", "--", "sh", "task.sh"]
    run = seconds_of(lambda: yard(*with_outputs))
    download = seconds_of(lambda: yard("files", "get", "last:out", "results"))
    if len(list(Path("results").glob("*/result"))) != TASK_COUNT:
        sys.exit("some results are missing")
    figure("array_download", download, "s")
    report("array_with_outputs", run + download, plain)


def measure_transfers(yard: Yard, name: str, baseline: float) -> None:
    """Moves the directory `name` into the store, out of it, and into two tasks."""
    report(f"{name}_put", seconds_of(lambda: yard("data", "put", name, name)), baseline)
    figure(f"{name}_put_unchanged", seconds_of(lambda: yard("data", "put", name, name)), "s")
    report(f"{name}_get", seconds_of(lambda: yard("data", "get", name, "got")), baseline)
    subprocess.run(["diff", "--recursive", "--brief", name, "got"], check=True)
    Path("got/weights").unlink(missing_ok=True)
    for task in ["first", "second"]:
        subprocess.run(["sync", "--file-system", "."], check=True)
        start = time.time()
        started = float(yard("run", "--data", name, "--", "date", "+%s.%N"))
        report(f"{name}_input_of_{task}_task", started - start, baseline)
        yard("rm", "--yes", "last")


@contextmanager
def ssh_server() -> Iterator[str]:
    """Serves the current user on loopback. Yields the `ssh` command line for it."""
    for key in ["host_key", "user_key"]:
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    here = Path.cwd()
    options = [f"AuthorizedKeysFile={here}/user_key.pub", "ListenAddress=127.0.0.1"]
    options += ["StrictModes=no", "PidFile=none", "PasswordAuthentication=no"]
    command = ["/usr/sbin/sshd", "-D", "-f/dev/null", f"-p{port}", f"-h{here}/host_key"]
    Path("/run/sshd").mkdir(exist_ok=True)
    ssh = f"ssh -F/dev/null -p{port} -i{here}/user_key -oUserKnownHostsFile={here}/known_hosts"
    ssh += f" -oStrictHostKeyChecking=accept-new -l{getpass.getuser()}"
    with subprocess.Popen([*command, *(f"-o{option}" for option in options)]) as server:
        try:
            deadline = time.monotonic() + SSH_TIMEOUT_SECONDS
            probe = [*ssh.split(), "127.0.0.1", "true"]
            while subprocess.run(probe, capture_output=True, check=False).returncode != 0:
                if time.monotonic() > deadline:
                    sys.exit("the SSH server does not accept the key")
                time.sleep(0.1)
            yield ssh
        finally:
            server.terminate()


def measure_small_files(yard: Yard) -> None:
    generator = random.Random(0)
    for index in range(FILE_COUNT):
        path = Path(f"small/{index // FILES_PER_DIRECTORY:03}/{index:06}.bin")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(generator.randbytes(generator.randrange(FILE_BYTES_MAX)))
    with ssh_server() as ssh:
        rsync = ["rsync", "-a", "-e", ssh, "small/", f"127.0.0.1:{Path.cwd()}/synced"]
        baseline = seconds_of(lambda: subprocess.run(rsync, check=True))
    figure("small_rsync", baseline, "s")
    measure_transfers(yard, "small", baseline)


def measure_large_file(yard: Yard) -> None:
    Path("large").mkdir()
    size_mib = int(os.environ.get("YARD_STORE_MIB", "4096"))
    with Path("large/weights").open("wb") as file:
        file.writelines(os.urandom(1 << 20) for _ in range(size_mib))
    control = [sys.argv[2], "large/weights", "control"]
    baseline = seconds_of(lambda: subprocess.run(control, check=True))
    Path("control").unlink()
    figure("large_control", baseline, "s")
    measure_transfers(yard, "large", baseline)


def main() -> None:
    for measure in [measure_array, measure_large_file, measure_small_files]:
        with dev_cluster(sys.argv[1], 1) as yard:
            measure(yard)


if __name__ == "__main__":
    main()
