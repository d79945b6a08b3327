"""Times the Slurm commands on PATH, and prints `name value unit` for each median and p90.

Run it on an idle test cluster, in a directory that all hosts share.
"""

import argparse
import math
import statistics
import subprocess
import sys
import time
from pathlib import Path


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("prefix", help="prefix of the printed names")
    parser.add_argument("--count", type=int, default=30, help="runs per command [default: 30]")
    parser.add_argument("--step", action="store_true", help="time only steps, inside a job")
    arguments = parser.parse_args()
    prefix, count = arguments.prefix, arguments.count
    if arguments.step:
        measure(prefix, ["srun", "true"], count)
        return
    measure(f"{prefix}_sbatch_wait", ["sbatch", "--wait", "--wrap", "true"], count)
    measure(f"{prefix}_srun", ["srun", "true"], count)
    for nodes in (1, 4):
        script = f"{sys.executable} {__file__} {prefix}_step_nodes_{nodes} --step --count {count}"
        log = Path(f"steps-{nodes}.out")
        job = ["sbatch", "--wait", f"--nodes={nodes}", f"--output={log}", "--wrap", script]
        exit_code = subprocess.call(job, stdout=subprocess.DEVNULL)
        print(log.read_text(), end="", flush=True)
        if exit_code != 0:
            sys.exit(f"error: cannot time steps on {nodes} nodes: the job exited with {exit_code}")
    measure(f"{prefix}_squeue", ["squeue"], count)


def measure(name: str, command: list[str], count: int) -> None:
    """The first run warms the caches, and is not counted."""
    times_ms = sorted([time_ms(command) for _ in range(count + 1)][1:])
    print(f"{name}_median {statistics.median(times_ms):.1f} ms")
    print(f"{name}_p90 {times_ms[math.ceil(0.9 * count) - 1]:.1f} ms", flush=True)


def time_ms(command: list[str]) -> float:
    started = time.perf_counter()
    result = subprocess.run(command, check=False, stdin=subprocess.DEVNULL, capture_output=True)
    if result.returncode != 0:
        sys.exit(f"error: `{' '.join(command)}` failed: {result.stderr.decode()}")
    return (time.perf_counter() - started) * 1000


if __name__ == "__main__":
    main()
