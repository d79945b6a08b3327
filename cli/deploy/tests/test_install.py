"""First deployments, their repetition, and `--destroy`."""

import pytest
from lab import (
    COORDINATORS,
    NODES,
    SIX_HOSTS,
    SIX_HOSTS_FILE,
    SIX_HOSTS_LAB,
    Lab,
    assert_same,
    wait_until,
)

SERVICES_FILE = """\
ssh: { user: ubuntu }
hosts:
  - { host: head, roles: [coordinator, portal, provider] }
  - { host: n1, name: first, labels: { rack: a } }
admin: ann
users: [ben, { name: cy, account: cy.lee, uid: 2003 }]
create_accounts: true
provider: { config: { driver: local } }
pools:
  burst: { provider: local, shape: 1cpu-512mb, min: 1, max: 2 }
"""


def test_one_command_installs_a_cluster_and_its_repetition_changes_nothing(lab: Lab) -> None:
    lab.up("n1 n2 --private n3")
    lab.root("n1", f"echo {lab.address('n3')} n3 >>/etc/hosts")
    hosts = "[ubuntu@n1, ubuntu@n2, { host: ubuntu@n3, jump: ubuntu@n1 }]"
    lab.write(f"hosts: {hosts}\ncoordinators: 3")
    lab.deploy()
    assert len(lab.voters()) == 3
    lab.run_on(NODES)
    assert "n3" in lab.root("n2", "yard coordinator login; yard node ls")
    before = lab.snapshot(NODES)

    lab.deploy()
    assert_same(lab.snapshot(NODES), before)


@pytest.mark.slow
def test_one_command_installs_six_hosts_and_another_adds_one(lab: Lab) -> None:
    lab.up(f"{SIX_HOSTS_LAB} n4")
    lab.write(SIX_HOSTS_FILE)
    lab.deploy()
    assert lab.voters() == [f"{lab.address(host)}:7100" for host in COORDINATORS]
    assert lab.node_states() == dict.fromkeys(NODES, "Up")
    lab.run_on(NODES)
    before = lab.snapshot(SIX_HOSTS)

    lab.deploy()
    assert_same(lab.snapshot(SIX_HOSTS), before)

    lab.write(SIX_HOSTS_FILE + "  - { host: n4, jump: ubuntu@jump }\n")
    lab.deploy()
    lab.run_on([*NODES, "n4"])
    assert_same(lab.snapshot(SIX_HOSTS), before)


@pytest.mark.slow
def test_a_plain_list_from_windows_gives_a_cluster_that_survives_a_power_cut(lab: Lab) -> None:
    lab.up("n1 n2 n3")
    lab.root("n2", "echo Port 2222 >/etc/ssh/sshd_config.d/port.conf; systemctl restart ssh")
    lab.write("Host n1\n  User ubuntu\n", ".ssh/config")
    lab.write(f"\ufeffn1\r\nubuntu@n2:2222\r\n\r\nubuntu@{lab.address('n3')}\r\n", "hosts.txt")
    lab.deploy(file="hosts.txt")
    lab.run_on(NODES)

    lab.control("off", "n1")
    lab.control("on", "n1")
    lab.run_on(NODES)


