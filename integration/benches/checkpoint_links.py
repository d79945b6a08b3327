"""Measures managed checkpoints on a link that limits each connection, and with a distant S3 server.

usage: checkpoint_links.py YARD DIRECTORY_WITH_WEED_AND_RCLONE

It runs in a network namespace of its own, whose loopback interface it limits.
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from checkpoint import Cluster, await_copies, seconds_to_resume, suspend, training_job, wait_until
from checkpoint_job import write_checkpoint
from dev_cluster import figure

SIZE_MIB = 1024
LINK_MBIT = 400
CONNECTION_MBIT = LINK_MBIT // 8
# Connections are told apart by their client's port. Two that share a class also share its limit.
CLASS_COUNT = 256
ROUND_TRIP_SECONDS = 0.03
S3_PORT = 8333
PROXY_PORT = 8334
KEY_ID = "bench"
SECRET_KEY = "bench-secret"
RCLONE_TUNING = (
    "--transfers=4",
    "--s3-upload-concurrency=8",
    "--s3-chunk-size=16M",
    "--s3-upload-cutoff=16M",
    "--s3-disable-checksum",
    "--multi-thread-streams=8",
    "--multi-thread-cutoff=16M",
    "--multi-thread-chunk-size=16M",
    "--ignore-checksum",
)


def limit_loopback() -> None:
    quantum = "quantum 65536 burst 128k cburst 128k"
    commands = [
        "qdisc add dev lo root handle 1: htb",
        f"class add dev lo parent 1: classid 1:1 htb rate {LINK_MBIT}mbit {quantum}",
    ]
    for index in range(CLASS_COUNT):
        class_id = f"1:{index + 2:x}"
        rates = f"rate 1mbit ceil {CONNECTION_MBIT}mbit"
        # Linux gives a client an even port.
        match = f"match ip dport {2 * index} {2 * (CLASS_COUNT - 1):#x}"
        commands.append(f"class add dev lo parent 1:1 classid {class_id} htb {rates} {quantum}")
        commands.append(f"filter add dev lo parent 1: protocol ip u32 {match} flowid {class_id}")
    subprocess.run(["tc", "-batch", "-"], input="\n".join(commands) + "\n", text=True, check=True)


def prepare_new_node(cluster: Cluster) -> None:
    cluster.add_node("newcomer")
    suspend(cluster, ["origin", "replica"])


def measure_limited_link(program: str) -> None:
    with training_job(program, SIZE_MIB, "idle") as cluster:
        await_copies(cluster)
        prepare_new_node(cluster)
        limit_loopback()
        seconds = seconds_to_resume(cluster)
        subprocess.run(["tc", "qdisc", "del", "dev", "lo", "root"], check=True)
    mbit = SIZE_MIB * 8 * 2**20 / 1e6
    figure("checkpoint_restore_on_limited_link", seconds, "s")
    figure("checkpoint_share_of_limited_link", 100 * mbit / seconds / LINK_MBIT, "%")


class DelayedSide(asyncio.Protocol):
    """One side of a proxied connection. It passes on its data after half of the round trip."""

    def __init__(self, other: DelayedSide | None = None) -> None:
        self.other = other
        self.transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        if self.other is None:
            # Some versions of asyncio start reading after this method, even if it has paused.
            asyncio.get_running_loop().call_soon(transport.pause_reading)
            self.connecting = asyncio.ensure_future(self.connect())

    async def connect(self) -> None:
        loop = asyncio.get_running_loop()
        server = await loop.create_connection(lambda: DelayedSide(self), "127.0.0.1", S3_PORT)
        self.other = server[1]
        self.transport.resume_reading()

    def data_received(self, data: bytes) -> None:
        assert self.other is not None
        write = self.other.transport.write
        asyncio.get_running_loop().call_later(ROUND_TRIP_SECONDS / 2, write, data)

    def connection_lost(self, exc: Exception | None) -> None:
        if self.other is not None:
            close = self.other.transport.close
            asyncio.get_running_loop().call_later(ROUND_TRIP_SECONDS / 2, close)


async def run_delaying_proxy() -> None:
    server = await asyncio.get_running_loop().create_server(DelayedSide, "127.0.0.1", PROXY_PORT)
    await server.serve_forever()


def start_s3_server(programs: Path, directory: Path, cleanup: ExitStack) -> None:
    credentials = [{"accessKey": KEY_ID, "secretKey": SECRET_KEY}]
    identity = {"name": "bench", "credentials": credentials, "actions": ["Admin"]}
    (directory / "identities.json").write_text(json.dumps({"identities": [identity]}))
    command = [str(programs / "weed"), "server", "-s3", f"-s3.port={S3_PORT}", "-ip=127.0.0.1"]
    command += ["-s3.port.iceberg=0", "-master.telemetry=false", "-volume.max=50"]
    command += ["-master.volumeSizeLimitMB=1024", f"-dir={directory}"]
    command += [f"-s3.config={directory}/identities.json"]
    environment = {"AWS_EC2_METADATA_DISABLED": "true"}
    server = subprocess.Popen(
        command, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    cleanup.enter_context(server)
    cleanup.callback(server.kill)

    def is_listening() -> bool:
        with suppress(OSError), socket.create_connection(("127.0.0.1", S3_PORT)):
            return True
        return False

    wait_until("the S3 server listens", is_listening)
    threading.Thread(target=asyncio.run, args=(run_delaying_proxy(),), daemon=True).start()


def seconds_for_rclone(programs: Path, *arguments: str | Path) -> float:
    settings = {
        "TYPE": "s3",
        "PROVIDER": "SeaweedFS",
        "ENDPOINT": f"http://127.0.0.1:{PROXY_PORT}",
        "ACCESS_KEY_ID": KEY_ID,
        "SECRET_ACCESS_KEY": SECRET_KEY,
    }
    environment = {f"RCLONE_CONFIG_STORE_{name}": value for name, value in settings.items()}
    os.sync()
    start = time.monotonic()
    options = ["--quiet", "--config=", *RCLONE_TUNING]
    subprocess.run([programs / "rclone", *options, *arguments], env=environment, check=True)
    return time.monotonic() - start


def measure_bucket(program: str, programs: Path) -> None:
    with ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="yard-bench-")))
        start_s3_server(programs, directory, cleanup)
        source = directory / "source"
        write_checkpoint(source, SIZE_MIB)
        # The first write to a bucket creates the server's volumes.
        seconds_for_rclone(programs, "copy", directory / "identities.json", "store:bench/first")
        seconds = seconds_for_rclone(programs, "copy", source, "store:bench/rclone")
        figure("checkpoint_upload_rclone", seconds, "s")
        seconds = seconds_for_rclone(programs, "copy", "store:bench/rclone", directory / "copy")
        figure("checkpoint_download_rclone", seconds, "s")

        key = directory / "key"
        key.touch(mode=0o600)
        key.write_text(f"{KEY_ID}:{SECRET_KEY}")
        settings = (
            f'[bucket]\nurl = "s3://bench/yard"\ncredentials_file = "{key}"\n'
            f'endpoint = "http://127.0.0.1:{PROXY_PORT}"\nallow_http = true\n'
        )
        cluster = cleanup.enter_context(training_job(program, SIZE_MIB, "idle", settings))
        times = await_copies(cluster)
        figure("checkpoint_upload_to_bucket", times.durable - times.safe, "s")
        prepare_new_node(cluster)
        for holder in ("origin", "replica"):
            cluster.daemons[holder].kill()
            cluster.yard("node", "rm", "--yes", holder)
        figure("checkpoint_restore_from_bucket", seconds_to_resume(cluster), "s")


def main() -> None:
    program, programs = sys.argv[1:]
    if [name for _, name in socket.if_nameindex() if name.startswith(("en", "eth", "wl"))]:
        sys.exit("this would limit the machine's loopback interface: use scripts/bench checkpoint")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    measure_limited_link(program)
    measure_bucket(program, Path(programs))


if __name__ == "__main__":
    main()
