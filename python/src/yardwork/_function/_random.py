"""Carries the global random generators of Python, NumPy and PyTorch from the caller to a job.

It is part of each bundle, so it needs only the standard library.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Callable
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

_GENERATORS = ("random.Random", "numpy.random.", "torch._C.Generator")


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
        number = base + index if name == "random" else (base + index) % (1 << 32)
        when_imported(name, "random", partial(_seed, number))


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
    for name, value in state.items():
        when_imported(name, "random", partial(_set_state, value))


def is_generator(value: object) -> bool:
    """Whether a value is a generator object, which `seed` does not reach."""
    return f"{type(value).__module__}.{type(value).__name__}".startswith(_GENERATORS)


def _seed(number: int, module: Any) -> None:
    if module.__name__ != "torch":
        module.seed(number)
    elif module.cuda.is_available():
        module.manual_seed(number)
    else:  # It is many times faster.
        module.default_generator.manual_seed(number)


def _set_state(state: Any, module: Any) -> None:
    if module.__name__ == "torch":
        module.manual_seed(state[0])
        module.set_rng_state(module.tensor(state[1], dtype=module.uint8, device="cpu"))
    else:
        (module.setstate if module is random else module.set_state)(state)


def when_imported(name: str, purpose: str, action: Callable[[ModuleType], None]) -> None:
    """Calls `action` with a module, now or on its import. Importing PyTorch takes seconds.

    It replaces a pending action with the same `purpose`.
    """
    if module := sys.modules.get(name):
        action(module)
        return
    if _AfterImport not in sys.meta_path:
        sys.meta_path.insert(0, _AfterImport)
    _AfterImport.actions.setdefault(name, {})[purpose] = action


class _AfterImport:
    actions: dict[str, dict[str, Callable[[ModuleType], None]]] = {}  # noqa: RUF012

    @classmethod
    def find_spec(cls, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in cls.actions else None
        if spec and spec.loader:
            execute = spec.loader.exec_module

            def execute_and_apply(module: ModuleType) -> None:
                execute(module)
                for action in cls.actions[name].values():
                    action(module)

            spec.loader.exec_module = execute_and_apply  # type: ignore[method-assign]
        return spec
