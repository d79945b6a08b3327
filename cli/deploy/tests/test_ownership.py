"""Directories that also have foreign files, disks that mount late, and `--destroy` of a part."""

from pathlib import Path

import pytest
from lab import Lab, assert_same, wait_until
from programs import rebuilt

# Files of another user, 60 days old, whose names resemble those of the daemons.
PLANT = """\
for directory in {directories}; do
  for path in datasets/a home/bea/thesis.tex data/set.csv tls.key logs/2025/keep \
      logs/2026/app.log logs/2026/01/a logs/2026/12.24/a trash/old/a trash/2026/a \
      cache/pip/http/a/b jobs/2026/12-24/a checkpoints/best.pt volumes/db/a trees/oak/a \
      setup/run.sh outputs/a identity/passport; do
    mkdir -p "$(dirname "$directory/$path")"
    echo foreign >"$directory/$path"
    chown 1234:1234 "$directory/$path"
    touch -d '60 days ago' "$directory/$path" "$(dirname "$directory/$path")"
  done
done
"""
LIST_FOREIGN = r"""find /data /srv /var/backups/yard -user 1234 -type f -printf '%p %m %s\n' | sort
find /data /srv \( -name datasets -o -name old -o -name 2026 \) -printf '%p %u %m\n' | sort"""
DIRECTORIES = "/data /srv/coordinator /srv/keys /srv/portal /srv/provider /srv"
CLUSTER_FILE = """\
ssh: { user: ubuntu }
hosts: [{ host: head, roles: [coordinator, agent, portal, provider] }]
coordinator: { config: { folder: /srv/coordinator, keys: /srv/keys } }
agent: { config: { directory: /data } }
portal: { config: { directory: /srv/portal } }
provider: { config: { driver: local, directory: /srv/provider } }
"""
RUN = "timeout 120 yard run --workdir / --"


@pytest.mark.slow
def test_foreign_files_survive_an_upgrade_a_full_disk_and_destroy(lab: Lab, tmp_path: Path) -> None:
    lab.up("head")
    lab.root("head", "mkdir -p /data /var/backups/yard; mount -t tmpfs -o size=8g,mode=755 d /data")
    lab.root("head", "mkdir -p /data/datasets /data/logs/2026 /data/trash")
    lab.root("head", "chown ubuntu /data/trash")
    lab.write(CLUSTER_FILE)
    lab.root("head", "cp /bin/true /usr/local/bin/py-spy")
    before = lab.snapshot(lab.hosts)
    assert "agent.config.directory" in lab.deploy("--dry-run", code=1)
    assert "/data/logs, /data/trash, which Trainyard did not create" in lab.deploy(code=1)
    assert_same(lab.snapshot(lab.hosts), before)
    lab.root("head", "rmdir /data/logs/2026 /data/logs /data/trash")
    lab.deploy()
    lab.laptop(f"echo x | yard secret set --workspace=default s; {RUN} echo hello")

    lab.root("head", PLANT.format(directories=f"{DIRECTORIES} /var/backups/yard"))
    foreign = lab.root("head", LIST_FOREIGN)
    lab.put("laptop", rebuilt(lab.program, tmp_path / "yard"), "/usr/local/bin/yard")
    lab.deploy()
    lab.laptop("yard wait $(yard submit --workdir / -- head -c 40000000 /dev/zero)")
    lab.root("head", "mount -o remount,size=256m /data")
    big_log = lab.root("head", "find /data/logs -size +30M").strip()
    lab.root("head", "cat /dev/zero >/data/filler || true")
    wait_until("the full disk is cleaned", lambda: not lab.root("head", f"ls {big_log} || true"))
    lab.root("head", "rm /data/filler")
    assert lab.root("head", LIST_FOREIGN) == foreign

    listing = lab.deploy("--destroy", "--dry-run")
    for line in ["delete  /data/store", "keep    /data/datasets", "keep    /srv/keys/tls.key"]:
        assert line in listing
    output = lab.deploy("--destroy", "--yes")
    assert "kept    /data/logs/2026" in output and "the cluster is destroyed" in output
    assert lab.root("head", LIST_FOREIGN) == foreign
    assert lab.root("head", "find /data /srv ! -type d ! -user 1234; ls /etc/yard || true") == ""
    lab.root("head", "cmp /bin/true /usr/local/bin/py-spy")


