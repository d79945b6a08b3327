"""Hosts that move, are reinstalled or cloned, and administrators who come and go."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from lab import NODES, Lab, assert_same

pytestmark = pytest.mark.slow


def disk_of(host: str) -> Path:
    return Path(os.environ["YARD_LAB"]) / host / "upper"


def move(lab: Lab, addresses: dict[str, str]) -> None:
    """Boots hosts again with new addresses, which the laptop resolves."""
    for host in addresses:
        lab.control("off", host)
    for host, address in addresses.items():
        (disk_of(host).parent / "address").write_text(address + "\n")
        lab.control("on", host)
        lab.root("laptop", f"sed -i 's/.* {host}$/{address} {host}/' /etc/hosts")


def reimage(lab: Lab, host: str, source: str | None = None) -> None:
    """Gives a host an empty disk, or a copy of another host's."""
    lab.control("off", host)
    shutil.rmtree(disk_of(host))
    if source:
        lab.control("off", source)
        subprocess.run(["cp", "-a", disk_of(source), disk_of(host)], check=True)
        lab.control("on", source)
    lab.control("on", host)
    lab.laptop(f"ssh-keygen -R {host}")


def deploy_as_planned(lab: Lab, *changes: str) -> None:
    """A dry run names the changes, one run makes them, and the next one has nothing to do."""
    plan = lab.deploy("--dry-run")
    for change in changes:
        assert change in plan
    lab.deploy()
    assert "nothing needs to change" in lab.deploy("--dry-run")


def test_one_run_repairs_a_reinstalled_host_and_then_new_addresses(lab: Lab) -> None:
    lab.up("n1 n2 n3")
    lab.write("ssh: { user: ubuntu }\nhosts: [n1, n2, n3]\ncoordinators: 3")
    lab.deploy()
    lab.laptop("yard submit --workdir / --set 'place.only_nodes=[n2]' -- sleep 1000")
    lab.laptop("until yard ls --state running -o name | grep -q .; do sleep 0.2; done")

    reimage(lab, "n2")
    move(lab, {"n3": "10.63.0.33"})
    plan = lab.deploy("--dry-run")
    assert "move the coordinator on n3 from 10.63.0.13 to 10.63.0.33:7100" in plan
    assert "removing the old node n2" in lab.deploy()
    assert lab.voters() == ["10.63.0.11:7100", "10.63.0.12:7100", "10.63.0.33:7100"]
    lab.laptop("yard cancel --yes $(yard ls --state queued,preparing,running -o name)")

    move(lab, {"n1": "10.63.0.41", "n2": "10.63.0.42", "n3": "10.63.0.43"})
    lab.deploy()
    assert "nothing needs to change" in lab.deploy("--dry-run")
    assert lab.voters() == [f"10.63.0.4{number}:7100" for number in "123"]
    lab.run_on(NODES)


def test_a_clone_is_refused_and_the_only_coordinator_moves(lab: Lab) -> None:
    lab.up("n1 n2 n3")
    lab.write("ssh: { user: ubuntu }\nhosts: [n1, n2]")
    lab.deploy()

    reimage(lab, "n3", source="n2")
    lab.write("ssh: { user: ubuntu }\nhosts: [n1, n2, n3]")
    output = lab.deploy(code=1)
    assert "n2, n3: these hosts are clones" in output
    command = output.split("on n3, run `sudo ")[1].split("`")[0]
    lab.root("n3", f"{command} --yes")
    move(lab, {"n1": "10.63.0.31"})
    deploy_as_planned(lab, "move the coordinator on n1", "install the agent on n3")
    if lab.items("node")["n2"]["cordoned"]:
        lab.laptop("yard node undrain n2")
    # The ranks print their host names, and the clone still has that of n2.
    lab.root("n3", "hostname n3")
    lab.run_on(NODES)

    reimage(lab, "n3")
    deploy_as_planned(lab, "remove the old node n3")
    assert lab.node_states() == dict.fromkeys(NODES, "Up")


def test_each_administrator_keeps_their_name_and_a_demotion_lasts(lab: Lab) -> None:
    lab.up("n1")
    lab.write("Host n1\n  ProxyJump nowhere.invalid\n", ".ssh/config")
    hosts = "hosts: [{ host: ubuntu@n1, jump: none }]\ncreate_accounts: true\n"
    lab.write(hosts, "first.yaml")
    lab.deploy(file="first.yaml")
    lab.write(hosts + "admin: [ann, cy]")
    assert "ubuntu: this user is an administrator, but the file" in lab.deploy()

    lab.laptop("yard user invite cy | yard login n1:7100 - --name mine; yard user disable ubuntu")
    lab.laptop("yard user set ann --role user")
    lab.write(hosts + "admin: ann\nusers: [ben]")
    assert "yard user set ann --role admin" in lab.deploy()
    assert lab.get("user show")["name"] == "cy"
    assert [grant["role"] for grant in lab.get("user show ann")["grants"]] == ["User"]
    assert "ben" in lab.laptop("yard audit --user cy")
    assert lab.get("audit --user ann")["items"] == []

    lab.laptop("yard user disable ann")
    assert "stays disabled" in lab.deploy()
    # Ann's own laptop gets no login as another administrator.
    lab.laptop("yard config rm mine")
    assert "you are not logged in" in lab.deploy()
    assert [context["name"] for context in lab.get("config contexts")["items"]] == ["first"]


def test_the_configured_disk_is_checked_and_never_replaced_while_it_is_missing(lab: Lab) -> None:
    lab.up("n1")
    lab.root("n1", "mkdir /data /disk /var/lib/yard; mount -t tmpfs -o size=20m tmpfs /data")
    lab.write(
        "hosts: [{ host: ubuntu@n1, agent: { config: { directory: /data/agent } } }]\n"
        "agent: { config: { directory: /srv/yard } }"
    )
    assert "/data/agent has only 20 MiB" in lab.deploy(code=1)
    lab.root("n1", "umount /data; echo /disk /data none bind,nofail 0 0 >>/etc/fstab")
    assert "sudo mount /data" in lab.deploy(code=1)
    lab.root("n1", "mount /data")
    lab.deploy()
    node_id = lab.items("node")["n1"]["id"]

    lab.root("n1", "systemctl stop yard-agent; umount --lazy /data")
    before = lab.snapshot(["n1"])
    assert "sudo mount /data" in lab.deploy(code=1)
    assert_same(lab.snapshot(["n1"]), before)
    lab.root("n1", ": >/etc/fstab")
    assert "/data/agent is missing" in lab.deploy(code=1)

    # The disk survives, but the agent's installation does not.
    lab.root("n1", "mount --bind /disk /data; rm /etc/yard/agent.toml")
    lab.root("n1", "rm /etc/systemd/system/yard-agent.service /var/lib/yard/deploy/applied/agent*")
    setting = lab.deploy(code=1).split("to keep it, write `")[1].split("`")[0]
    lab.root("n1", "cat >/etc/yard/agent.toml", setting)
    lab.deploy()
    assert lab.items("node")["n1"]["id"] == node_id
    lab.run_on(["n1"])
