"""Scheduled backups, their key, the backups before upgrades, and the manual's restore by hand."""

import re
from pathlib import Path

import programs
import pytest
from lab import Lab, wait_until

pytestmark = pytest.mark.slow

MANUAL = Path(__file__).parents[3] / "docs/operating/backup.md"
CLUSTER_FILE = "hosts: [ubuntu@c1, ubuntu@n1]\n"
KEY = ".config/yard/backup-keys/cluster.key"
USE_SECRET = """timeout 120 yard run --workdir / --set 'secrets={KEY: {secret: hub, as: env}}' \
    -- sh -c '[ $KEY = sesame ]'"""


def test_the_manual_restores_a_scheduled_backup_with_a_replaced_key(lab: Lab) -> None:
    lab.up("c1 n1")
    lab.write(CLUSTER_FILE)
    output = lab.deploy()
    assert KEY in output and re.search(r"last backup: /var/backups/yard/\S+\.age on n1", output)
    first_key = lab.get("cluster status")["backups"]["public_key"]
    assert first_key in lab.laptop(f"cat {KEY}")
    lab.laptop("printf sesame | yard secret set --workspace=default hub")

    # Without the key, this machine is like that of a second administrator.
    lab.laptop(f"rm {KEY}")
    output = lab.deploy()
    assert "nothing needs to change" in output and "--replace-backup-key" in output
    assert lab.get("cluster status")["backups"]["public_key"] == first_key
    assert f"still need the private key for {first_key}" in lab.deploy("--replace-backup-key")
    backup = lab.get("cluster status")["backups"]["last"]["location"]

    lab.root("c1", "base64 -d >/srv/yard.backup.age", copy_of(lab, backup))
    lab.root("c1", "cat >/srv/cluster.key", lab.laptop(f"cat {KEY}"))
    lab.root("c1", "yard coordinator uninstall --purge --yes")
    _, section = MANUAL.read_text().split("### Restore by hand\n")
    for block in re.findall(r"```\n(.*?)```", section.split("\n### ")[0], re.DOTALL):
        if "yard coordinator" in block:
            lab.root("c1", block.replace("a:7100", f"{lab.address('c1')}:7100"))
    lab.laptop(USE_SECRET)
    wait_until("the restored cluster has a backup", lambda: last_backup(lab) not in (None, backup))

    # A backup with a passphrase is restored in the same way.
    lab.root("c1", "echo correct horse >/srv/passphrase; yard coordinator login")
    passphrase = "--passphrase-file /srv/passphrase"
    lab.root("c1", f"yard cluster snapshot save /srv/manual.backup --keys {passphrase}")
    lab.root("c1", "yard coordinator uninstall --purge --yes; yard coordinator install")
    address = f"--address {lab.address('c1')}:7100"
    lab.root("c1", f"yard coordinator restore /srv/manual.backup {address} {passphrase} --yes")
    lab.root("c1", "systemctl start yard-coordinator")
    lab.laptop(USE_SECRET)


def test_a_backup_from_before_an_upgrade_is_never_replaced(lab: Lab, tmp_path: Path) -> None:
    lab.up("c1 n1")
    lab.write(CLUSTER_FILE)
    lab.deploy()
    foreign = "/var/backups/yard/before-the-move.backup"
    lab.root("c1", f"mkdir -p /var/backups/yard; touch -d 2020-01-01 {foreign}")
    lab.put("laptop", programs.rebuilt(lab.program, tmp_path / "yard"), "/opt/next/yard")

    def backups() -> set[str]:
        return set(lab.root("c1", "cksum /var/backups/yard/before-*").splitlines())

    lab.write("hosts: [ubuntu@c1]\n", "without-n1.yaml")
    lab.deploy("--program", "/opt/next/yard", file="without-n1.yaml")
    first_backups = backups()
    assert len(first_backups) == 2
    lab.deploy("--program", "/opt/next/yard")
    assert backups() == first_backups

    lab.deploy("--rollback")
    lab.deploy("--program", "/opt/next/yard")
    assert backups() > first_backups
    assert lab.root("c1", "stat -c %a /var/backups/yard") == "755\n"
    modes = lab.root("c1", "stat -c '%U %a' /var/backups/yard/before-[0-9]*")
    assert set(modes.splitlines()) == {"root 600"}
    starts = lab.root("c1", "head -qn1 /var/backups/yard/before-[0-9]* | cut -b 1-18 | cat -v")
    assert set(starts.splitlines()) == {"age-encryption.org"}


def copy_of(lab: Lab, backup: str) -> str:
    return lab.root("n1", f"base64 {backup}")


def last_backup(lab: Lab) -> str | None:
    last = (lab.get("cluster status")["backups"] or {}).get("last")
    return str(last["location"]) if last else None
