"""Carries the global random generators of Python, NumPy and PyTorch from the caller to a job.

It is part of each bundle, so it needs only the standard library.
"""

from __future__ import annotations

import random
import sys
from typing import Any


def draw_seeds() -> dict[str, int]:
    """A number from each of the caller's generators, as PyTorch's DataLoader draws for workers."""
    seeds = {"random": random.getrandbits(64)}
    if numpy_random := sys.modules.get("numpy.random"):
        seeds["numpy.random"] = int.from_bytes(numpy_random.bytes(8), "little")
    if torch := sys.modules.get("torch"):
        seeds["torch"] = int(torch.randint(1 << 62, (), device="cpu"))
    return seeds


def seed(seeds: dict[str, int], index: int) -> None:
    """Gives the item `index` random numbers of its own."""
    for name, base in seeds.items():
        if module := sys.modules.get(name):
            (module.manual_seed if name == "torch" else module.seed)((base + index) % (1 << 32))


def get_state() -> dict[str, Any]:
    """The exact state of the caller's generators, as plain data for `set_state`."""
    state: dict[str, Any] = {"random": random.getstate()}
    if numpy_random := sys.modules.get("numpy.random"):
        kind, keys, *rest = numpy_random.get_state()
        state["numpy.random"] = (kind, keys.tolist(), *rest)
    if torch := sys.modules.get("torch"):
        state["torch"] = (torch.initial_seed(), torch.get_rng_state().tolist())
    return state


def set_state(state: dict[str, Any]) -> None:
    """Continues where the caller's generators were."""
    random.setstate(state["random"])
    if "numpy.random" in state and (numpy := sys.modules.get("numpy")):
        numpy.random.set_state(state["numpy.random"])
    if "torch" in state and (torch := sys.modules.get("torch")):
        torch.manual_seed(state["torch"][0])
        torch.set_rng_state(torch.tensor(state["torch"][1], dtype=torch.uint8, device="cpu"))
