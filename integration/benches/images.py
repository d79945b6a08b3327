"""Images: how soon a rank starts in one, and how fast one is unpacked, beside podman and Docker.

Run by `scripts/bench images`, as root: images.py PROGRAM. It prints `name value unit` for each
figure. The registry, the engines and the cluster are its own, in a directory that it removes.
"""

from __future__ import annotations

import json
import os
import resource
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

STARTS = 40
PEER_STARTS = 10
PULLS = 3
LARGE_BYTES = 2 << 30
LAYERS = 4
NOW = ["date", "+%s%N"]


def run(*words: str | Path) -> str:
    ran = subprocess.run(words, capture_output=True, text=True, check=False)
    if ran.returncode != 0:
        sys.exit(f"{' '.join(map(str, words))} has failed:\n{ran.stderr}")
    return ran.stdout


def succeeds(*words: str) -> bool:
    return subprocess.run(words, capture_output=True, check=False).returncode == 0


def tell(name: str, value: float, unit: str) -> None:
    print(f"{name} {value:.1f} {unit}", flush=True)


def await_true(what: str, look: Callable[[], bool]) -> None:
    end = time.monotonic() + 60
    while not look():
        if time.monotonic() > end:
            sys.exit(f"after a minute still not: {what}")
        time.sleep(0.05)


@contextmanager
def server(log: Path, *words: str | Path) -> Iterator[None]:
    with log.open("w") as out, subprocess.Popen(words, stdout=out, stderr=out) as process:
        try:
            yield
        finally:
            process.terminate()


def start_registry(place: Path, ends: ExitStack) -> str:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    storage = {"filesystem": {"rootdirectory": str(place / "registry")}}
    settings = {"version": "0.1", "storage": storage, "http": {"addr": f"127.0.0.1:{port}"}}
    file = place / "registry.yml"
    file.write_text(json.dumps(settings))
    ends.enter_context(server(place / "registry.log", "docker-registry", "serve", file))

    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    await_true("the registry listens", listens)
    return f"127.0.0.1:{port}"


def podman(place: Path) -> list[str]:
    """Its words. It would raise limits that root of a container may not."""
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    settings = place / "containers.conf"
    settings.write_text(
        f'[containers]\ndefault_ulimits = ["nofile={files}:{files}", "nproc=4096:4096"]\n'
        '[engine]\ncgroup_manager = "cgroupfs"\nevents_logger = "file"\nruntime = "runc"\n'
    )
    os.environ["CONTAINERS_CONF"] = str(settings)
    own = ["--root", str(place / "podman"), "--runroot", str(place / "podman-run")]
    return ["podman", *own, "--storage-driver", "overlay"]


def start_docker(place: Path, ends: ExitStack) -> list[str]:
    """Its words. It leaves the network of the machine as it is."""
    host = f"unix://{place}/docker.sock"
    own = [f"--data-root={place}/docker", f"--exec-root={place}/docker-run", f"--host={host}"]
    apart = ["--bridge=none", "--iptables=false", "--ip-forward=false", f"--pidfile={place}/pid"]
    ends.enter_context(server(place / "docker.log", "dockerd", *own, *apart))
    words = ["docker", "--host", host]
    await_true("Docker runs", lambda: succeeds(*words, "info"))
    return words


def push(engine: list[str], place: Path, image: str, layers: list[list[Path]]) -> None:
    """Makes an image of files of this machine, and leaves it in the registry alone."""
    names, ids = [], []
    archive = place / "archive"
    archive.mkdir()
    for at, files in enumerate(layers):
        (place / "list").write_bytes(b"\0".join(map(bytes, files)))
        layer = archive / f"{at}.tar"
        follow = ["--dereference"] if at == 0 else []
        run("tar", "-cf", layer, "--null", *follow, "-T", place / "list")
        names.append(layer.name)
        ids.append("sha256:" + run("sha256sum", layer)[:64])
    arch = run(*engine, "info", "--format", "{{.Host.Arch}}").strip()
    config = {"os": "linux", "architecture": arch, "rootfs": {"type": "layers", "diff_ids": ids}}
    (archive / "config.json").write_text(json.dumps(config))
    (archive / "manifest.json").write_text(json.dumps([{"Config": "config.json", "Layers": names}]))
    whole = place / "archive.tar"
    run("tar", "-cf", whole, "-C", archive, "--remove-files", ".")
    run("skopeo", "copy", "--dest-tls-verify=false", f"docker-archive:{whole}", f"docker://{image}")
    whole.unlink()


def base() -> list[Path]:
    """`date` and its libraries."""
    words = ["/bin/date", *run("ldd", "/bin/date").split()]
    return [Path(word) for word in words if word[0] == "/"]


