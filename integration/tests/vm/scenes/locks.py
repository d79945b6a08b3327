"""Locks by fcntl in the current directory, from several machines that meet in /tmp/gate.

Without an argument it is a rank: it holds a lock of its own and tries that of the other machine,
before and after the server was killed. With one it is a rival, which tries that lock all the time.
"""

import fcntl
import os
import sys
import time
from pathlib import Path

GATE = Path("/tmp/gate")


def hear(word: str) -> None:
    while not (GATE / word).exists():
        time.sleep(0.2)


def is_held(machine: str) -> bool:
    with open(f"lock.{machine}", "r+b") as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        return False


def rank() -> None:
    me = os.uname().nodename
    other = "head" if me == "n2" else "n2"

    def meet(word: str) -> None:
        (GATE / f"{word}.{me}").touch()
        hear(f"{word}.{other}")

    with open(f"lock.{me}", "r+b", buffering=0) as own:
        fcntl.lockf(own, fcntl.LOCK_EX)
        own.write(b"before ")
        meet("locked")
        assert is_held(other), "a lock does not hold on the other machine"
        meet("tried")
        # It does nothing meanwhile: its kernel must find out by itself that the server is new.
        hear("back")
        # A kernel that has lost a lock refuses to write.
        own.write(b"after")
        os.fsync(own.fileno())
        meet("written")
        assert is_held(other), "a lock has ended with the server"
        meet("tried again")
    meet("released")
    assert not is_held(other), "a lock outlives its file"


def rival(machine: str) -> None:
    while not (GATE / "back").exists():
        print("held" if is_held(machine) else "free", flush=True)
        time.sleep(0.2)


if len(sys.argv) > 1:
    rival(sys.argv[1])
else:
    rank()
