"""Turns this VM into a node. Runs as root in every boot, and every step is safe to repeat."""

# ruff: noqa: UP035

import ast
import contextlib
import hashlib
import json
import os
import platform
import re
import socket
import ssl
import subprocess
import sys
import time
import urllib.request
from http.client import HTTPException
from typing import Any, Callable, TypeVar
from urllib.error import HTTPError

from local_disks import use_local_disks
from vm import (
    CONFIG,
    INSTANCE,
    MARK,
    PAUSE_S,
    ROOT,
    SETTINGS,
    UNITS,
    Retry,
    address_from_vm,
    find_key,
    network_hint,
    operator_toml,
    read,
    run,
    say,
    split,
    write,
)

T = TypeVar("T")
PROGRAM = ROOT / "usr/local/bin/yard"
STARTED = SETTINGS.with_name("started")
JOINED = ROOT / "var/lib/yard/joined"
PROGRAM_BYTES_MAX = 1 << 30
# At most this many lines of the agent reach the console in ten minutes.
LINES_MAX = 100
POWER_OFF_COMMAND = ["systemctl", "poweroff"]
# The agent has the same default.
POWER_OFF_AFTER_MS = 3_600_000


class Fatal(Exception):
    """This VM cannot become a node."""


def retry(step: Callable[[], T]) -> T:
    """Never gives up: the cluster replaces a machine that does not join in time."""
    pause = 1
    while True:
        try:
            return step()
        except (Retry, OSError) as error:
            say(f"error: {error}; retrying in {pause} s")
        power_off_if_due()
        time.sleep(pause)
        pause = min(2 * pause, 15)


def agent_setting(key: str, default: Any) -> Any:
    """A number or a list of strings from the operator's agent.toml. Python 3.6 cannot read TOML."""
    text = operator_toml()
    found = find_key(key, text)
    lines = text[found.end() :].splitlines() if found else []
    for count in range(1, len(lines) + 1):
        with contextlib.suppress(SyntaxError, ValueError):
            return ast.literal_eval("\n".join(lines[:count]))
    return default


def power_off_if_due() -> bool:
    """Nothing deletes a VM whose cluster is gone. Returns whether the time is still to come."""
    command = agent_setting("power_off_command", POWER_OFF_COMMAND)
    if JOINED.exists() or not command:
        return False
    after_s = agent_setting("power_off_after_ms", POWER_OFF_AFTER_MS) / 1000
    if time.monotonic() - float(read(STARTED)) < after_s:
        return True
    say(f"powering off: this VM has not joined the cluster within {after_s:.0f} s")
    try:
        run(*command)
    except (Retry, OSError) as error:
        say(f"error: cannot power off: {error}")
    return False


def reachable(server: str) -> str:
    address = address_from_vm(server)
    if not address:
        say(f"warning: the coordinator has the loopback address {server}, unreachable from a VM")
    return address or server


def own_address(servers: Any) -> str:
    """The source address of the route to a coordinator. Sends no packet."""
    errors = []
    for server in servers:
        host, port = split(server)
        try:
            family, kind, _, _, to = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, kind) as probe:
                probe.connect(to)
                return str(probe.getsockname()[0])
        except OSError as error:
            errors.append(f"{server}: {error}")
    raise Retry("no route to a coordinator: " + "; ".join(errors))


def add_host(name: str, address: str) -> None:
    hosts = ROOT / "etc/hosts"
    kept = [line for line in read(hosts).splitlines() if name not in line.split()]
    if not any("localhost" in line.split() for line in kept):
        kept.insert(0, "127.0.0.1 localhost")
    write(hosts, "\n".join(kept) + f"\n{address} {name}\n")


def copy(source: Any, target: Any = None) -> str:
    """Returns the SHA-256 of the bytes."""
    digest, size = hashlib.sha256(), 0
    while True:
        piece = source.read(1 << 20)
        if not piece:
            return digest.hexdigest()
        size += len(piece)
        if size > PROGRAM_BYTES_MAX:
            raise Retry(f"the program exceeds {PROGRAM_BYTES_MAX} bytes")
        digest.update(piece)
        if target:
            target.write(piece)


def download(urls: Any, sha256: str, is_cluster: bool) -> None:
    if PROGRAM.exists():
        with PROGRAM.open("rb") as file:
            if copy(file) == sha256:
                return
    # The digest authenticates the program, and the request contains no secret.
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    proxy = urllib.request.ProxyHandler({} if is_cluster else None)
    opener = urllib.request.build_opener(proxy, urllib.request.HTTPSHandler(context=tls))
    PROGRAM.parent.mkdir(parents=True, exist_ok=True)
    new = PROGRAM.with_name(".yard.download")
    for url in urls:
        # A query may contain a signature.
        shown = url.partition("?")[0]
        say(f"downloading {shown}")
        try:
            with opener.open(url, timeout=30) as source, new.open("wb") as target:
                found = copy(source, target)
                target.flush()
                os.fsync(target.fileno())
            if found != sha256:
                raise Retry(f"wrong digest: expected SHA-256 {sha256}, found {found}")
        except (Retry, OSError, HTTPException) as error:
            body = error.read(200) if isinstance(error, HTTPError) else b""
            say(f"error: cannot download {shown}: {error} {body.decode('ascii', 'ignore')}".strip())
            continue
        new.chmod(0o755)
        new.replace(PROGRAM)
        say("the digest is correct")
        return
    raise Retry("cannot download the yard program")


