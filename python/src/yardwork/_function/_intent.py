"""Refuses a call whose function would get other values on the nodes, or would leak a credential.

The argument `may_differ` names the values for which the user accepts a difference.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from .._credentials import secret_name
from .._errors import InvalidError
from . import _variables

MAY_DIFFER = "may_differ"
_SHOWN_MAX = 10


class Difference(NamedTuple):
    """A value that cannot reach the nodes. `name` is its name in `may_differ`."""

    name: str
    cause: str
    fix: str


class Intent:
    """What the keyword arguments of a call state about the values on the nodes."""

    def __init__(self, fields: Mapping[str, Any]) -> None:
        env = fields.get("env") or {}
        self.may_differ = _names(fields.get(MAY_DIFFER))
        # The environment variables for which the job does not need the caller's value.
        self._own = {*env, *_names(fields.get("secrets")), *self.may_differ}
        # Those whose value the user passes in plain text, and so does not consider a credential.
        self._public = _names(fields.get("inherit_env"))
        self._public |= {name for name in env if env[name] == os.environ.get(name)}
        secrets = _variables.secrets().items()
        # The values that must not be uploaded, by variable.
        self.secrets = {name: value for name, value in secrets if name not in self._public}

    def environment(self, names: Iterable[str]) -> tuple[dict[str, str], list[Difference]]:
        """The caller's variables among `names` to send, and the credentials that the job lacks."""
        sent, missing = {}, []
        for name, value in _variables.of_caller(set(names) - self._own).items():
            if name in self._public or not _variables.may_be_secret(name, value):
                sent[name] = value
            else:
                cause = "the environment variable looks like a credential"
                missing.append(Difference(name, cause, _secret_fix(name)))
        return sent, missing

    def check(self, differences: Iterable[Difference]) -> None:
        found = {it.name: it for it in differences if it.name not in self.may_differ}
        if not found:
            return
        shown = list(found.values())[:_SHOWN_MAX]
        lines = "".join(f"\n  {it.name}: {it.cause}" for it in shown)
        names = sorted({*found, *self.may_differ})
        fixes = [*dict.fromkeys(it.fix for it in shown)]
        fixes.append(f"to let the nodes use their own values, pass {MAY_DIFFER}={names}")
        message = f"cannot give the function your values:{lines}"
        raise InvalidError(message, "\n  fix: ".join(fixes), field=MAY_DIFFER)

    def check_upload(self, data: bytes, label: str) -> None:
        """A script's globals and the items go by value, so nodes could not re-create a secret."""
        for name, secret in self.secrets.items():
            if os.fsencode(secret) in data:
                raise InvalidError(
                    f"cannot send {label}: the upload would contain the value of {name}, which "
                    "looks like a credential",
                    f"read os.environ[{name!r}] inside the function, {_secret_fix(name)}",
                    field="secrets",
                )


def _names(value: str | Iterable[str] | None) -> set[str]:
    return {value} if isinstance(value, str) else set(value or ())


def _secret_fix(name: str) -> str:
    setting = {name: {"secret": secret_name(name), "as": "env"}}
    return (
        f"store it with yard.secrets.set, and pass secrets={setting}; if it is no credential, pass "
        f"inherit_env={[name]}"
    )