def large() -> list[list[Path]]:
    """Layers of equal size, of the programs and libraries of this machine."""
    layers: list[list[Path]] = [[] for _ in range(LAYERS)]
    size = 0
    for path in sorted(Path("/usr").rglob("*")):
        if size < LARGE_BYTES and path.is_file() and not path.is_symlink():
            layers[size * LAYERS // LARGE_BYTES].append(path)
            size += path.stat().st_size
    tell("large_image", size / (1 << 20), "MiB")
    tell("large_image_files", sum(map(len, layers)), "files")
    return [layer for layer in layers if layer]


def start_ms(words: list[str]) -> float:
    """From the start of a command to the first instruction of what it runs."""
    begin = time.time_ns()
    return (int(run(*words, *NOW)) - begin) / 1e6


def starts(yard: str, image: str, peers: dict[str, list[str]]) -> None:
    ways: dict[str, list[str]] = {
        "without_image": [],
        "in_image": ["--image", image],
        "in_image_pull_never": ["--image", image, "--set", "image.pull=never"],
    }
    times: dict[str, list[float]] = {name: [] for name in ways}
    for _ in range(STARTS + 1):
        # In turn, so that all have the same machine; and after the last one is cleaned up.
        for name, flags in ways.items():
            time.sleep(0.1)
            times[name].append(start_ms([yard, "run", *flags, "--"]))
    for name, each in times.items():
        tell(f"start_{name}", statistics.median(each[1:]), "ms")
    for name, engine in peers.items():
        words = [*engine, "run", "--rm", "--network=host", image]
        each = [start_ms(words) for _ in range(PEER_STARTS)]
        tell(f"start_{name}", statistics.median(each), "ms")


def timed(name: str, work: Callable[[], object], undo: Callable[[], object]) -> None:
    times = []
    for _ in range(PULLS):
        os.sync()
        begin = time.monotonic()
        work()
        times.append(time.monotonic() - begin)
        undo()
    tell(name, statistics.median(times), "s")


def pulls(yard: str, place: Path, image: str, engine: list[str]) -> None:
    job = [yard, "run", "--image", image, "--", *NOW]
    log = place / "registry.log"

    def again() -> None:
        before = log.read_text().count("/blobs/")
        run(*job)
        if log.read_text().count("/blobs/") != before:
            sys.exit("a second job has fetched something")
        await_true("it is removed", lambda: succeeds(yard, "image", "rm", image, "--node", "n1"))

    timed("pull_yard", lambda: run(*job), again)
    pull = [*engine, "pull", "--tls-verify=false", image]
    timed("pull_podman", lambda: run(*pull), lambda: run(*engine, "rmi", image))
    blobs = [blob for blob in (place / "registry").rglob("data") if blob.stat().st_size > 1 << 24]
    tell("large_image_compressed", sum(blob.stat().st_size for blob in blobs) / (1 << 20), "MiB")
    into = place / "tar"
    unpack = "mkdir -p {0} && tar -xzf {1} -C {0} &"
    each = " ".join(unpack.format(into / str(at), blob) for at, blob in enumerate(blobs))
    timed("unpack_tar", lambda: run("sh", "-c", f"{each} wait"), lambda: shutil.rmtree(into))


def main() -> None:
    yard = sys.argv[1]
    with ExitStack() as ends:
        own_place = tempfile.TemporaryDirectory(prefix="yard-", dir="/var/tmp")
        place = Path(ends.enter_context(own_place))
        os.environ.update(XDG_CONFIG_HOME=str(place / "config"), XDG_DATA_HOME=str(place / "data"))
        (place / "work").mkdir()
        os.chdir(place / "work")
        registry = start_registry(place, ends)
        peers = {"podman": podman(place), "docker": start_docker(place, ends)}
        # Both leave a mount of their own directory.
        for own in ["podman/overlay", "docker-run/netns/default"]:
            ends.callback(succeeds, "umount", str(place / own))
        push(peers["podman"], place, f"{registry}/small:1", [base()])
        push(peers["podman"], place, f"{registry}/large:1", [base(), *large()])
        run(*peers["podman"], "pull", "--tls-verify=false", f"{registry}/small:1")
        run(*peers["docker"], "pull", f"{registry}/small:1")
        run(yard, "dev", "--nodes", "1", "--detach")
        ends.callback(run, yard, "dev", "reset", "--yes")
        os.sync()
        starts(yard, f"{registry}/small:1", peers)
        pulls(yard, place, f"{registry}/large:1", peers["podman"])


if __name__ == "__main__":
    main()
