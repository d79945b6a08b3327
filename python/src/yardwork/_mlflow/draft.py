"""The job of an MLflow run, while it is assembled."""

from __future__ import annotations

import shlex
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any


@dataclass
class Draft:
    """`fields` starts as the user's backend configuration, which overrides the project."""

    fields: dict[str, Any]
    # A temporary directory that exists until the job is submitted.
    staging: Path
    attachments: list[Path] = field(default_factory=list)
    # Shell statements that run before the entry point.
    preamble: list[str] = field(default_factory=list)
    # Paths that a container should see if its node has them.
    shared_paths: list[str] = field(default_factory=list)

    @property
    def code(self) -> Path:
        return Path(self.fields["code"]).resolve()

    def attach(self, name: str) -> tuple[Path, str]:
        """Adds a file to the upload. Returns where to write it, and its path in the job's code."""
        self.attachments.append(self.staging / name)
        return self.staging / name, f".yard-attached/{name}"

    def has_variable(self, name: str) -> bool:
        return any(name in self.fields.get(source, {}) for source in ["env", "secrets"])

    def set_variable(self, name: str, value: str) -> None:
        if not self.has_variable(name):
            self.fields["env"] = {**self.fields.get("env", {}), name: value}

    def prepare_first(self, line: str) -> None:
        """Runs a shell line once per node, before the user's own `prepare`."""
        own = self.fields.get("prepare", "")
        own_line = own if isinstance(own, str) else shlex.join(own)
        self.fields["prepare"] = f"{line} || exit\n{own_line}"

    def job_fields(self, command: str) -> dict[str, Any]:
        fields = {**self.fields, "command": "\n".join([*self.preamble, command])}
        if "image" in fields and self.shared_paths:
            inputs = {
                f"mlflow_{index}": {"path": path, "optional": True}
                for index, path in enumerate(dict.fromkeys(self.shared_paths))
            }
            fields["inputs"] = {**inputs, **fields.get("inputs", {})}
        return fields

    def submit_options(self) -> list[str]:
        return [f"--attach={path}" for path in self.attachments]