@pytest.mark.slow
def test_a_key_directory_with_foreign_files_keeps_its_owner(lab: Lab, program: Path) -> None:
    lab.up("head")
    lab.put("head", program, "/usr/local/bin/yard")
    lab.root("head", "install -d -m 700 /srv/keys /etc/yard; touch /srv/keys/tls.key")
    lab.root("head", """echo 'keys = "/srv/keys"' >/etc/yard/coordinator.toml""")
    assert "/srv/keys/tls.key" in lab.root("head", "! yard coordinator install 2>&1")
    lab.root("head", "yard coordinator uninstall --purge --yes")
    assert lab.root("head", "stat -c %U /srv/keys /srv/keys/tls.key") == "root\nroot\n"


@pytest.mark.slow
def test_the_purge_script_of_the_package_keeps_foreign_files(lab: Lab) -> None:
    lab.up("head")
    lab.root("head", "mkdir /usr/libexec/trainyard; ln -s ../libexec/trainyard/yard /usr/bin/yard")
    lab.put("head", lab.program, "/usr/libexec/trainyard/yard")
    lab.put("head", Path(__file__).parents[3] / "packaging/deb/postrm", "/opt/postrm")
    lab.root("head", "yard package files /opt; cp /opt/units/* /usr/lib/systemd/system")
    lab.root("head", "yard package configure; yard coordinator init 127.0.0.1:7100")
    lab.root("head", "systemctl start yard-coordinator; timeout 60 yard node invite >/opt/token")
    lab.root("head", "yard agent join 127.0.0.1:7100 - </opt/token; systemctl start yard-agent")
    lab.root("head", PLANT.format(directories="/var/lib/yard/*/ /var/lib/yard"))
    foreign = lab.root("head", "find /var/lib/yard -user 1234 ! -type d")
    lab.root("head", "DPKG_MAINTSCRIPT_NAME=prerm yard package remove; bash /opt/postrm purge")
    assert lab.root("head", "find /var/lib/yard ! -type d; ls /etc/yard || true") == foreign


LATE_DISKS = """\
mkdir -p /data /keys /disks/data /disks/keys
cat >/etc/systemd/system/slow-disk.service <<END
[Unit]
DefaultDependencies=no
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sleep 8
END
echo /disks/data /data none bind,nofail,x-systemd.requires=slow-disk.service >>/etc/fstab
mount --bind /disks/data /data
mount --bind /disks/keys /keys
"""
LATE_DISKS_FILE = """\
ssh: { user: ubuntu }
hosts: [head]
coordinator: { config: { folder: /data/yard/coordinator, keys: /keys/yard } }
agent: { config: { directory: /data/yard/agent } }
"""


@pytest.mark.slow
def test_daemons_wait_for_their_disks(lab: Lab) -> None:
    lab.up("head")
    lab.root("head", LATE_DISKS)
    lab.write(LATE_DISKS_FILE)
    lab.deploy()
    lab.control("off", "head")
    lab.control("on", "head")

    # The key disk is not in fstab, like one that a script mounts.
    journal = "journalctl --boot --unit yard-coordinator --unit yard-agent"
    wait_until("the wait is logged", lambda: "waiting for /keys/yard" in lab.root("head", journal))
    assert "waiting for /data" not in lab.root("head", journal)
    lab.root("head", "mount --bind /disks/keys /keys")
    wait_until("both daemons run", lambda: len(lab.daemons("head")) == 2)
    lab.run_on(["head"])


@pytest.mark.slow
def test_destroying_one_node_keeps_the_cluster_and_the_logins(lab: Lab) -> None:
    lab.up("head n1")
    lab.write("hosts: [ubuntu@head, ubuntu@n1]")
    lab.deploy()
    lab.write("hosts: [ubuntu@n1]", "part.yaml")
    output = lab.deploy("--destroy", "--yes", "--force", file="part.yaml")
    assert "removed Trainyard from n1" in output and "is destroyed" not in output
    assert lab.daemons("n1") == {}
    assert lab.node_states()["head"] == "Up"
