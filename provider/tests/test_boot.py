"""The fake Azure boots real VMs in QEMU from the first-boot data that it receives."""

import json
import os
import subprocess
import time
from email.utils import formatdate

import pytest
from harness import shown, until, yard

BOOT_TIMEOUT = 1200


@pytest.fixture
def vms(cloud, tmp_path):
    processes = {}

    def boot(name, user_data):
        (seed := tmp_path / name).mkdir()
        (seed / "user-data").write_text(user_data)
        # The coordinator listens on loopback, which has this address in the VM.
        (seed / "meta-data").write_text(
            json.dumps({"instance-id": name, "yard_hypervisor": "10.0.2.2"})
        )
        line = f"""qemu-system-x86_64 -machine q35 -cpu Westmere -m 1024 -nodefaults -display none
            -device virtio-rng-pci -serial file:{seed}.log
            -drive if=none,id=root,file={os.environ["YARD_VM_IMAGE"]},format=raw,snapshot=on
            -device virtio-blk-pci,drive=root,bootindex=0
            -blockdev vvfat,node-name=seed,dir={seed},label=cidata,read-only=on
            -device virtio-blk-pci,drive=seed
            -netdev user,id=nat,ipv6=off -device virtio-net-pci,netdev=nat,romfile="""
        processes[name] = subprocess.Popen(line.split())

    def power_off(name):
        processes[name].kill()
        processes[name].wait()

    cloud.boot, cloud.power_off = boot, power_off
    yield processes
    for name in processes:
        power_off(name)
        print((tmp_path / f"{name}.log").read_text(errors="replace")[-3000:])


@pytest.mark.slow
def test_an_azure_spot_vm_joins_sees_its_eviction_and_is_replaced(vms, provider, cloud, tmp_path):
    provider.start(
        "--shape Standard_D2s_v5 --spot --max 1 --create-accounts --deny-networks 10.0.2.2"
    )
    script = f"""(: >/dev/tcp/10.0.2.2/{cloud.server.server_port}) 2>&1
        trap 'echo noticed; exit 1' TERM
        echo started; [ $YARD_ATTEMPT = 1 ] && sleep 1000 & wait
        hostname >$YARD_OUTPUT_MODEL/host"""
    job = {
        "name": "evicted",
        "pool": provider.name,
        "workdir": "/",
        "command": script,
        "outputs": ["model"],
    }
    (tmp_path / "job.json").write_text(json.dumps(job | {"resources": {"memory": "128MiB"}}))
    yard(f"submit {tmp_path}/job.json")
    until(lambda: time.sleep(2) or shown("show evicted")["state"] == "Running", BOOT_TIMEOUT)
    until(lambda: "started" in yard("logs evicted"))
    assert "Operation not permitted" in yard("logs evicted")
    [first] = vms
    event = {
        "EventId": "1",
        "EventType": "Preempt",
        "EventStatus": "Scheduled",
        "Resources": [first],
    }
    cloud.events = [event | {"NotBefore": formatdate(time.time() + 30, usegmt=True)}]
    until(lambda: "noticed" in yard("logs evicted --attempt 1"))
    with cloud.lock:
        cloud.events = []
        cloud.evict(first)
    yard("wait evicted", timeout=BOOT_TIMEOUT)
    provider.empty()
    assert [first, yard("files cat evicted:model/host").split()[0]] == list(vms)
    assert all(it.poll() is not None for it in vms.values())
