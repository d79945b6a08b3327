"""The nodes under test, and what is installed on them."""

from __future__ import annotations

from argparse import Namespace
from typing import Any

from .cluster import Cluster, Json, Skipped

# Prints a result like `job/probe.py`, but needs only `sh`.
LIST_MISSING = (
    'for name in bash python3; do command -v $name >/dev/null || missing="$missing $name"; done; '
    'printf \'gpu-check result: {"missing": "%s"}\\n\' "$missing"'
)


class Fleet:
    """What each check receives."""

    def __init__(self, cluster: Cluster, options: Namespace, nodes: list[str]) -> None:
        self.cluster = cluster
        self.options = options
        self.nodes = nodes
        self.surveys: dict[tuple[str, str], Json] = {}
        self.missing_programs: dict[str, list[str]] = {}

    def show(self, node: str) -> Json:
        return self.cluster.json("node", "show", node)

    def gpus(self, node: str) -> list[str]:
        """The UUIDs of a node's GPUs. Skips the check if it has none, or a job would wait for one."""
        gpus = self.show(node)["gpus"]
        if not gpus or not all(gpu["healthy"] for gpu in gpus):
            raise Skipped(f"{node} has no GPUs or unusable ones; the check `inventory` shows why")
        uuids = [gpu["uuid"] for gpu in gpus]
        return uuids

    def check_image(self, node: str, image: str) -> None:
        """Skips the check if the image lacks a program that the probes need."""
        if image not in self.missing_programs:
            job = self.cluster.submit([node], ["sh", "-c", LIST_MISSING], image=image)
            self.missing_programs[image] = self.cluster.results(job)[0]["missing"].split()
        if missing := self.missing_programs[image]:
            raise Skipped(f"{image} has no {' or '.join(missing)}; pass another --image")

    def survey(self, node: str, image: str = "host") -> Json:
        """The programs and devices that a job without GPUs finds."""
        if image != "host":
            self.check_image(node, image)
        if (node, image) not in self.surveys:
            self.surveys[node, image] = self.cluster.probe([node], "survey", image=image)[0]
        return self.surveys[node, image]

    def image_with(self, node: str, program: str) -> str:
        """`host` or the image of `--image`, whichever has a program. Otherwise skips the check."""
        for image in filter(None, ("host", self.options.image)):
            if program in self.survey(node, image)["programs"]:
                return str(image)
        raise Skipped(f"needs {program} in this Python environment, on the node or in --image")

    def option(self, name: str) -> Any:
        """The value of an option. Skips the check if it was not given."""
        value = getattr(self.options, name)
        if not value:
            raise Skipped(f"needs --{name.replace('_', '-')}")
        return value

    def gang(self, *programs: str, image: str = "host") -> list[str]:
        """All nodes. Skips the check if there is only one, or if one lacks a program."""
        if len(self.nodes) < 2:
            raise Skipped("needs --cluster and two nodes")
        for node in self.nodes:
            for program in programs:
                if program not in self.survey(node, image)["programs"]:
                    raise Skipped(f"{node if image == 'host' else image} has no {program}")
        return self.nodes
