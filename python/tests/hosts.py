"""A cluster like a real one: root agents on hosts that share no files with each other or the user.

A host has its own processes, name, `/tmp` and home directories, and runs jobs as the user `ann`. It
sees the operating system, the tests' Python environment, and the directory `Hosts.shared`.
"""

import json
import os
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

CONTEXT = "hosts"
NAMES = ["n1", "n2"]
_UID = 54321
_TEMPORARY = [Path("/tmp"), Path("/var/tmp")]


class Hosts:
    def __init__(self, private, installed):
        """The hosts lack the directories `private`, except for the directories `installed`."""
        # Each job has a /tmp of its own, which would hide the shared directory.
        self._root = Path(tempfile.mkdtemp(prefix="yard-test-", dir="/opt"))
        self._root.chmod(0o755)
        self.shared = self._root / "shared"
        self.shared.mkdir()
        self._private = [*_TEMPORARY, Path("/home"), Path("/root"), *private, self._root]
        self._installed = sorted(path for path in set(installed) if _is_in(path, self._private))
        self._processes = {}

    def start(self):
        with socket.create_server(("127.0.0.1", 0)) as free:
            address = f"127.0.0.1:{free.getsockname()[1]}"
        config = self._root / "coordinator.toml"
        _write_config(config, folder=str(self._root / "coordinator"), listen=address)
        _yard("coordinator", "init", address, "--unix=ann", f"--name={CONTEXT}", "--config", config)
        self._spawn("coordinator", ["yard", "coordinator", "run", "--config", config])
        for name in NAMES:
            self._join(name, address)
        self.boot()

    def boot(self):
        """Starts the hosts that are off, and waits until all are up."""
        for name in set(NAMES) - set(self._processes):
            unshare = ["unshare", "--mount", "--uts", "--ipc", "--pid", "--mount-proc"]
            self._spawn(name, [*unshare, "--kill-child", "sh", "-ec", self._init_script(name)])
        deadline = time.monotonic() + 120
        while not all(map(_is_up, NAMES)):
            has_exited = any(process.poll() is not None for process in self._processes.values())
            if has_exited or time.monotonic() > deadline:
                raise RuntimeError("".join(log.read_text() for log in self._root.glob("*.log")))
            time.sleep(0.05)

    def kill(self, name):
        process = self._processes.pop(name)
        process.kill()
        process.wait()

    def stop(self):
        for name in list(self._processes):
            self.kill(name)
        # The kernel kills the processes of a host in the background.
        deadline = time.monotonic() + 10
        while (cgroups := self._cgroups()) and time.monotonic() < deadline:
            for cgroup in cgroups:
                for directory, _, _ in os.walk(cgroup, topdown=False):
                    with suppress(OSError):
                        os.rmdir(directory)
            time.sleep(0.05)
        shutil.rmtree(self._root)

    def _cgroups(self):
        pattern = f"{self._root.name}-*".replace("_", "-")
        return [*Path("/sys/fs/cgroup").glob(pattern), *Path("/sys/fs/cgroup").glob(f"*/{pattern}")]

    def _spawn(self, name, command):
        with open(self._root / f"{name}.log", "a") as log:
            self._processes[name] = subprocess.Popen(
                ["setpriv", "--pdeathsig=KILL", *command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self._root,
                umask=0o022,
                start_new_session=True,
            )

    def _join(self, name, address):
        disk = self._root / name
        (disk / "home").mkdir(parents=True)
        os.chown(disk / "home", _UID, _UID)
        # Jobs whose home is in /tmp use their host's /tmp, and so find an environment there.
        home = (
            "/tmp/ann" if any(_is_in(it, _TEMPORARY) for it in self._installed) else disk / "home"
        )
        accounts = {"passwd": f"ann:x:{_UID}:{_UID}::{home}:/bin/sh", "group": f"ann:x:{_UID}:"}
        for file, line in {**accounts, "hosts": f"127.0.0.1 {' '.join(NAMES)}"}.items():
            (disk / file).write_text(f"{line}\n{Path('/etc', file).read_text()}")
        _write_config(
            disk / "agent.toml",
            directory=str(disk / "agent"),
            address="127.0.0.1",
            listen="none",
            cgroup=f"{self._root.name}-{name}".replace("_", "-"),
            cpus_bound=False,
            gpus=False,
        )
        options = ["--name", name, "--config", disk / "agent.toml"]
        _yard("agent", "join", address, "-", *options, stdin=_yard("node", "invite"))

    def _init_script(self, name):
        disk = self._root / name
        kept = dict(enumerate([*self._installed, self.shared, disk]))
        commands = [["hostname", name], ["cd", disk]]
        commands += [["mount", "--bind", it, f"/etc/{it}"] for it in ["passwd", "group", "hosts"]]
        for number, path in kept.items():
            commands += [["mount", "--mkdir", "--bind", path, f"mounts/{number}"]]
        for path in [*self._private, "/dev/shm"]:
            commands += [["mount", "--mkdir", "-t", "tmpfs", "tmpfs", path]]
        # The working directory is still the disk, although its path is now hidden.
        for number, path in kept.items():
            commands += [["mkdir", "-p", path]]
            commands += [["mount", "--no-canonicalize", "--bind", f"mounts/{number}", path]]
        commands += [["ln", "-s", disk / "home", "/tmp/ann"], ["cd", "/"]]
        # The shell remains the first process, and reaps orphans.
        commands += [["yard", "agent", "run", "--config", disk / "agent.toml"], ["exit"]]
        return "\n".join(shlex.join(map(str, command)) for command in commands)


def installation(package):
    """The directories with the interpreter, the `yard` program and a package."""
    program = Path(shutil.which("yard"))
    files = [program, program.resolve(), Path(package.__file__).parent]
    return [Path(sys.prefix), Path(sys.base_prefix), *(file.parent for file in files)]


def _is_in(path, directories):
    return any(map(path.is_relative_to, directories))


def _is_up(name):
    node = json.loads(_yard("node", "show", name, "--output=json"))
    return node["state"] == "Up" and bool(node["capabilities"])


def _write_config(path, **settings):
    path.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items()))


def _yard(*arguments, stdin=""):
    ran = subprocess.run(
        ["yard", *arguments], input=stdin, capture_output=True, text=True, check=False
    )
    assert ran.returncode == 0, ran.stderr
    return ran.stdout
