"""No-op tasks per second through HyperQueue's `hq` program, with its journal and one worker."""

import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack


def rate(program: str, tasks: int) -> float:
    """Tasks per second, from the submission until `hq submit --wait` returns."""
    with tempfile.TemporaryDirectory() as directory, ExitStack() as daemons:
        hq = [program, "--server-dir", directory]

        def start(*arguments: str) -> None:
            process = subprocess.Popen([*hq, *arguments], cwd=directory, stdout=subprocess.DEVNULL)
            daemons.enter_context(process)
            daemons.callback(process.kill)
            time.sleep(2)

        start("server", "start", "--host", "127.0.0.1", "--journal", "journal")
        start("worker", "start")
        submit = [*hq, "submit", "--wait", "--array", f"1-{tasks}", "/bin/true"]
        began = time.monotonic()
        subprocess.run(submit, cwd=directory, stdout=subprocess.DEVNULL, check=True, timeout=600)
        return tasks / (time.monotonic() - began)


if __name__ == "__main__":
    count = int(sys.argv[2])
    print(f"hq_tasks_of_{count} {rate(sys.argv[1], count):.0f} per_second")
