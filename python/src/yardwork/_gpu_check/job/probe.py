"""What the ranks of `yard-gpu-check` run: `probe.py NAME ARGUMENT...` prints one JSON result.

It runs on nodes and in images, so it needs only the standard library of Python 3.8.
"""

from __future__ import annotations

import ctypes
import fcntl
import glob
import importlib
import importlib.util
import ipaddress
import json
import mmap
import os
import re
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

EXTRA_DEVICES = ("nvidia-caps-imex-channels/*", "gdrdrv", "nvidia-fs*", "infiniband/uverbs*")
NVIDIA_VENDOR = "0x10de"
MPS = "/tmp/nvidia-mps"
CONNECT_TIMEOUT_S = 60
TRANSPORT_CHECK_S = 12
# The ioctls for the IPv4 address and the netmask of an interface.
SIOCGIFADDR, SIOCGIFNETMASK = 0x8915, 0x891B
BUCKET_FILES = 200
MIB = 1 << 20


def survey() -> dict[str, Any]:
    programs = [name for name in ("mpicc", "mpirun", "ray") if shutil.which(name)]
    programs += filter(importlib.util.find_spec, ("torch", "deepspeed", "vllm"))
    return {
        "programs": programs,
        "interfaces": [name for _, name in socket.if_nameindex()],
        "has_fast_network": any(
            "ACTIVE" in (port / "state").read_text()
            and "Ethernet" not in (port / "link_layer").read_text()
            for port in Path("/sys/class/infiniband").glob("*/ports/*")
        ),
    }


def links() -> dict[str, Any]:
    """The sysfs attributes of each physical link that is up, from which the agent judges it."""

    def read(path: Path) -> str:
        try:
            return path.read_text().strip()
        except OSError:
            return ""

    def is_physical(directory: Path) -> bool:
        return (directory / "device").exists() and not (directory / "device/physfn").exists()

    found = {}
    for port in Path("/sys/class/infiniband").glob("*/ports/*"):
        is_active = read(port / "state") == "4: ACTIVE"
        if is_active and is_physical(port.parents[1]) and read(port / "link_layer") == "InfiniBand":
            found[f"{port.parents[1].name}/{port.name}"] = {
                "rate": read(port / "rate"),
                "downs": read(port / "counters/link_downed"),
            }
    for interface in Path("/sys/class/net").iterdir():
        is_up = read(interface / "operstate") in ("up", "unknown")
        if is_up and is_physical(interface) and read(interface / "type") == "1":
            speed = read(interface / "speed")
            found[interface.name] = {
                "rate": f"{speed} Mb/sec" if speed.isdigit() else "",
                "downs": read(interface / "carrier_down_count"),
            }
    return {"links": found}


def smi() -> dict[str, Any]:
    if not shutil.which("nvidia-smi"):
        return {"uuids": None}
    listed = subprocess.run(["nvidia-smi", "-L"], capture_output=True, text=True, check=False)
    return {"uuids": re.findall(r"UUID: ([\w-]+)", listed.stdout)}


def output_of(*command: str) -> str:
    """The stdout of a command; empty if it is not installed."""
    if not shutil.which(command[0]):
        return ""
    done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    return done.stdout


def driver_status() -> dict[str, Any]:
    status = output_of("nvidia-smi", "-q")
    return {
        "graphics_process_count": len(re.findall(r"Type\s+: (?:C\+)?G\b", status)),
        "fabric_states": re.findall(r"\n\s+Fabric\n\s+State\s+: (.*)", status),
    }


def xids() -> dict[str, Any]:
    errors = re.findall(r"NVRM: Xid \(.*?\): (\d+)(.*)", output_of("dmesg"))
    return {
        "nonfatal": sorted({number for number, text in errors if " Nonfatal " in text}),
        "others": sorted({number for number, text in errors if " Nonfatal " not in text}),
    }


def driver_parts() -> dict[str, Any]:
    """Which parts of the NVIDIA stack the node has."""
    vendors = [path.read_text().strip() for path in Path("/sys/bus/pci/devices").glob("*/vendor")]
    try:
        has_nvml = bool(ctypes.CDLL("libnvidia-ml.so.1"))
    except OSError:
        has_nvml = False
    return {
        "has_pci_device": NVIDIA_VENDOR in vendors,
        "has_module": os.path.exists("/proc/driver/nvidia/version"),
        "has_nvml": has_nvml,
    }


