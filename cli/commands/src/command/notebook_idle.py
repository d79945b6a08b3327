"""A Jupyter Server configuration file that stops the server when it is idle.

Jupyter's own limits do not fit: its shutdown waits until all terminals are closed, and its culling
kills a terminal whose command prints nothing, or a kernel whose work runs in the background.
"""

import contextlib
import os
import threading
import time
from pathlib import Path
from typing import Any

from jupyter_server.serverapp import ServerApp

# Other processes of the job count as work if together they use this share of a CPU.
BUSY_CPU_SHARE = 0.1
# Positions in /proc/PID/stat, after the name.
PARENT, USER_TICKS, SYSTEM_TICKS = 1, 11, 12


def job_processes() -> "dict[int, list[str]]":
    """The status fields of the job's other processes, including `yard ssh` sessions."""
    mark = b"YARD_JOB_TEMP=" + os.environb[b"YARD_JOB_TEMP"]
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if mark in (process / "environ").read_bytes().split(b"\0"):
                stat = (process / "stat").read_text(errors="replace")
                found[int(process.name)] = stat.rpartition(")")[2].split()
    found.pop(os.getpid(), None)
    return found


def runs_code(server: Any, processes: "dict[int, list[str]]") -> bool:
    """Whether a kernel is busy, or the shell of a terminal has a child."""
    kernels = server.kernel_manager.list_kernels()
    terminals = getattr(server.web_app.settings.get("terminal_manager"), "terminals", {})
    shells = {terminal.ptyproc.pid for terminal in list(terminals.values())}
    return any(kernel["execution_state"] == "busy" for kernel in kernels) or any(
        int(fields[PARENT]) in shells for fields in processes.values()
    )


def watch(server: Any, limit_s: int) -> None:
    interval_s = min(30, limit_s / 4)
    busy_ticks = BUSY_CPU_SHARE * interval_s * os.sysconf("SC_CLK_TCK")
    idle_since, last_request = time.monotonic(), None
    ticks: dict[int, int] = {}
    while time.monotonic() - idle_since < limit_s:
        time.sleep(interval_s)
        processes, before = job_processes(), ticks
        ticks = {pid: int(at[USER_TICKS]) + int(at[SYSTEM_TICKS]) for pid, at in processes.items()}
        used = sum(count - before.get(pid, 0) for pid, count in ticks.items())
        try:
            request = server.web_app.last_activity()
            is_active = request != last_request or runs_code(server, processes)
            last_request = request
        except (AttributeError, KeyError, RuntimeError) as error:
            # The server is still starting, or has changed its kernels during the check.
            server.log.warning("yard: cannot check whether JupyterLab is idle: %r", error)
            is_active = True
        if is_active or used >= busy_ticks:
            idle_since = time.monotonic()
    server.log.warning("yard: stopping JupyterLab: idle for %d s; see --idle-limit", limit_s)
    server.io_loop.add_callback(server.stop)


# The variable is removed, so that neither a second load nor a server in a terminal sees it.
if "NOTEBOOK_IDLE_LIMIT_S" in os.environ:
    arguments = (ServerApp.instance(), int(os.environ.pop("NOTEBOOK_IDLE_LIMIT_S")))
    threading.Thread(target=watch, args=arguments, daemon=True).start()
