"""The cluster under test, and the jobs that the checks run on it."""

from __future__ import annotations

import json
import os
import pwd
import re
import secrets
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

Json = dict[str, Any]

# Marks the line in which `job/probe.py` prints its result.
RESULT = re.compile(r"gpu-check result: (.*)")
COMMAND_TIMEOUT_S = 120


class Failed(Exception):
    """A check has failed, for this reason."""


class Skipped(Exception):
    """A check cannot run here, for this reason."""


def require(condition: object, why: str) -> None:
    """Fails the check unless the condition holds."""
    if not condition:
        raise Failed(why)


def last_lines(text: str, count: int = 6) -> str:
    return "\n".join(text.strip().splitlines()[-count:])


class Cluster:
    """Runs `yard` against one cluster."""

    def __init__(self, program: str, directory: Path, timeout_s: int) -> None:
        self.program = program
        self.directory = directory
        self.timeout_s = timeout_s
        self.environment = dict(os.environ)
        self.account: pwd.struct_passwd | None = None
        self.is_temporary = False
        # Fields that every job gets.
        self.defaults: Json = {}
        self.unfinished: set[str] = set()
        ignore = shutil.ignore_patterns("__pycache__")
        shutil.copytree(Path(__file__).with_name("job"), directory / "job", ignore=ignore)

    def call(
        self, *words: str, stdin: str = "", timeout_s: int = COMMAND_TIMEOUT_S
    ) -> subprocess.CompletedProcess[str]:
        account = self.account
        try:
            return subprocess.run(
                [self.program, *words],
                input=stdin,
                capture_output=True,
                text=True,
                errors="replace",
                timeout=timeout_s,
                env=self.environment,
                cwd=self.directory,
                user=account.pw_uid if account else None,
                group=account.pw_gid if account else None,
                extra_groups=os.getgrouplist(account.pw_name, account.pw_gid) if account else None,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise Failed(f"`yard {' '.join(words)}` timed out after {timeout_s} s") from None

    def yard(self, *words: str, stdin: str = "") -> str:
        """The output of a command that must succeed."""
        done = self.call(*words, stdin=stdin)
        require(done.returncode == 0, f"`yard {' '.join(words)}`: {last_lines(done.stderr)}")
        return done.stdout

    def json(self, *words: str) -> Json:
        value: Json = json.loads(self.yard(*words, "-o", "json"))
        return value

    def submit(self, nodes: list[str], command: str | list[str], **fields: Any) -> str:
        """Submits a job for exactly these nodes, with the files of `job/`. It is not retried."""
        job: Json = {
            "name": "gpu-check",
            "nodes": len(nodes),
            "place": {"only_nodes": nodes},
            "code": str(self.directory / "job"),
            "image": "host",
            "command": command,
            "retry": "none",
            "time_limit": f"{self.timeout_s}s",
            "prepare_timeout": f"{self.timeout_s}s",
            **self.defaults,
            **fields,
        }
        job["resources"] = {"cpus": 0.1, "memory": "1GiB", **fields.get("resources", {})}
        # The driver's libraries may be known by this variable alone.
        if self.is_temporary and job["image"] == "host" and "LD_LIBRARY_PATH" in os.environ:
            job["env"] = {"LD_LIBRARY_PATH": os.environ["LD_LIBRARY_PATH"], **job.get("env", {})}
        job_id = self.yard("submit", "-", "-o", "name", stdin=json.dumps(job)).strip()
        self.unfinished.add(job_id)
        return job_id

    def logs(self, job: str, *flags: str) -> str:
        done = self.call("logs", job, *flags)
        return done.stdout + done.stderr

    def wait(self, job: str) -> bool:
        """Waits for a job to finish. Returns whether it has succeeded."""
        try:
            code = self.call("wait", job, timeout_s=self.timeout_s).returncode
        except Failed as error:
            raise Failed(f"{error}\n{last_lines(self.yard('why', job))}") from None
        self.unfinished.discard(job)
        return code == 0

    def failure(self, job: str) -> str:
        """Why a job has failed."""
        cause = (self.json("show", job).get("cause") or {}).get("text")
        logs = self.logs(job, "--prepare") if "Prepare" in str(cause) else self.logs(job)
        return f"job {job} failed with {cause}\n{last_lines(logs)}"

    def results(self, job: str) -> list[Json]:
        """Waits for a job that must succeed, and returns the result of each rank."""
        if not self.wait(job):
            raise Failed(self.failure(job))
        found = [json.loads(text) for text in RESULT.findall(self.logs(job, "--rank", "all"))]
        require(found, f"job {job} printed no result")
        return found

    def probe(self, nodes: list[str], arguments: str, **fields: Any) -> list[Json]:
        """Runs `job/probe.py`, and returns the result of each rank."""
        return self.results(self.submit(nodes, f"python3 probe.py {arguments}", **fields))

    def await_job(self, job: str, what: str, condition: Callable[[], object]) -> None:
        """Polls for a condition while a job is unfinished."""
        deadline = time.monotonic() + self.timeout_s
        while not condition():
            if self.json("show", job)["state"] in ("Succeeded", "Failed", "Cancelled"):
                # The condition may have been met just before the job finished.
                if condition():
                    return
                raise Failed(f"expected {what}, but {self.failure(job)}")
            require(time.monotonic() < deadline, f"job {job}: timed out waiting for {what}")
            time.sleep(1)

    def pin_jobs(self) -> None:
        """Restarts a temporary cluster, with an agent that gives jobs exclusive CPUs."""
        self.yard("dev", "stop")
        config = self.directory / "data/yard/dev/n1.toml"
        config.write_text(config.read_text().replace("cpus_bound = false", "cpus_bound = true"))
        self.yard("dev", "--detach")

    def cancel_jobs(self) -> None:
        """Cancels what a check has left."""
        while self.unfinished:
            job = self.unfinished.pop()
            self.call("cancel", job)
            self.call("wait", job)

    @contextmanager
    def secret(self, value: str) -> Iterator[str]:
        """A temporary secret."""
        name = f"gpu-check-{secrets.token_hex(4)}"
        self.yard("secret", "set", name, stdin=value)
        try:
            yield name
        finally:
            self.cancel_jobs()
            self.yard("secret", "rm", name)


@contextmanager
def existing_cluster(program: str, timeout_s: int) -> Iterator[Cluster]:
    """The cluster of the user's current context."""
    with tempfile.TemporaryDirectory() as directory:
        yield Cluster(program, Path(directory), timeout_s)


@contextmanager
def temporary_cluster(
    program: str, timeout_s: int, account: pwd.struct_passwd | None = None
) -> Iterator[Cluster]:
    """A cluster of one node on this machine. With an account, all of it runs as that user."""
    # Not in /tmp, which may be too small for an image, or hidden by a job's private /tmp.
    with tempfile.TemporaryDirectory(dir=os.environ.get("TMPDIR", "/var/tmp")) as name:
        directory = Path(name)
        cluster = Cluster(program, directory, timeout_s)
        cluster.is_temporary = True
        # Its own home: the user's clusters and contexts are not touched.
        inherited = {k: v for k, v in os.environ.items() if k not in ("YARD_CONTEXT", "YARD_ADDR")}
        homes = {"HOME": name, "XDG_DATA_HOME": f"{name}/data", "XDG_CONFIG_HOME": f"{name}/config"}
        cluster.environment = {**inherited, **homes}
        if account:
            # The program may be in a directory that only root can enter.
            cluster.program = shutil.copy(program, f"{name}/yard")
            for path in [directory, *directory.rglob("*")]:
                os.chown(path, account.pw_uid, account.pw_gid)
            cluster.account = account
            cluster.environment.update(USER=account.pw_name, LOGNAME=account.pw_name)
        try:
            cluster.yard("dev", "--nodes", "1", "--detach")
            yield cluster
        finally:
            cluster.call("dev", "reset", "--yes")