def check_program() -> None:
    machine = platform.machine()
    fix = f"set [first_boot.programs.{machine}] in the provider's configuration"
    with PROGRAM.open("rb") as ours, open(sys.executable, "rb") as native:
        head = ours.read(20)
        # Bytes 18 and 19 of an ELF file name its architecture.
        if head.startswith(b"\x7fELF") and head[18:] != native.read(20)[18:]:
            raise Fatal(f"the yard program is not built for this VM's {machine} CPU; {fix}")
    try:
        run(str(PROGRAM), "--version")
    except (Retry, OSError) as error:
        libc = " ".join(platform.libc_ver()).strip() or "no glibc"
        problem = f"the yard program does not run on this image, which has {libc}: {error}"
        raise Fatal(f"{problem}; use a newer image, or {fix}") from None


def configure(settings: Any, address: str) -> None:
    image = CONFIG.with_name("agent.toml.image")
    if CONFIG.exists() and not read(CONFIG).startswith(MARK):
        CONFIG.replace(image)
    if settings["agent_toml"] and image.exists():
        say("the provider's agent_toml replaces the image's agent.toml")
    rest = operator_toml()
    keys = {
        "address": address,
        "create_accounts": settings["create_accounts"],
        "reboot_command": ["systemctl", "reboot"],
        "power_off_command": POWER_OFF_COMMAND,
    }
    if settings["cloud"]:
        keys["cloud"] = settings["cloud"]
    unset = [key for key in keys if not find_key(key, rest)]
    write(CONFIG, MARK + "".join(f"{key} = {json.dumps(keys[key])}\n" for key in unset) + rest)


def join(settings: Any) -> None:
    name = settings["name"]
    # cloud-init may have written the file again since bootcmd made it private.
    with contextlib.suppress(FileNotFoundError):
        INSTANCE.chmod(0o600)
    servers = [reachable(server) for server in settings["servers"]]
    address = network_hint("yard_address") or retry(lambda: own_address(servers))
    say(f"this is {name} at {address}")
    add_host(name, address)
    say(retry(lambda: use_local_disks(settings["local_disks"])))
    if JOINED.exists():
        say("already joined")
        return
    other = settings["programs"].get(platform.machine())
    urls = [other["url"]] if other else [f"https://{at}{settings['path']}" for at in servers]
    retry(lambda: download(urls, (other or settings)["sha256"], not other))
    check_program()
    configure(settings, address)
    if (UNITS / "yard-agent.service").exists():
        # After a reboot right after the join, the agent holds the lock that a join needs.
        retry(lambda: run("systemctl", "stop", "yard-agent"))
    say("installing the agent")
    retry(lambda: run(str(PROGRAM), "agent", "install"))
    # The operator's text may contain credentials, such as those of a proxy.
    CONFIG.chmod(0o600)
    # Coordinators do not serve the program to a machine that has joined.
    retry(lambda: run("sync", "--file-system", str(PROGRAM), str(UNITS)))
    say("joining the cluster at " + ", ".join(servers))
    argv = [str(PROGRAM), "agent", "join", ",".join(servers), "-", "--name", name]
    retry(lambda: run(*argv, "--patience", "15s", secret=settings["token"]))
    write(JOINED, "")
    say("joined; starting the agent")


def relay_agent_log() -> None:
    """Copies the agent's warnings, errors and setup progress to the console."""
    argv = ["journalctl", "--boot", "--follow", "--lines=1000", "--output=cat", "-u", "yard-agent"]
    since, count = time.monotonic(), 0
    for raw in subprocess.Popen(argv, stdout=subprocess.PIPE).stdout or []:
        line = raw.decode("ascii", "ignore").rstrip()
        if re.match(r"\S+ +(INFO|DEBUG|TRACE) (?!.*(pool setup|agent started))", line):
            continue
        if time.monotonic() - since > 600:
            since, count = time.monotonic(), 0
        count += 1
        if count <= LINES_MAX:
            say("agent: " + line[:1500])
        elif count == LINES_MAX + 1:
            say("agent: omitting further lines for up to 10 minutes")


def main() -> None:
    os.umask(0o022)
    # The file outlives a restart of this script, but not a reboot.
    if not STARTED.exists():
        write(STARTED, str(time.monotonic()))
    try:
        join(json.loads(read(SETTINGS)))
    except Fatal as error:
        say(f"error: {error}")
        while power_off_if_due():
            time.sleep(1)
        sys.exit(78)
    retry(lambda: run("systemctl", "start", "--no-block", "yard-agent"))
    # On a small VM, journalctl would delay the first job. It also prints the earlier lines.
    time.sleep(PAUSE_S)
    relay_agent_log()


main()
