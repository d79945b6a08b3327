"""The format of a case: a description, files, and shell commands.

A line `-- NAME --` starts the file NAME. The section `-- commands --` has one command per line; an
indented line continues the previous command, and a comment is copied to the recording.
"""

import re
from dataclasses import dataclass
from pathlib import Path


class CaseError(Exception):
    """A case cannot be read or run."""


@dataclass(frozen=True)
class Case:
    name: str
    files: dict[str, str]
    commands: list[str]


def read_case(path: Path) -> Case:
    if not path.is_file():
        raise CaseError(f"cannot read {path}: there is no such case")
    _description, *parts = re.split(r"^-- (\S+) --\n", path.read_text(), flags=re.MULTILINE)
    files = dict(zip(parts[::2], parts[1::2], strict=True))
    if "commands" not in files:
        raise CaseError(f"cannot read {path}: it has no line `-- commands --`")
    commands = re.split(r"\n+(?=\S)", files.pop("commands").strip())
    return Case(path.stem, files, commands)
