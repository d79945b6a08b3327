"""Runs HyperQueue's `hq` program, with its journal and one worker.

As a script, it prints the rate of no-op tasks: peer_hq.py HQ TASKS.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager


@contextmanager
def hyperqueue(program: str) -> Iterator[list[str]]:
    """Yields the first words of a command for this server."""
    with tempfile.TemporaryDirectory() as directory, ExitStack() as daemons:
        hq = [program, "--server-dir", directory]

        def start(*arguments: str) -> None:
            quiet = subprocess.DEVNULL
            process = subprocess.Popen([*hq, *arguments], cwd=directory, stdout=quiet, stderr=quiet)
            daemons.enter_context(process)
            daemons.callback(process.kill)
            time.sleep(2)

        start("server", "start", "--host", "127.0.0.1", "--journal", "journal")
        start("worker", "start")
        yield hq


def rate(program: str, tasks: int) -> float:
    """Tasks per second, from the submission until `hq submit --wait` returns."""
    with hyperqueue(program) as hq, tempfile.TemporaryDirectory() as directory:
        submit = [*hq, "submit", "--wait", "--array", f"1-{tasks}", "/bin/true"]
        began = time.monotonic()
        subprocess.run(submit, cwd=directory, stdout=subprocess.DEVNULL, check=True, timeout=600)
        return tasks / (time.monotonic() - began)


if __name__ == "__main__":
    count = int(sys.argv[2])
    print(f"hq_tasks_of_{count} {rate(sys.argv[1], count):.0f} per_second")
