"""The baseline for transfers: stock `tar` at both ends of one TLS connection on loopback."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

# Each read and write of socat and tar. Their defaults of 8 and 10 KiB would slow the baseline.
BUFFER_BYTES = 256 * 1024
TAR_BLOCK_BYTES = 512
TIMEOUT_SECONDS = 600


def seconds_to_copy(source: Path, destination: Path, flush: bool) -> float:
    """Copies the content of the directory `source` into `destination`, which is created.

    The time includes the handshake, in which both ends verify a certificate. With `flush`, it
    also includes writing the copy to disk.
    """
    if shutil.which("socat") is None:
        sys.exit("comparing with tar through TLS needs socat: install it")
    destination.mkdir(parents=True, exist_ok=True)
    socat = ["socat", "-u", f"-b{BUFFER_BYTES}"]
    tar = ["tar", f"--blocking-factor={BUFFER_BYTES // TAR_BLOCK_BYTES}", "--file=-"]

    with ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="yard-tls-")))
        tls = create_tls_options(directory)
        log = directory / "socat.log"
        listen = f"OPENSSL-LISTEN:0,bind=127.0.0.1,{tls}"
        receivers = start_pipeline(
            cleanup,
            [*socat, "-d", "-d", f"-lf{log}", listen, "STDOUT"],
            [*tar, "--extract", "--read-full-records", "--no-same-owner", f"-C{destination}"],
        )
        port = wait_for_port(log)

        start = time.monotonic()
        senders = start_pipeline(
            cleanup,
            [*tar, "--create", f"-C{source}", "."],
            [*socat, "STDIN", f"OPENSSL:127.0.0.1:{port},commonname=localhost,{tls}"],
        )
        for process in senders + receivers:
            # A timeout would make `wait` poll, and add up to 50 ms. `timeout` limits the processes.
            if process.wait() != 0:
                sys.exit(f"{process.args!r} exited with status {process.returncode}")
        if flush:
            subprocess.run(["sync", "--file-system", destination], check=True)
        return time.monotonic() - start


def create_tls_options(directory: Path) -> str:
    """Creates a self-signed certificate for both ends, and returns socat's options for it."""
    key = directory / "key.pem"
    certificate = directory / "certificate.pem"
    request = ["openssl", "req", "-x509", "-nodes", "-days", "1", "-subj", "/CN=localhost"]
    request += ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    subprocess.run([*request, "-keyout", key, "-out", certificate], check=True, capture_output=True)
    return f"cert={certificate},key={key},cafile={certificate}"


def start_pipeline(
    cleanup: ExitStack, writer: list[str], reader: list[str]
) -> list[subprocess.Popen[bytes]]:
    """Starts `writer | reader`. `cleanup` terminates both if they are still running."""
    limit = ["timeout", str(TIMEOUT_SECONDS)]
    read_end, write_end = os.pipe()
    processes = [
        subprocess.Popen([*limit, *writer], stdin=subprocess.DEVNULL, stdout=write_end),
        subprocess.Popen([*limit, *reader], stdin=read_end),
    ]
    os.close(read_end)
    os.close(write_end)
    for process in processes:
        cleanup.callback(process.wait)
        cleanup.callback(process.terminate)
    return processes


def wait_for_port(log: Path) -> int:
    """Returns the port that socat's log says it listens on."""
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        text = log.read_text() if log.exists() else ""
        if listening := re.search(r"listening on .*:(\d+)\n", text):
            return int(listening[1])
        time.sleep(0.01)
    sys.exit("socat did not listen within 30 s")
