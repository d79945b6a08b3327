"""Replaces the parts of command output that differ between runs and clusters with stable names.

Jobs and nodes are numbered in the order of their first appearance, so a scheduler is free to choose
other IDs and other nodes.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass

# Variables whose presence is recorded, but whose value depends on the run or the installation.
VOLATILE_VARIABLE = re.compile(
    r"\b(SLURM_(?:CONF|JOB_[UG]ID|PRIO_PROCESS|TASK_PID|WORKING_CLUSTER|\w+_PORT))=.*"
)
TIME = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d"
ADDRESS = r"(?!127\.)\d+\.\d+\.\d+\.\d+"
HOST_RANGE = re.compile(r"([A-Za-z][\w-]*)\[([\d,-]+)\]")


@dataclass(frozen=True)
class Names:
    """The values to replace."""

    directory: str
    user: str
    login_host: str
    nodes: list[str]
    job_ids: set[int]


class Normalizer:
    """Normalizes the output of one case. Lines must arrive in the order of the recording."""

    def __init__(self, names: Names) -> None:
        self.nodes = names.nodes
        self.numbered: dict[str, list[str]] = {"job": [], "node": []}
        patterns = {
            "dir": re.escape(names.directory),
            "time": TIME,
            "address": ADDRESS,
            "node": any_of(names.nodes),
            "login": any_of([names.login_host]),
            "user": any_of([names.user]),
            "job": any_of(map(str, names.job_ids)),
        }
        self.pattern = re.compile("|".join(f"(?P<{k}>{v})" for k, v in patterns.items()))

    def line(self, text: str) -> str:
        text = VOLATILE_VARIABLE.sub(r"\1=<varies>", text)
        text = re.sub(r"CANCELLED by \d+", "CANCELLED by <uid>", text)
        # Words are at the even indexes, and the spaces between them at the odd ones.
        parts = re.split(r"( +)", text)
        for index in range(0, len(parts), 2):
            word = parts[index]
            parts[index] = self.pattern.sub(self.name, HOST_RANGE.sub(self.expand, word))
            if "=" not in word:  # the spaces before `KEY=VALUE` are indentation
                keep_column_width(parts, index, growth=len(parts[index]) - len(word))
        return re.sub(r" +$| {60,}", lambda run: f"<spaces:{len(run[0])}>", "".join(parts))

    def name(self, match: re.Match[str]) -> str:
        kind = str(match.lastgroup)
        if kind not in self.numbered:
            return f"<{kind}>"
        seen = self.numbered[kind]
        if match[0] not in seen:
            seen.append(match[0])
        return f"<{kind}{seen.index(match[0]) + 1}>"

    def expand(self, match: re.Match[str]) -> str:
        """Turns `host[1-2]` into `host1,host2` if these are nodes; clients accept both forms."""
        hosts = []
        for span in match[2].split(","):
            if not re.fullmatch(r"\d+(-\d+)?", span):
                return match[0]
            first, _, last = span.partition("-")
            numbers = range(int(first), int(last or first) + 1)
            hosts += [f"{match[1]}{number:0{len(first)}}" for number in numbers]
        return ",".join(hosts) if hosts and set(hosts) <= set(self.nodes) else match[0]


def any_of(words: Iterable[str]) -> str:
    """A pattern for these whole words. `_` separates words, as in the array task `7_3`."""
    choices = "|".join(map(re.escape, sorted(words, key=len, reverse=True))) or "(?!)"
    return f"(?<![A-Za-z0-9])(?:{choices})(?![A-Za-z0-9])"


def keep_column_width(parts: list[str], index: int, growth: int) -> None:
    """Takes a word's growth from its padding, so that a table does not depend on name lengths."""
    for padding in (index - 1, index + 1):
        if 0 <= padding < len(parts) and len(parts[padding]) > 1:
            parts[padding] = " " * max(1, len(parts[padding]) - growth)
            return