def open_error(path: str) -> str | None:
    try:
        os.close(os.open(path, os.O_RDWR))
    except OSError as error:
        return error.strerror
    return None


def control() -> dict[str, Any]:
    errors = {path: open_error(path) for path in ("/dev/nvidiactl", "/dev/nvidia-uvm")}
    return {path: error for path, error in errors.items() if error}


def extra() -> dict[str, Any]:
    paths = [path for pattern in EXTRA_DEVICES for path in glob.glob(f"/dev/{pattern}")]
    return {"usable": [path for path in paths if not open_error(path)]}


def mps() -> dict[str, Any]:
    specs = [path for at in ("/etc/cdi", "/run/cdi") for path in Path(at).glob("*.*")]
    is_listed = any(MPS in path.read_text(errors="replace") for path in specs)
    return {"is_listed": is_listed, "exists": os.path.exists(MPS)}


def homes() -> dict[str, Any]:
    return {str(path): os.access(path, os.W_OK | os.X_OK) for path in Path("/home").glob("*")}


def cuda(hold_s: str) -> dict[str, Any]:
    """Lists the GPUs that CUDA shows, and writes to the memory of this rank's."""
    try:
        library = ctypes.CDLL("libcuda.so.1")
    except OSError as error:
        sys.exit(
            f"cannot load CUDA: {error}. Install the driver's libcuda on the node, and run "
            "`ldconfig`; for images, also generate the CDI spec again"
        )
    loaded = re.findall(r"/\S*/libcuda\.so\S*", Path("/proc/self/maps").read_text())[0]

    def call(name: str, *arguments: Any) -> None:
        code = getattr(library, name)(*arguments)
        if code:
            sys.exit(f"{name} of {loaded} failed with CUDA error {code}")

    call("cuInit", 0)
    count, device, seen = ctypes.c_int(), ctypes.c_int(), []
    call("cuDeviceGetCount", ctypes.byref(count))
    for index in range(count.value):
        raw = (ctypes.c_ubyte * 16)()
        call("cuDeviceGet", ctypes.byref(device), index)
        call("cuDeviceGetUuid_v2", raw, device)
        seen.append(str(uuid.UUID(bytes=bytes(raw))))
    context, memory, size = ctypes.c_void_p(), ctypes.c_void_p(), ctypes.c_size_t(1 << 30)
    call("cuDeviceGet", ctypes.byref(device), int(os.environ["YARD_LOCAL_RANK"]) % count.value)
    call("cuCtxCreate_v2", ctypes.byref(context), 0, device)
    call("cuMemAlloc_v2", ctypes.byref(memory), size)
    call("cuMemsetD8_v2", memory, ctypes.c_ubyte(1), size)
    call("cuCtxSynchronize")
    time.sleep(float(hold_s))
    status = Path("/proc/self/status").read_text()
    return {
        "gpus": seen,
        "libcuda": loaded,
        "device_files": glob.glob("/dev/nvidia[0-9]*"),
        "has_capabilities": bool(re.search(r"Cap(Eff|Amb):\s*0*[1-9a-f]", status)),
    }


def indices(hold_s: str) -> dict[str, Any]:
    """Like `cuda`, and also asks NVML for the GPUs at the indices in CUDA_VISIBLE_DEVICES."""
    nvml, found = ctypes.CDLL("libnvidia-ml.so.1"), []
    nvml.nvmlInit_v2()
    for index in os.environ["CUDA_VISIBLE_DEVICES"].split(","):
        gpu, name = ctypes.c_void_p(), ctypes.create_string_buffer(96)
        if not index.isdigit() or nvml.nvmlDeviceGetHandleByIndex_v2(int(index), ctypes.byref(gpu)):
            sys.exit(f"NVML has no GPU with the index {index}")
        nvml.nvmlDeviceGetUUID(gpu, name, len(name))
        found.append(name.value.decode())
    return {**cuda(hold_s), "nvml": found}