@pytest.mark.slow
def test_a_dry_run_reports_all_problems_and_changes_nothing(lab: Lab) -> None:
    hosts = ["busy", "nosudo", "nokey", "readonly", "fine"]
    lab.up(" ".join([*hosts, "off"]))
    lab.root("busy", "systemd-run python3 -m http.server 7100 --directory /srv")
    wait_until("the port is taken", lambda: lab.root("busy", "ss -Hltn sport 7100"))
    lab.root("nosudo", "rm /etc/sudoers.d/ubuntu")
    lab.root("nokey", "rm ~ubuntu/.ssh/authorized_keys")
    lab.root("readonly", "mount --bind -o ro /usr/local /usr/local")
    lab.control("off", "off")
    lab.write(f"ssh: {{ user: ubuntu }}\nusers: [ben]\nhosts: [{', '.join(hosts)}, 'off', typo]")
    before = lab.snapshot(hosts)
    causes = {
        "busy": "7100",
        "nosudo": "sudo",
        "nokey": "Permission denied",
        "readonly": "read-only",
        "fine": "ben",
        "off": "connect",
        "typo": "resolve",
    }
    for flags in ["--dry-run"], []:
        lines = lab.deploy(*flags, code=1).splitlines()
        for host, cause in causes.items():
            assert any(host in line and cause in line.replace(host, "") for line in lines), host
        assert_same(lab.snapshot(hosts), before)

    lab.write("hosts: [ubuntu@fine]")
    lab.deploy("--dry-run")
    assert_same(lab.snapshot(hosts), before)


@pytest.mark.slow
def test_the_login_uses_a_tunnel_if_only_ssh_is_open(lab: Lab) -> None:
    lab.up("jump --private n1 n2")
    lab.control("block", "7100")
    lab.write("ssh: { user: ubuntu, jump: ubuntu@jump }\nhosts: [n1, n2]")
    lab.deploy()
    lab.run_on(["n1", "n2"])
    assert "ran-on-n2" in lab.laptop("yard logs last")

    # The login outlives all SSH connections of the deployment.
    lab.control("off", "laptop")
    lab.control("on", "laptop")
    lab.run_on(["n1", "n2"])


@pytest.mark.slow
def test_services_and_pools_are_installed_destroyed_and_installed_again(lab: Lab) -> None:
    lab.up("head n1")
    lab.control("block", "7100")
    lab.write(SERVICES_FILE)
    lab.root("n1", "cd /home && mkdir cy.lee")
    assert "belongs to UID 0" in lab.deploy(code=1)
    lab.root("n1", "cd /home && rmdir cy.lee")
    lab.deploy()
    check_services(lab)
    before = lab.snapshot(lab.hosts)
    lab.deploy()
    assert_same(lab.snapshot(lab.hosts), before)

    assert "--yes" in lab.deploy("--destroy", code=1)
    assert_same(lab.snapshot(lab.hosts), before)

    (machine,) = lab.items("machine")
    list_files = "find /etc/yard /etc/systemd /usr/local/bin ! -type d 2>/dev/null || true"
    installed = set(lab.root("head", list_files).split())
    listing = lab.deploy("--destroy", "--yes").split()
    assert installed - set(lab.root("head", list_files).split()) - set(listing) == set()
    journal = lab.root("head", "journalctl --unit yard-provider").splitlines()
    assert any("deletion confirmed" in line and machine in line for line in journal)
    for host in lab.hosts:
        assert lab.root(host, "systemctl list-units --all --no-legend 'yard*'") == ""
        assert "yard" not in lab.root(host, "ps -e -o args")
        assert lab.root(host, "find /run -maxdepth 1 -name 'yard-*'") == ""
        assert [line for line in lab.files(host) if "yard" in line] == []
    lab.deploy("--destroy", "--yes")

    lab.deploy()
    check_services(lab)


def check_services(lab: Lab) -> None:
    accounts = {name: user["unix"] for name, user in lab.items("user").items()}
    assert accounts == {"ann": "ann", "ben": "ben", "cy": "cy.lee"}
    assert lab.root("n1", "id -u cy.lee") == "2003\n"
    assert lab.items("node")["first"]["labels"] == {"rack": "a"}
    run = "timeout 120 yard run --workdir /"
    assert lab.laptop(f"{run} --pool default -- id -un") == "ann\n"
    # Machines of the local driver run jobs only under the provider's account.
    lab.laptop("yard user set ann --unix yard-provider")
    assert lab.laptop(f"{run} --pool burst -- hostname") == "head\n"
    lab.laptop("yard user set ann --unix ann")
    lab.laptop("curl --fail --silent --show-error --insecure https://head:8443/healthz")
