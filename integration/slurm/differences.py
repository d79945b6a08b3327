"""Known differences from a recording: comment lines with the reasons, then a unified diff."""

import difflib
import itertools
import re
from pathlib import Path

from case import CaseError


def read_reasons(path: Path) -> list[str]:
    """The comment lines and empty lines before the diff."""
    lines = path.read_text().splitlines() if path.exists() else []
    return list(itertools.takewhile(lambda line: line[:1] in ("#", ""), lines))


def apply_differences(path: Path, recording: str) -> str:
    """The transcript that a run must produce."""
    if not path.exists():
        return recording
    source, result, position = recording.splitlines(), [], 0
    lines = path.read_text().splitlines()
    for line in itertools.dropwhile(lambda line: not line.startswith("@@"), lines):
        if hunk := re.match(r"@@ -(\d+)(,0)?", line):
            # An empty range is named by the line before it.
            start = int(hunk[1]) - (0 if hunk[2] else 1)
            result += source[position:start]
            position = start
        elif line.startswith("+"):
            result.append(line[1:])
        elif source[position : position + 1] == [line[1:]]:
            result += [] if line.startswith("-") else [line[1:]]
            position += 1
        else:
            raise CaseError(f"cannot apply {path}: line {position + 1} of the recording differs")
    return "\n".join([*result, *source[position:], ""])


def write_differences(path: Path, recording: str, actual: str) -> None:
    """Rewrites the diff and keeps the reasons, or deletes the file if nothing differs."""
    if actual == recording:
        path.unlink(missing_ok=True)
        return
    texts = recording.splitlines(), actual.splitlines()
    diff = difflib.unified_diff(*texts, "slurm", "trainyard", n=1, lineterm="")
    path.parent.mkdir(exist_ok=True)
    path.write_text("\n".join([*read_reasons(path), *(line.rstrip(" ") for line in diff), ""]))
