"""Runs the commands and daemons of a test cluster."""

import pwd
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

STATE = Path("/run/cluster")
LOGS = STATE / "logs"
STARTUP_TIMEOUT_S = 180
ENVIRONMENT = {"PATH": f"{STATE}/bin:/usr/sbin:/usr/bin", "LANG": "C.UTF-8"}
ENVIRONMENT |= {"TMPDIR": f"{STATE}/tmp", "XDG_CONFIG_HOME": f"{STATE}/admin"}


class ClusterError(Exception):
    """A part of the cluster did not start or stop."""


class Daemons:
    """The daemons that must be running, by the names of their logs."""

    def __init__(self) -> None:
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, *command: str, user: str = "root") -> None:
        """Starts a daemon that Ctrl-C does not reach."""
        with (LOGS / name).open("ab") as log:
            self.running[name] = subprocess.Popen(
                [*as_user(user), *command],
                cwd="/",
                env=ENVIRONMENT,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def kill(self, name: str) -> None:
        process = self.running.pop(name)
        process.kill()
        process.wait()

    def wait_until(self, subject: str, is_ready: Callable[[], bool]) -> None:
        deadline = time.monotonic() + STARTUP_TIMEOUT_S
        while not is_ready():
            for name, process in self.running.items():
                if process.poll() is not None:
                    raise ClusterError(f"{name} exited before {subject} was ready")
            if time.monotonic() > deadline:
                raise ClusterError(f"{subject} was not ready after {STARTUP_TIMEOUT_S} s")
            time.sleep(0.1)


def as_user(user: str) -> list[str]:
    """The prefix of a command that runs as this user."""
    entry = pwd.getpwnam(user)
    return ["setpriv", f"--reuid={entry.pw_uid}", f"--regid={entry.pw_gid}", "--clear-groups"]


def run(*command: str, user: str = "root", stdin: str = "") -> str:
    """Runs a command to completion, and returns its stdout."""
    try:
        result = subprocess.run(
            [*as_user(user), *command],
            check=False,
            cwd="/",
            env=ENVIRONMENT,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=STARTUP_TIMEOUT_S,
        )
    except subprocess.TimeoutExpired as error:
        raise ClusterError(f"`{' '.join(command)}` timed out") from error
    if result.returncode != 0:
        raise ClusterError(f"`{' '.join(command)}` failed: {result.stdout}{result.stderr}")
    return result.stdout


def output_of(*command: str) -> str | None:
    """The stdout of a command, or None if the command fails."""
    try:
        return run(*command)
    except ClusterError:
        return None


def log_tails() -> str:
    """The last lines of each daemon's log."""
    return "\n".join(
        f"{log.name}: {line}"
        for log in sorted(LOGS.glob("*"))
        for line in log.read_text(errors="replace").splitlines()[-8:]
    )
