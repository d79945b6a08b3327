"""The report file, which is meant to be attached to a public bug report.

Of a node, it has only the facts that are listed here. A result may quote a job's logs, so names,
addresses, paths and anything that resembles a key are removed from it.
"""

from __future__ import annotations

import os
import platform
import pwd
import re
import socket
from argparse import Namespace
from contextlib import suppress
from typing import TextIO

from .cluster import Json

NODE_FACTS = ("kernel", "cgroups", "cpu_model", "numa_cpus", "driver_version", "cuda_version")
# These checks handle credentials, which a server or a mount program may repeat in any form.
CONFIDENTIAL_CHECKS = ("registry", "credential-helper", "bucket")
PRIVATE_OPTIONS = ("queue", "image", "private_image", "helper_image", "bucket")
# Paths of the kernel and the driver are kept.
SYSTEM_PATH = r"(?:dev|proc|sys|etc/cdi|usr/lib\w*|usr/local/cuda[\w.-]*)/"
FILE_SUFFIX = r"(?:py|so|cc?|cpp|h|json|txt|toml|ya?ml|conf)"
REPLACEMENTS = [
    (r"\b\w+://\S+", "<url>"),
    (r"[\w.+-]+@[\w.-]+", "<address>"),
    (r"(?i)(\b\w*(?:token|secret|password|key)\w*\W{1,4})\S+", r"\1<removed>"),
    (r"(?i)\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b", "<uuid>"),
    (r"(?<![\d.])\d{1,3}(?:\.\d{1,3}){3}(?!\.?\d)", "<address>"),
    (
        r"(?i)(?<!\w)(?:[0-9a-f]{1,4}:){5,}[0-9a-f]{1,4}|(?<![\w:])[0-9a-f:]*::[0-9a-f:]+\b",
        "<address>",
    ),
    (rf"(?<![\w/.<>-])~?/(?!{SYSTEM_PATH})[^\s'\",)]+", "<path>"),
    (rf"(?<![\w./-])(?:[\w-]+\.)+(?!{FILE_SUFFIX}\b)[a-z]{{2,}}(?![\w-]|\.\w)", "<name>"),
    (r"\b(?=[\w+=-]*\d)(?=[\w+=-]*[a-zA-Z])[\w+=-]{20,}", "<removed>"),
]


class Report:
    """Writes each line immediately, so that an interrupted run leaves a report too."""

    def __init__(self, file: TextIO, options: Namespace) -> None:
        self.file = file
        self.aliases: dict[str, str] = {}
        self.node_count = 0
        self.hide("<host>", socket.gethostname(), *(options.nodes or []))
        self.hide("<user>", os.environ.get("USER"), os.environ.get("SUDO_USER"))
        with suppress(KeyError):
            self.hide("<user>", pwd.getpwuid(os.geteuid()).pw_name)
        for name in PRIVATE_OPTIONS:
            self.hide(f"<{name.replace('_', '-')}>", getattr(options, name))

    def __enter__(self) -> Report:  # noqa: PYI034
        print(f"yard-gpu-check on {platform.system()} {platform.machine()}", file=self.file)
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if error:
            print(f"aborted: {type(error).__name__}: {self.redact(str(error))}", file=self.file)

    def hide(self, alias: str, *names: str | None) -> None:
        for name in names:
            if name and name != "root":
                # Programs print host names with and without their domain.
                short_name = name.split(".")[0] if alias == "<host>" else name
                self.aliases.update({name: alias, short_name: alias})

    def redact(self, text: str) -> str:
        for pattern, replacement in REPLACEMENTS:
            text = re.sub(pattern, replacement, text)
        names = "|".join(map(re.escape, sorted(self.aliases, key=len, reverse=True)))
        pattern = rf"(?<![a-zA-Z\d<])(?:{names})(?![a-zA-Z\d])"
        return re.sub(pattern, lambda match: self.aliases[match[0]], text)

    def add_node(self, node: Json) -> None:
        """Describes a node, from the output of `yard node show`."""
        self.node_count += 1
        alias, facts = f"node-{self.node_count}", node.get("facts") or {}
        self.hide("<host>", facts.get("hostname"))
        self.hide("<address>", node["address"])
        self.hide("<pool>", node["pool"] if node["pool"] != "default" else None)
        self.hide(alias, node["name"])
        models = [gpu["name"] for gpu in facts.get("gpus", [])]
        gpus = ", ".join(f"{models.count(model)} x {model}" for model in sorted(set(models)))
        print(f"{alias}: yard {node['agent_version']}, {gpus or 'no GPUs'}", file=self.file)
        for name in NODE_FACTS:
            print(f"  {name}: {facts.get(name)}", file=self.file)

    def add_result(self, verdict: str, check: str, node: str, detail: str) -> None:
        label = f"{check} on {self.aliases[node]}" if node else check
        if check.startswith(CONFIDENTIAL_CHECKS) and verdict != "skipped":
            detail = "the details are omitted, because they may include credentials"
        detail = self.redact(detail).replace("\n", "\n" + " " * 11)
        print(f"{verdict:8} {label}: {detail}", file=self.file)
