"""The rows of the survey that read about jobs, through each interface.

The baseline fetches the same answer from a static web server: with `curl` for a command, and
within this process for Python, REST and the portal.
"""

from __future__ import annotations

import functools
import importlib
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, Request, build_opener

from survey_jobs import WITH_CODE
from survey_row import Row, shell, shell_row

TRAINING = """
import os, sys, yardwork
for step in range(int(sys.argv[1])):
    print("step", step, "loss", 1 / (step + 1))
    yardwork.report(loss=1 / (step + 1), accuracy=step / (step + 1), step=step)
open(os.environ["YARD_OUTPUT_OUT"] + "/model.pt", "wb").write(os.urandom(1000 * step))
"""
_open = build_opener(ProxyHandler({})).open


def rows() -> Iterator[Row]:
    Path("code/train.py").write_text(TRAINING)
    Path("answers").mkdir()
    static_server = [sys.executable, "-um", "http.server", "-b", "127.0.0.1", "-d", "answers", "0"]
    with (
        _first_line(static_server) as banner,
        _first_line(["yard", "ui", "--port", "0", "--no-browser"]) as address,
    ):
        static = banner.partition("(")[2].partition(")")[0]
        portal, token = address.partition("?")[0], address.partition("=")[2]

        def page(path: str) -> bytes:
            return _get(Request(portal + path, headers={"Authorization": f"Bearer {token}"}))

        for size, steps, tasks in [("small", 100, 4), ("large", 50_000, 500)]:
            submit = f"yard submit --wait {WITH_CODE}"
            job = int(shell(f"{submit} -- python3 train.py {steps}"))
            array = int(shell(f"{submit} --array 1-{tasks} -- sh task.sh"))
            for name, script in _commands(job, array).items():
                Path("answers", name).write_bytes(shell(script))
                fetch = f"curl -fsS --noproxy '*' {static}{name}"
                yield shell_row(f"{name}_{size}", script, "curl", fetch)
            for name, call in _calls(job, array, page).items():
                answer = call()
                answer = answer if isinstance(answer, bytes) else repr(answer).encode()
                Path("answers", name).write_bytes(answer)
                yield Row(f"{name}_{size}", call, "get", functools.partial(_get, static + name))


def _commands(job: int, array: int) -> dict[str, str]:
    return {
        "cli_ls": "yard ls",
        "cli_show": f"yard show {array}",
        "cli_why": f"yard why {job}",
        "cli_logs": f"yard logs {job}",
        "cli_metrics": f"yard metrics {job} -o csv",
        "cli_results": f"yard results {array}",
        "cli_model": f"yard files cat {job}:out/model.pt",
        "cli_outputs": f"to=$(mktemp -d -p .); yard files get {array}:out $to; tar -c $to",
        "cli_usage": "yard usage",
        "squeue": "squeue",
        "sacct": f"sacct -j {array}",
    }


def _calls(job: int, array: int, page: Callable[[str], bytes]) -> dict[str, Callable[[], Any]]:
    yard = importlib.import_module("yardwork")
    one, many = yard.job(job), yard.job(array)
    pages = {
        "rest_ls": "api/v1/jobs",
        "rest_show": f"api/v1/jobs/{array}",
        "rest_logs": f"api/v1/jobs/{job}/logs",
        "rest_metrics": f"api/v1/jobs/{job}/metrics",
        "portal_ls": "jobs",
        "portal_job": f"jobs/{job}",
        "portal_array": f"jobs/{array}",
        "portal_logs": f"jobs/{job}/logs",
        "portal_outputs": f"jobs/{job}/outputs",
    }
    return {
        "python_ls": yard.jobs,
        "python_show": many.info,
        "python_logs": lambda: list(one.logs()),
        "python_metrics": one.metrics,
        "python_results": many.results,
        **{name: functools.partial(page, path) for name, path in pages.items()},
    }


def _get(request: Request | str) -> bytes:
    with _open(request) as response:
        return bytes(response.read())


@contextmanager
def _first_line(command: list[str]) -> Iterator[str]:
    """Runs a server, and yields the line with its address."""
    pipe, quiet = subprocess.PIPE, subprocess.DEVNULL
    with subprocess.Popen(command, stdout=pipe, stderr=quiet, text=True) as server:
        try:
            assert server.stdout
            yield server.stdout.readline().strip()
        finally:
            server.terminate()
