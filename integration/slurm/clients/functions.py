"""The functions that jobs run. The clients pickle them by name, so the nodes import this module."""

import os
import socket
import time
from pathlib import Path

import submitit
from support import wait_for


def square(number: int) -> tuple[int, str]:
    """Returns the square, and the host that computed it."""
    return number * number, socket.gethostname()


def square_when_released(number: int) -> tuple[int, str]:
    """Records its host in `started-NUMBER`, and waits for the file `release`."""
    Path(f"partial-{number}").write_text(socket.gethostname())
    Path(f"partial-{number}").rename(f"started-{number}")
    wait_for("the file `release`", Path("release").exists)
    return square(number)


def meet(directory: str, count: int) -> str:
    """Returns its host, once this function has started on `count` hosts."""
    Path(directory, f"met-{socket.gethostname()}").touch()
    wait_for("the other hosts", lambda: len(list(Path(directory).glob("met-*"))) >= count)
    return socket.gethostname()


def fail() -> None:
    raise ValueError("the loss is not a number")


def exit_without_result() -> None:
    os._exit(3)


def describe_task() -> dict[str, object]:
    job = submitit.JobEnvironment()
    return {
        "ranks": (job.global_rank, job.node, job.local_rank),
        "size": (job.num_tasks, job.num_nodes),
        "host": socket.gethostname(),
        "addresses": {host: socket.gethostbyname(host) for host in job.hostnames},
        "gpu_count": len(os.environ["CUDA_VISIBLE_DEVICES"].split(",")),
    }


class Resumable:
    """Runs until its first checkpoint. The next run returns the saved state and its job ID."""

    def __init__(self) -> None:
        self.step = 0

    def __call__(self) -> tuple[int, str, str]:
        if self.step == 0:
            self.step = 7
            Path("started").touch()
            while True:
                time.sleep(0.1)
        return self.step, submitit.JobEnvironment().job_id, os.environ["SLURM_RESTART_COUNT"]

    def checkpoint(self) -> object:
        return submitit.helpers.DelayedSubmission(self)
