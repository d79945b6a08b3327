"""Data-parallel training of a small network on handwritten digits, over MPI, in plain numpy.

Each rank holds a shard of the images and a replica of the network. In each step it computes the
gradient for its own images of the batch; the gradients of all ranks are added up (allreduce), and
every replica takes the same step with their mean. So the replicas stay equal, and the result does
not depend on the number of ranks, but for rounding.

    mpirun -n 4 python3 -m mpi4py train.py
"""

from __future__ import annotations

import argparse
import hashlib
import math
import time
from pathlib import Path

import numpy as np
from mpi4py import MPI

import checkpoints
import digits
from checkpoints import State
from digits import Floats, Images, tell


def train(comm: MPI.Comm, shard: Images, count: int, state: State, pace: float) -> None:
    """Trains in place, from the step of `state` on. `count` is the number of all ranks' images."""
    gradient = np.empty_like(state.flat)
    parts, gradient_parts = digits.views(state.flat), digits.views(gradient)
    per_epoch = math.ceil(count / digits.BATCH)
    for epoch in range(state.step // per_epoch, digits.EPOCHS):
        batches = digits.own_batches(epoch, count, comm.rank, comm.size)
        for batch in range(state.step % per_epoch, per_epoch):
            own, images = batches[batch], digits.batch_len(batch, count)
            sums = np.array(
                digits.add_gradient(parts, gradient_parts, shard.pixels[own], shard.labels[own])
            )
            comm.Allreduce(MPI.IN_PLACE, gradient, op=MPI.SUM)
            comm.Allreduce(MPI.IN_PLACE, sums, op=MPI.SUM)
            state.velocity *= digits.MOMENTUM
            state.velocity += gradient / images
            state.flat -= digits.LEARNING_RATE * state.velocity
            state.totals = sums if batch == 0 else state.totals + sums
            state.step += 1
            if comm.rank == 0 and pace > 0:
                tell(f"step {state.step}/{digits.EPOCHS * per_epoch}  loss {sums[0] / images:.4f}")
            # All replicas are the same, so one rank saves for all.
            if comm.rank == 0 and checkpoints.is_asked_for():
                checkpoints.save(state)
            time.sleep(pace)
        if comm.rank == 0:
            loss, right = state.totals / count
            tell(f"epoch {epoch + 1:2}/{digits.EPOCHS}  loss {loss:.4f}  accuracy {right:6.1%}")


def check_replicas(comm: MPI.Comm, flat: Floats, velocity: Floats) -> str:
    """Fails on every rank unless all have the same, bit for bit; returns the checksum.

    The velocity holds what is left of all averaged gradients, the parameters hold their effect. A
    rank that ever got another sum, or missed a step, shows here.
    """
    mine = hashlib.sha256(flat.tobytes() + velocity.tobytes()).hexdigest()[:16]
    all_ranks = comm.allgather(mine)
    if strangers := [rank for rank, other in enumerate(all_ranks) if other != all_ranks[0]]:
        raise SystemExit(
            f"replicas diverged: ranks {strangers} differ from rank 0, checksums {all_ranks}"
        )
    return mine


def main() -> None:
    parser = argparse.ArgumentParser(description="Train a network on handwritten digits over MPI.")
    parser.add_argument(
        "--out", type=Path, default=Path("model"), help="folder for the model (default: model)"
    )
    parser.add_argument(
        "--pace", type=float, default=0.0, help="seconds to wait in each step, which is then told"
    )
    arguments = parser.parse_args()
    if not arguments.pace >= 0:
        parser.error(f"--pace is {arguments.pace}; give 0 or more seconds")

    comm = MPI.COMM_WORLD
    digits.tell_rank(comm.rank, comm.size)
    tell("reading the images")
    training, test = digits.read()
    count, test_count = len(training.labels), len(test.labels)
    shard = training.shard(comm.rank, comm.size)
    tell(f"read {len(shard.labels)} of {count} training images")

    state = checkpoints.resume()
    comm.Barrier()  # or the first epoch would take as long as the slowest rank reads
    tell(f"resumed at step {state.step}" if state.step else "training")
    train(comm, shard, count, state, arguments.pace)

    checksum = check_replicas(comm, state.flat, state.velocity)
    tell(f"replica has checksum {checksum}, as all {comm.size} have")

    own = test.shard(comm.rank, comm.size)
    answers = digits.layers(digits.views(state.flat), own.pixels)[-1].argmax(axis=1)
    right = comm.allreduce(int((answers == own.labels).sum()), op=MPI.SUM)
    if comm.rank == 0:
        accuracy = right / test_count
        tell(f"test accuracy {accuracy:.2%} ({right} of {test_count} images it never saw)")
        tell(f"saved {digits.save(arguments.out, state.flat, accuracy)}")


if __name__ == "__main__":
    main()