def affinity(hold_s: str) -> dict[str, Any]:
    """This rank's CPUs, and those near its GPU."""
    library, address = ctypes.CDLL("libcuda.so.1"), ctypes.create_string_buffer(32)
    if library.cuInit(0) or library.cuDeviceGetPCIBusId(address, len(address), 0):
        sys.exit("CUDA does not report the PCI address of the GPU")
    text = Path("/sys/bus/pci/devices", address.value.decode().lower(), "local_cpulist").read_text()
    ranges = [(int(a), int(b or a)) for a, b in re.findall(r"(\d+)(?:-(\d+))?", text)]
    local_cpus = [cpu for first, last in ranges for cpu in range(first, last + 1)]
    time.sleep(float(hold_s))
    return {"cpus": sorted(os.sched_getaffinity(0)), "local_cpus": local_cpus}


def torch() -> dict[str, Any]:
    return {"has_cuda": importlib.import_module("torch").cuda.is_available()}


def vllm() -> dict[str, Any]:
    platform = importlib.import_module("vllm.platforms").current_platform
    return {"gpus": [platform.get_device_uuid(0)[len("GPU-") :]]}


def compat() -> dict[str, Any]:
    """The branches of the driver and of the image's libcuda, and those that the latter supports."""
    version = Path("/proc/driver/nvidia/version")
    driver = re.search(r"\s(\d+)\.\d+", version.read_text() if version.exists() else "")
    found = {"driver": int(driver[1]) if driver else None, "branch": None}
    for path in glob.glob("/usr/local/cuda/compat/**/libcuda.so.*.*", recursive=True)[:1]:
        # Not with an ELF parser, so that this is independent of the agent's method.
        with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as data:
            note = re.search(rb'"[Dd]river":\s*(\[[\d,\s]+\])', data)
            supported = json.loads(note[1]) if note else None
            del note
        found.update(branch=int(Path(path).name.split(".")[2]), supported=supported)
    return found


def interfaces() -> dict[str, tuple[ipaddress.IPv4Interface, str]]:
    """The primary IPv4 address and the speed of each interface."""
    found = {}
    with socket.socket() as any_socket:
        for _, name in socket.if_nameindex():
            request = struct.pack("256s", name.encode())
            try:
                address, mask = (
                    socket.inet_ntoa(fcntl.ioctl(any_socket, call, request)[20:24])
                    for call in (SIOCGIFADDR, SIOCGIFNETMASK)
                )
            except OSError:
                continue
            try:
                speed = Path("/sys/class/net", name, "speed").read_text()
            except OSError:
                speed = ""
            found[name] = (ipaddress.IPv4Interface(f"{address}/{mask}"), speed)
    return found


def connect_to(address: str, port: int, source: str) -> socket.socket:
    deadline = time.monotonic() + CONNECT_TIMEOUT_S
    while True:
        try:
            connection = socket.create_connection((address, port), 10, (source, 0))
        except OSError as error:
            if time.monotonic() > deadline:
                sys.exit(f"cannot connect from {source} to {address}:{port}: {error}")
            time.sleep(0.2)
        else:
            connection.settimeout(CONNECT_TIMEOUT_S)
            return connection


