"""A training on two ranks, each of which saves its own shard. It needs no framework.

Each step hashes both shards together, so the final shards depend on every step of both ranks.

usage: train.py STEPS report|marker
"""

import hashlib
import os
import socket
import subprocess
import sys
import time
from pathlib import Path

SHARD_BYTES = 4096
STEPS_PER_SAVE = 10
STEP_SECONDS = 0.02


def connect(rank: int) -> socket.socket:
    address = (os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
    if rank == 0:
        return socket.create_server(address).accept()[0]
    while True:
        try:
            return socket.create_connection(address)
        except ConnectionRefusedError:
            time.sleep(0.05)


def exchange(peer: socket.socket, shard: bytes) -> bytes:
    """Returns the other rank's shard. This is also a barrier."""
    peer.sendall(shard)
    other_shard = peer.recv(SHARD_BYTES, socket.MSG_WAITALL)
    if len(other_shard) != SHARD_BYTES:
        raise ConnectionError("the other rank has exited")
    return other_shard


def load(rank: int) -> bytes:
    if not os.environ["YARD_RESUME_FROM"]:
        return bytes([rank]) * SHARD_BYTES
    # Like a program that reshards, each rank reads all shards.
    directory = Path(os.environ["YARD_RESUME_FROM"])
    shards = [(directory / f"rank-{index}.bin").read_bytes() for index in range(2)]
    return shards[rank]


def main() -> None:
    last_step, completion = sys.argv[1:]
    rank = int(os.environ["RANK"])
    shard = load(rank)
    peer = connect(rank)
    peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for step in range(int(os.environ["YARD_RESUME_STEP"]) + 1, int(last_step) + 1):
        shard = hashlib.shake_128(shard + exchange(peer, shard)).digest(SHARD_BYTES)
        time.sleep(STEP_SECONDS)
        if step % STEPS_PER_SAVE != 0:
            continue
        directory = Path(os.environ["YARD_CHECKPOINT_DIR"], f"step-{step}")
        directory.mkdir(exist_ok=True)
        (directory / f"rank-{rank}.bin").write_bytes(shard)
        exchange(peer, shard)
        if rank == 0 and completion == "marker":
            (directory / "DONE").touch()
        elif rank == 0:
            report = ["yard", "report", "--checkpoint", str(directory), "--step", str(step)]
            subprocess.run(report, check=True)


if __name__ == "__main__":
    main()
