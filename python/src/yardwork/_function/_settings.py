"""Carries process-wide settings, such as log levels and precisions, from the caller to a job.

It is part of each bundle, so it needs only the standard library.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from ._random import when_imported


def _read_decimal(module: Any) -> dict[str, Any]:
    return {"prec": module.getcontext().prec, "rounding": module.getcontext().rounding}


def _write_decimal(values: dict[str, Any], module: Any) -> None:
    module.getcontext().prec, module.getcontext().rounding = values["prec"], values["rounding"]


def _read_numpy(module: Any) -> dict[str, str]:
    # The other modes need the caller's error handler.
    return {kind: mode for kind, mode in module.geterr().items() if mode not in ("call", "log")}


def _write_sklearn(values: dict[str, Any], module: Any) -> None:
    module.set_config(**{name: values[name] for name in values.keys() & module.get_config()})


def _read_logging(module: Any) -> dict[str, Any]:
    # A library creates its loggers of another class on import, which fails if they exist already.
    loggers = [
        it for it in module.root.manager.loggerDict.copy().values() if type(it) is module.Logger
    ]
    return {
        "levels": {"": module.root.level, **{it.name: it.level for it in loggers if it.level}},
        "handler_level": min((handler.level for handler in module.root.handlers), default=None),
    }


def _write_logging(values: dict[str, Any], _: object) -> None:
    """The caller's handlers stay with the caller. Here, all records go to stderr."""
    for name, level in values["levels"].items():
        logging.getLogger(name).setLevel(level)
    if values["handler_level"] is not None and not logging.root.handlers:
        logging.basicConfig()
        logging.root.handlers[0].setLevel(values["handler_level"])
    if logging.lastResort:
        logging.lastResort.setLevel(logging.NOTSET)


# By module: a function that reads its settings as JSON, and one that writes them.
_MODULES: dict[str, tuple[Callable[[Any], Any], Callable[[Any, Any], None]]] = {
    "decimal": (_read_decimal, _write_decimal),
    "logging": (_read_logging, _write_logging),
    "numpy": (_read_numpy, lambda modes, module: module.seterr(**modes)),
    "sklearn": (lambda module: module.get_config(), _write_sklearn),
    "sys": (
        lambda module: module.getrecursionlimit(),
        lambda limit, module: module.setrecursionlimit(limit),
    ),
    "torch": (
        lambda module: str(module.get_default_dtype()).removeprefix("torch."),
        lambda name, module: module.set_default_dtype(getattr(module, name)),
    ),
}


def read() -> dict[str, Any]:
    """The settings of the modules that the caller has imported."""
    imported = {name: sys.modules.get(name) for name in _MODULES}
    return {name: _MODULES[name][0](module) for name, module in imported.items() if module}


def write(settings: dict[str, Any]) -> None:
    for name, values in settings.items():
        when_imported(name, "settings", partial(_MODULES[name][1], values))
