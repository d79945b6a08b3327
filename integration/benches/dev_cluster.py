"""A local cluster in a temporary directory, for benchmarks."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager


def figure(name: str, value: float, unit: str) -> None:
    print(f"{name} {value:.2f} {unit}", flush=True)


def milliseconds(action: Callable[[], object]) -> float:
    began = time.monotonic()
    action()
    return 1e3 * (time.monotonic() - began)


@contextmanager
def dev_cluster(program: str, nodes: int, coordinators: int = 1) -> Iterator[Callable[..., str]]:
    """Changes to that directory. Yields a function that runs `yard` and returns its stdout."""

    def yard(*arguments: str, check: bool = True) -> str:
        ran = subprocess.run([program, *arguments], capture_output=True, text=True, check=False)
        if check and ran.returncode != 0:
            sys.exit(f"yard {' '.join(arguments)} failed:\n{ran.stderr}")
        return ran.stdout.strip()

    with tempfile.TemporaryDirectory(prefix="yard-bench-") as directory:
        os.chdir(directory)
        os.environ.update(XDG_CONFIG_HOME=f"{directory}/config", XDG_DATA_HOME=f"{directory}/data")
        yard("dev", f"--nodes={nodes}", f"--coordinators={coordinators}", "--detach")
        try:
            yield yard
        finally:
            yard("dev", "stop")
            os.chdir("/")