def connect() -> dict[str, Any]:
    """Connects each rank to each, from and to the addresses that the job was given."""
    socket.setdefaulttimeout(CONNECT_TIMEOUT_S)
    hosts, rank = os.environ["YARD_HOSTS"].split(","), int(os.environ["RANK"])
    own, master = hosts[rank], (os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
    family = socket.AF_INET6 if ":" in own else socket.AF_INET
    listener = socket.create_server((own, 0), family=family)
    ports = {str(rank): listener.getsockname()[1]}
    # The ranks exchange their ports through the rendezvous address.
    if rank == 0:
        rendezvous = socket.create_server(master, family=family)
        others = [rendezvous.accept()[0] for _ in hosts[1:]]
        for other in others:
            ports.update(json.loads(other.makefile().readline()))
        for other in others:
            other.sendall(f"{json.dumps(ports)}\n".encode())
    else:
        first = connect_to(*master, own)
        first.sendall(f"{json.dumps(ports)}\n".encode())
        ports = json.loads(first.makefile().readline())
    for peer, host in enumerate(hosts):
        connect_to(host, ports[str(peer)], own).close()
    for _ in hosts:
        listener.accept()
    name, known = os.environ.get("NCCL_SOCKET_IFNAME", "").lstrip("="), interfaces()
    equals = [
        str(address.ip)
        for other, (address, speed) in known.items()
        if name in known
        and other != name
        and (address.network, speed) == (known[name][0].network, known[name][1])
    ]
    node = os.environ["YARD_NODE_NAME"]
    return {"node": node, "address": own, "interface": name, "equals": equals}


def nccl() -> dict[str, Any]:
    torch, dist = importlib.import_module("torch"), importlib.import_module("torch.distributed")
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    size, rounds, count = dist.get_world_size(), 5, 64 * MIB
    numbers = torch.ones(count, device="cuda")
    dist.all_reduce(numbers)
    is_correct = bool((numbers == size).all())
    began = time.monotonic()
    for _ in range(rounds):
        dist.all_reduce(numbers)
    torch.cuda.synchronize()
    # The bus bandwidth, as nccl-tests define it.
    bits = rounds * count * 32 * 2 * (size - 1) / size
    result = {"is_correct": is_correct, "bus_gbit": bits / (time.monotonic() - began) / 1e9}
    # The agents check NCCL's transport every few seconds.
    time.sleep(TRANSPORT_CHECK_S)
    dist.destroy_process_group()
    return result


def unresolved(*names: str) -> dict[str, Any]:
    def resolves(name: str) -> bool:
        try:
            return bool(socket.getaddrinfo(name, None))
        except OSError:
            return False

    return {"names": [name for name in names if not resolves(name)]}


def ray() -> dict[str, Any]:
    library = importlib.import_module("ray")
    library.init()
    resources = library.cluster_resources()
    return {"bytes": resources["memory"] + resources["object_store_memory"]}


def bucket_directory() -> tempfile.TemporaryDirectory[str]:
    root = Path(os.environ["YARD_JOB_MOUNT_ROOT"], "bucket")
    return tempfile.TemporaryDirectory(prefix="gpu-check-", dir=root)


def bucket() -> dict[str, Any]:
    """Many files in one directory, with enough concurrent requests to be throttled."""
    contents = {str(number): os.urandom(64 << 10) for number in range(BUCKET_FILES)}
    with bucket_directory() as at, ThreadPoolExecutor(32) as pool:
        list(pool.map(lambda name: Path(at, name).write_bytes(contents[name]), contents))
        began = time.monotonic()
        read = list(pool.map(lambda name: Path(at, name).read_bytes(), contents))
        if read != list(contents.values()) or sorted(os.listdir(at)) != sorted(contents):
            sys.exit("the bucket returned other files than were written")
        return {"files": len(read), "read_s": time.monotonic() - began}


def copy() -> dict[str, Any]:
    with bucket_directory() as at:
        Path(at, "file").write_text("text")
        try:
            shutil.copy2(Path(at, "file"), os.environ["YARD_JOB_TEMP"])
        except OSError as error:
            return {"error": error.strerror}
    return {"error": None}


def large(gib: str) -> dict[str, Any]:
    block, size = os.urandom(MIB), int(gib) << 30
    with bucket_directory() as at:
        with Path(at, "large").open("wb") as file:
            file.writelines(block for _ in range(size // MIB))
            file.flush()
            os.fsync(file.fileno())
        if Path(at, "large").stat().st_size != size:
            sys.exit("the file has another size than was written")
    return {}


def write(seconds: str) -> dict[str, Any]:
    with bucket_directory() as at:
        for number in range(int(seconds)):
            Path(at, str(number)).write_text("text")
            if number == 0:
                print("writing", flush=True)
            time.sleep(1)
    return {}


PROBES: list[Callable[..., dict[str, Any]]] = [
    *(survey, smi, driver_parts, control, extra, mps, homes, cuda, compat),
    *(driver_status, xids, indices, affinity, torch, vllm),
    *(links, connect, nccl, unresolved, ray),
    *(bucket, copy, large, write),
]

if __name__ == "__main__":
    probe = {function.__name__: function for function in PROBES}[sys.argv[1]]
    print(f"gpu-check result: {json.dumps(probe(*sys.argv[2:]))}", flush=True)
