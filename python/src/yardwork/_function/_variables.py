"""The caller's environment variables and arguments: which are secret, and which code reads."""

from __future__ import annotations

import os
import pickle
import re
import sys
from collections.abc import Collection, Iterable
from itertools import pairwise

from .._credentials import is_credential

# A shorter value would also match unrelated data.
_SECRET_CHARS_MIN = 8
# In addition to those of `_credentials.py`. These are ambiguous in a configuration file.
_SECRET_NAME = re.compile(
    r"((^|_)(KEY|PAT|PASS|AUTH)|CREDENTIALS|COOKIE|WEBHOOK(_URL)?)$", re.IGNORECASE
)
_SECRET_WORD = re.compile(
    r"(^|_)(PWD|TOKEN_|TOKENS|SECRET|PASSW|CREDENTIAL|(API|ACCESS|PRIVATE)_?KEY)", re.IGNORECASE
)
_TOKEN = re.compile(r"(hf_|sk-|gh[opsu]_|github_pat_|glpat-|xox.-|AKIA|eyJ)[\w.-]{16}|-----BEGIN")
WITHHELD = "[withheld]"
_READERS = {"environ", "getenv", "expandvars"}
# A job has its own values of these.
_NODE_VARIABLE = re.compile(
    r"PATH|HOME|USER|LOGNAME|SHELL|PWD|LANG|TERM|HOSTNAME|TMPDIR|TMP|DISPLAY|VIRTUAL_ENV|_"
    r"|(YARD|CONDA|XDG|SSH|SLURM|MASTER|LD)_.*|PYTHON(PATH|HOME|UNBUFFERED)|OMP_NUM_THREADS"
    r"|.*_VISIBLE_DEVICES|(LOCAL_|NODE_|GROUP_)?(RANK|WORLD_SIZE)"
)


def is_secret(name: str, value: str) -> bool:
    """Whether a variable or an attribute looks like a credential."""
    is_likely = is_credential(name, value) or bool(_SECRET_NAME.search(name))
    return is_likely and not _is_path(value)


def may_be_secret(name: str, value: str) -> bool:
    """A wider `is_secret`, for a variable that would otherwise be stored in a job's `env`."""
    is_named = _SECRET_WORD.search(name) and not re.fullmatch(r"[\d.]{,7}", value)
    return is_secret(name, value) or bool(is_named and not _is_path(value) or _TOKEN.match(value))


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


def read_by(names: set[str], strings: set[str], pickles: Collection[bytes]) -> set[str]:
    """The variables that code with these names and string constants may read.

    A name may also be in the data, as in `map(os.getenv, ["SPLIT"])`.
    """
    if not names & _READERS and not _pickled(_READERS - {"environ"}, pickles):
        return set()
    expanded = {name for text in strings for name in re.findall(r"\$\{?(\w+)", text)}
    prefixes = tuple(text for text in strings if re.fullmatch(r"[A-Z][A-Z0-9_]+_", text))
    prefixed = {name for name in os.environ if name.startswith(prefixes)}
    return strings | expanded | prefixed | _pickled(os.environ, pickles)


def _is_path(value: str) -> bool:
    """A key in Base64 may also start with a slash."""
    return os.path.isabs(value) and os.path.isdir("/".join(value.split("/")[:2]))


def _pickled(words: Iterable[str], pickles: Iterable[bytes]) -> set[str]:
    """The words that are strings in the pickles. It takes one pass, since those may be large."""
    encoded = [word for word in map(os.fsencode, words) if len(word) < 256]
    choices = b"|".join(re.escape(bytes([len(word)]) + word) for word in encoded)
    pattern = re.compile(pickle.SHORT_BINUNICODE + b"(" + choices + b")")
    return {os.fsdecode(found[1:]) for data in pickles for found in pattern.findall(data)}
