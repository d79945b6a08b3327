"""A laptop, a head VM and pool VMs, as containers of scripts/ssh-hosts."""

import ctypes
import os
import pty
import re
import subprocess
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

import yaml
from fake import Fake, Handler, Server
from harness import YARD
from modules import REPOSITORY

VMS = "vm1", "vm2", "vm3"
CLONE_NEWNET = 0x40000000
# The parts of a GPU image that the guides use. The library is in `integration/fake-nvml`.
GPU_IMAGE = """
echo name=Fake_GPU >/etc/fake-gpus
mkdir -p /etc/systemd/system/yard-agent.service.d /run/cloud-init
printf '[Service]\\nEnvironment=YARD_FAKE_NVML=/etc/fake-gpus\\n' \\
  >/etc/systemd/system/yard-agent.service.d/gpus.conf
printf '#!/bin/sh\\necho "$(id -un) has $CUDA_VISIBLE_DEVICES"\\n' >/usr/bin/nvidia-smi
chmod 755 /usr/bin/nvidia-smi
install -D -m 644 /dev/null /usr/lib/python3/dist-packages/ensurepip.py
touch /usr/bin/g++ /usr/bin/python3-config && chmod 755 /usr/bin/g++ /usr/bin/python3-config
"""


class Lab:
    def __init__(self, directory: Path) -> None:
        self.directory, self.cleanup = directory, ExitStack()
        self.environment = os.environ | {"YARD_LAB": str(directory / "lab")}
        self.script = str(REPOSITORY / "scripts/ssh-hosts")
        self.booted_count = 0

    def start(self) -> None:
        self.cleanup.callback(self.hosts, "down")
        self.hosts("up", "head", "--private", *VMS)
        self.hosts("block", "7100")
        self.hosts("put", "laptop", YARD, "/usr/local/bin/yard")

    def hosts(self, *arguments: str, stdin: bytes = b"") -> str:
        ran = subprocess.run(
            [self.script, *arguments],
            env=self.environment,
            input=stdin,
            capture_output=True,
            timeout=300,
            check=False,
        )
        assert ran.returncode == 0, (ran.stdout + ran.stderr).decode()
        return ran.stdout.decode().strip()

    def write(self, path: str, content: bytes) -> None:
        """Writes a private file below the laptop user's home."""
        script = 'umask 077 && mkdir -p "${0%/*}" && cat >"$0"'
        self.hosts("laptop", "sh", "-c", script, path, stdin=content)

    def serve_on_head(self, fake: Fake) -> None:
        """Makes `fake.url` valid on the head VM, whose provider sends HTTP only to loopback."""
        pid = (self.directory / "lab/head/pid").read_text().strip()
        libc = ctypes.CDLL(None)
        with open("/proc/thread-self/ns/net") as own, open(f"/proc/{pid}/ns/net") as head:
            assert libc.setns(head.fileno(), CLONE_NEWNET) == 0
            try:
                server = Server(("127.0.0.1", fake.server.server_port), Handler)
            finally:
                assert libc.setns(own.fileno(), CLONE_NEWNET) == 0
        server.cloud = fake
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.cleanup.callback(server.server_close)
        self.cleanup.callback(server.shutdown)

    def boot_new_vms(self, cloud: Fake) -> None:
        """Does the work of cloud-init for each VM that the provider has created."""
        for request in cloud.requests[self.booted_count :]:
            host = VMS[self.booted_count]
            self.booted_count += 1
            data = yaml.safe_load(cloud.user_data(request))
            library = "/usr/lib/x86_64-linux-gnu/libnvidia-ml.so.1"
            self.hosts("put", host, os.environ["YARD_FAKE_NVML_LIBRARY"], library)
            script = "\n".join([GPU_IMAGE, f"hostname {data['hostname']}", *data["bootcmd"]])
            self.hosts("root", host, "sh", stdin=script.encode())

    def type(self, cloud: Fake, directory: str, command: str, answer: str = "") -> str:
        """Runs a command on the laptop's terminal, and boots VMs until it has succeeded."""
        keyboard, terminal = pty.openpty()
        self.cleanup.callback(os.close, keyboard)
        os.write(keyboard, answer.encode())
        words = ["laptop", "timeout", "--foreground", "600", "sh", "-c"]
        process = subprocess.Popen(
            [self.script, *words, f"cd {directory} && {command}"],
            env=self.environment,
            stdin=terminal,
            stdout=terminal,
            stderr=terminal,
        )
        os.close(terminal)
        os.set_blocking(keyboard, False)
        output = b""
        while True:
            has_exited = process.poll() is not None
            output += read_available(keyboard)
            if has_exited:
                break
            self.boot_new_vms(cloud)
            with suppress(subprocess.TimeoutExpired):
                process.wait(0.2)
        text = re.sub(r"\x1b\[[0-9;?]*\w", "", output.decode(errors="replace"))
        print(f"$ {command}\n{text}")
        assert process.returncode == 0, command
        return text


def read_available(descriptor: int) -> bytes:
    data = b""
    # A terminal that is empty, or whose other end is closed, reports an error.
    with suppress(OSError):
        while piece := os.read(descriptor, 65536):
            data += piece
    return data
