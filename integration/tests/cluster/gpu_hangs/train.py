"""A training on the fake GPU, in whose first attempt the ranks hang or pause.

Usage: train.py EVENT SECONDS WORKERS STEPS

The event occurs after STEPS steps, and lasts SECONDS. Each rank has WORKERS loader processes.
"""

import multiprocessing
import os
import sys
import threading
import time
from multiprocessing.connection import Connection

import torch
import trainer
from torch._inductor.compile_fx import compile_graph
from torch.autograd.graph import backward
from torch.distributed import distributed_c10d as dist

EVENT = sys.argv[1]
SECONDS, WORKER_COUNT, STEP_COUNT = map(int, sys.argv[2:])
RANK = int(os.environ["RANK"])
IS_LAST = RANK == int(os.environ["WORLD_SIZE"]) - 1


def read_sample() -> None:
    threading.Event().wait(SECONDS)


def start_worker() -> Connection:
    """Starts a process that runs each function that it receives, and waits in library code."""
    ours, theirs = multiprocessing.Pipe()
    multiprocessing.Process(target=trainer.serve, args=[theirs], daemon=True).start()
    return ours


def pause(workers: list[Connection]) -> None:
    if EVENT == "loader" and RANK == 5:
        workers[-1].send(read_sample)
        workers[-1].recv()
    elif EVENT == "pipeline" and not IS_LAST:
        dist.recv(SECONDS)
    elif EVENT == "evaluation":
        trainer.evaluate(SECONDS)
    elif EVENT == "compilation":
        backward(lambda: compile_graph(SECONDS) if IS_LAST else time.sleep(SECONDS))
    elif EVENT == "initialization" and RANK % 2:
        dist.all_reduce(SECONDS)
    else:
        torch.item(SECONDS)


def main() -> None:
    workers = [start_worker() for _ in range(WORKER_COUNT)]
    dist.init_process_group()
    for step in range(STEP_COUNT):
        torch.item(0.5)
        print(f"step {step + 1}")
    if os.environ["YARD_ATTEMPT"] == "1":
        pause(workers)


main()
