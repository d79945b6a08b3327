"""Calls a configuration's resolvers on the caller's machine, where a local run would call them.

The configuration keeps its interpolations, so `.hydra/config.yaml` is the same as in a local run,
and a value still follows the keys that the program changes.
"""

from __future__ import annotations

import copy
import inspect
import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import PurePath
from typing import Any

from hydra.core.hydra_config import HydraConfig
from omegaconf import DictConfig, ListConfig, OmegaConf
from omegaconf.basecontainer import BaseContainer
from omegaconf.errors import OmegaConfBaseException

from .._credentials import is_credential
from .._function._variables import is_secret, secrets
from .task import Resolved

ENV_RESOLVER = "oc.env"
_CONFIG_ARGUMENTS = ["pass_parent", "pass_node", "pass_root"]


@dataclass
class Recording:
    """The results of evaluating one run's configuration on the caller's machine."""

    resolved: Resolved = field(default_factory=dict)
    # The variables that the configuration reads, but that are not sent.
    credentials: set[str] = field(default_factory=set)
    # The values of all `_target_` keys.
    targets: set[str] = field(default_factory=set)
    sweep_dir: str = ""
    subdir: str = ""


class _LeftToNode(Exception):
    """Ends the evaluation of a value that only the node can compute."""


def record(
    config: Any, node_resolvers: Collection[str], job_variables: Collection[str]
) -> Recording:
    """`node_resolvers` are not called, and `job_variables` are not read."""
    config = copy.deepcopy(config)
    recording = Recording()
    recorder = _Recorder(recording, node_resolvers, {*job_variables, *config.hydra.job.env_set})
    with _restored_globals():
        # `${hydra:...}` must fail, since the node has other directories.
        HydraConfig.instance().cfg = None
        originals = BaseContainer._resolvers
        BaseContainer._resolvers = {
            name: recorder.wrap(name, resolver) for name, resolver in originals.items()
        }
        _read_all(config, recording.targets)
        # The directory is on this machine, so it is resolved here in any case.
        recorder.is_exhaustive = True
        HydraConfig.instance().set_config(config)
        recording.sweep_dir = os.path.abspath(str(config.hydra.sweep.dir))
        recording.subdir = str(config.hydra.sweep.subdir)
    return recording


def is_custom(name: str) -> bool:
    return not name.startswith("oc.") and name not in ("now", "hydra", "python_version")


@dataclass
class _Recorder:
    recording: Recording
    node_resolvers: Collection[str]
    job_variables: Collection[str]
    # Whether to return the recorded results, but to record no more and to leave nothing out.
    is_exhaustive: bool = False

    def wrap(self, name: str, resolver: Any) -> Any:
        is_recorded = name in (ENV_RESOLVER, "now") or (
            is_custom(name) and not _reads_config(resolver)
        )

        def resolve(config: Any, parent: Any, node: Any, args: Any, args_text: Any) -> Any:
            call = (name, repr(args))
            key = node._get_full_key(None)
            if key in self.recording.resolved.get(call, {}):
                return self.recording.resolved[call][key]
            if self.is_exhaustive:
                return resolver(config, parent, node, args, args_text)
            if name in self.node_resolvers:
                raise _LeftToNode
            if name == ENV_RESOLVER:
                self._check_variable(str(args[0]))
            value = resolver(config, parent, node, args, args_text)
            if is_recorded and _is_plain(value):
                if is_custom(name) and _has_credential([name, key, *map(str, args)], value):
                    raise _LeftToNode
                self.recording.resolved.setdefault(call, {})[key] = value
            return value

        return resolve

    def _check_variable(self, name: str) -> None:
        is_set_by_node = name.startswith("YARD_") or name == "CUDA_VISIBLE_DEVICES"
        if is_set_by_node or name in self.job_variables or name not in os.environ:
            raise _LeftToNode
        if is_secret(name, os.environ[name]):
            self.recording.credentials.add(name)
            raise _LeftToNode


@contextmanager
def _restored_globals() -> Iterator[None]:
    resolvers = BaseContainer._resolvers
    hydra_config = HydraConfig.instance().cfg
    try:
        yield
    finally:
        BaseContainer._resolvers = resolvers
        HydraConfig.instance().cfg = hydra_config


def _read_all(container: Any, targets: set[str]) -> None:
    """Reads each value. One that fails is an error only if the program reads it."""
    for key in range(len(container)) if isinstance(container, ListConfig) else list(container):
        with suppress(OmegaConfBaseException):
            value = container[key]
            if key == "_target_" and isinstance(value, str):
                targets.add(value)
            is_container = isinstance(value, (DictConfig, ListConfig))
            if is_container and not OmegaConf.is_interpolation(container, key):
                _read_all(value, targets)


def _reads_config(resolver: Any) -> bool:
    """Whether a resolver takes `_parent_`, `_node_` or `_root_`, which the program may change."""
    settings = inspect.getclosurevars(resolver).nonlocals
    return any(settings.get(name) for name in _CONFIG_ARGUMENTS)


def _has_credential(names: list[str], value: Any) -> bool:
    """Judges a resolver's result by the names in its call, and by the caller's variables."""
    if isinstance(value, str) and any(is_credential(name, value) for name in names):
        return True
    return any(secret in str(value) for secret in secrets().values())


def _is_plain(value: Any) -> bool:
    if isinstance(value, (list, tuple)):
        return all(map(_is_plain, value))
    if isinstance(value, dict):
        return all(map(_is_plain, value.items()))
    return value is None or isinstance(value, (str, bytes, int, float, PurePath))
