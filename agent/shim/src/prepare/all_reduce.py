"""Adds up numbers over all nodes and tells how fast: RANK NODES ADDRESS PORT."""

import datetime
import os
import sys
import threading
import time

BYTES = 16 * 1024 * 1024
ROUNDS = 4
TIMEOUT_S = 60


def measure(rank: int, size: int, store: str) -> str:
    """Gbit/s that each node sends, and as many that it receives."""
    # Imported here, so that a broken installation is reported and fails nothing.
    import torch
    import torch.distributed as dist

    watchdog = threading.Timer(TIMEOUT_S, give_up)
    watchdog.daemon = True
    watchdog.start()
    has_gpu = torch.cuda.is_available()
    backend = "nccl" if has_gpu else "gloo"
    timeout = datetime.timedelta(seconds=TIMEOUT_S)
    dist.init_process_group(backend, store, timeout, size, rank)
    numbers = torch.zeros(BYTES // 4, device="cuda:0" if has_gpu else "cpu")
    dist.all_reduce(numbers)
    began = time.monotonic()
    for _ in range(ROUNDS):
        dist.all_reduce(numbers)
    # To read one of them waits for all.
    numbers[0].item()
    sent = ROUNDS * BYTES * 2 * (size - 1) / size
    rate = sent * 8 / (time.monotonic() - began) / 1e9
    transport = f" over {nccl_transport()}" if has_gpu else ""
    return f"all-reduce over {size} nodes with {backend}{transport}: {rate:.2f} Gbit/s"


def nccl_transport() -> str:
    """NCCL keeps the RDMA devices open if it uses them."""
    files = [os.path.realpath(f"/proc/self/fd/{name}") for name in os.listdir("/proc/self/fd")]
    return "RDMA" if any("/infiniband/uverbs" in file for file in files) else "TCP"


def give_up() -> None:
    """Others may not have come. The job is not held up for it."""
    print(f"all-reduce timed out after {TIMEOUT_S} s", flush=True)
    os._exit(0)


def main() -> None:
    """Tells it on the first node. What does not work is told by each, and fails nothing."""
    rank, size = int(sys.argv[1]), int(sys.argv[2])
    try:
        told = measure(rank, size, f"tcp://{sys.argv[3]}:{sys.argv[4]}")
    except (ImportError, AttributeError, RuntimeError, ValueError, OSError) as error:
        told = f"all-reduce failed: {error}"
        rank = 0
    if rank == 0:
        print(told, flush=True)
    # The end of the group would wait for others.
    os._exit(0)


main()
