"""The example's cloud, with a ledger of all changes, foreign VMs, unreliable lists, and faults.

The test writes `fault.json` to have one process killed during the next matching call.
"""

import fcntl
import hashlib
import json
import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[4] / "examples/provider"))
import provider

Json = dict[str, Any]
ROOT = Path(sys.argv[1])
HANG = 'read -r go || exit; echo hanging; while [ -e "$3" ]; do sleep 1; done'


def boot_script(vm: Path) -> str:
    """The machines of the pools `hang...` boot only after a reboot."""
    first_boot = not (vm / "process").exists()
    return HANG if first_boot and vm.name.startswith("hang") else str(provider.BOOT)


def claim_fault(call: str) -> Json | None:
    try:
        fault: Json = json.loads((ROOT / "fault.json").read_text())
        if fault["call"] != call:
            return None
        (ROOT / "fault.json").rename(ROOT / "fault.claimed")
    except FileNotFoundError:
        return None
    return fault


def strike(fault: Json) -> None:
    """Kills the victim. If that is another process, this call continues after a delay."""
    if fault["pid"] is None:
        (ROOT / "fault.struck").touch()
        (ROOT / "fault.done").touch()
    os.kill(fault["pid"] or os.getpid(), signal.SIGKILL)
    (ROOT / "fault.struck").touch()
    time.sleep(fault["delay_ms"] / 1000)
    deadline = time.monotonic() + 120
    while fault["late"] and not (ROOT / "fault.release").exists():
        if time.monotonic() > deadline or not ROOT.exists():
            sys.exit("the late call was never released")
        time.sleep(0.05)


def serve(raw: bytes, request: Json, late: bool) -> Json:
    cloud = provider.Cloud(ROOT, sys.argv[2])
    cloud.boot_script = boot_script  # type: ignore[method-assign,unused-ignore]
    call = request["call"]
    if call == "list":
        (ROOT / request["cluster"] / "stranger").mkdir(parents=True, exist_ok=True)
        stale = ROOT / "next-list-is-empty"
        if stale.exists():
            stale.unlink()
            return {"version": 1, "result": {"vms": []}}
        stale.touch()
    if call not in ("create", "delete", "reboot"):
        return dict(provider.respond(cloud, request))
    if call == "create":
        (ROOT / "other-cluster" / request["name"]).mkdir(parents=True, exist_ok=True)
    existed = cloud.path(request).exists()
    response = dict(provider.respond(cloud, request))
    entry = {key: request.get(key) for key in ("call", "cluster", "name", "pool")}
    entry |= {"existed": existed, "exists": cloud.path(request).exists(), "late": late}
    entry |= {"digest": hashlib.sha256(raw).hexdigest()}
    with (ROOT / "ledger.jsonl").open("a") as ledger:
        ledger.write(json.dumps(entry) + "\n")
    return response


def main() -> None:
    os.umask(0o077)
    raw = sys.stdin.buffer.read()
    request = json.loads(raw)
    fault = claim_fault(request["call"])
    if fault and fault["before"]:
        strike(fault)
    with (ROOT / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        response = serve(raw, request, late=bool(fault and fault["late"]))
    if fault and not fault["before"]:
        strike(fault)
    if fault:
        (ROOT / "fault.done").touch()
    json.dump(response, sys.stdout)


main()
