"""The caller's environment variables and arguments: which are secret, and which a job lacks."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable
from fnmatch import fnmatchcase
from itertools import pairwise
from typing import Any

from .._credentials import is_credential, secret_name

# A shorter value would also match unrelated data.
_SECRET_CHARS_MIN = 8
# In addition to those of `_credentials.py`. These are ambiguous in a configuration file.
_SECRET_NAME = re.compile(
    r"((^|_)(KEY|PAT|PASS|AUTH)|CREDENTIALS|COOKIE|WEBHOOK(_URL)?)$", re.IGNORECASE
)
WITHHELD = "[withheld]"
# A job has its own values of these.
_NODE_VARIABLE = re.compile(
    r"PATH|HOME|USER|LOGNAME|SHELL|PWD|LANG|TERM|HOSTNAME|TMPDIR|TMP|DISPLAY|VIRTUAL_ENV|_"
    r"|(YARD|CONDA|XDG|SSH|SLURM|MASTER|LD)_.*|PYTHON(PATH|HOME|UNBUFFERED)|OMP_NUM_THREADS"
    r"|.*_VISIBLE_DEVICES|(LOCAL_|NODE_|GROUP_)?(RANK|WORLD_SIZE)"
)


def is_secret(name: str, value: str) -> bool:
    """Whether a variable or an attribute looks like a credential."""
    is_likely = is_credential(name, value) or bool(_SECRET_NAME.search(name))
    return is_likely and not os.path.isabs(value)


def is_secret_attribute(name: str, value: str) -> bool:
    """`is_secret` for Python variables, where `PAD_TOKEN` and `SORT_KEY` are common."""
    if name.upper().endswith(("KEY", "TOKEN")):
        return is_secret(name, value) and bool(re.fullmatch(r"(?=.*\d)[\w.:/+=-]{16,}", value))
    return bool(value) and is_secret(name, value)


def secrets() -> dict[str, str]:
    """The caller's variables with credentials."""
    return {
        name: value
        for name, value in os.environ.items()
        if len(value) >= _SECRET_CHARS_MIN and is_secret(name, value)
    }


def arguments() -> list[str]:
    """`sys.argv`, with `WITHHELD` in place of each value that looks like a credential."""
    found = [str(argument) for argument in sys.argv[:1]]
    known = secrets().values() if sys.argv[1:] else ()
    for previous, argument in pairwise(map(str, sys.argv)):
        name, equals, value = argument.partition("=")
        if not equals or not re.fullmatch(r"[-+\w.]+", name) or not value.strip("="):
            is_value = previous.startswith("-") and "=" not in previous and argument[:1] != "-"
            name, value = previous if is_value else "", argument
        is_named = is_secret_attribute(re.sub(r"\W", "_", name), value)
        is_withheld = is_named or any(secret in argument for secret in known)
        found.append(argument.removesuffix(value) + WITHHELD if is_withheld else argument)
    return found


def of_caller(names: Iterable[str]) -> dict[str, str]:
    """The variables among `names` that are set here, and that no node sets."""
    found = sorted(set(names) & set(os.environ))
    return {name: os.environ[name] for name in found if not _NODE_VARIABLE.fullmatch(name)}


def read_by(names: set[str], strings: set[str]) -> list[str]:
    """The caller's variables that code with these names and string constants may read."""
    if not names & {"environ", "getenv", "expandvars"}:
        return []
    expanded = {name for text in strings for name in re.findall(r"\$\{?(\w+)", text)}
    prefixes = tuple(text for text in strings if re.fullmatch(r"[A-Z][A-Z0-9_]+_", text))
    prefixed = {name for name in os.environ if name.startswith(prefixes)}
    return list(of_caller(strings | expanded | prefixed))


def missing_warnings(needed: list[str], fields: dict[str, Any]) -> list[str]:
    """Warnings about the variables among `needed` that the job's `fields` do not pass on."""
    given = {*(fields.get("env") or ()), *(fields.get("secrets") or ())}
    patterns = fields.get("inherit_env") or []
    patterns = [patterns] if isinstance(patterns, str) else list(patterns)
    plain, secret = [], []
    for name in needed:
        if name in given or name in patterns:
            continue
        if is_secret(name, os.environ.get(name, "")):
            secret.append(name)
        elif not any(pattern == "all" or fnmatchcase(name, pattern) for pattern in patterns):
            plain.append(name)
    example = {name: {"secret": secret_name(name), "as": "env"} for name in secret}
    fixes = [
        (plain, f"pass inherit_env={plain}"),
        (secret, f"store it with yard.secrets.set, and pass secrets={example}"),
    ]
    return [
        f"warning: the job does not get {', '.join(names)} from your environment, although the "
        f"function depends on it\n  fix: {fix}"
        for names, fix in fixes
        if names
    ]
