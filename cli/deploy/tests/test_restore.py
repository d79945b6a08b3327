"""The manual's recovery of a cluster, and the exclusion of two deployments."""

import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from interrupt import Deployment, Point
from lab import Lab, assert_same, wait_until

pytestmark = pytest.mark.slow

MANUAL = Path(__file__).parents[3] / "docs/operating"
TRAINING = Path(__file__).with_name("training.py")
JOB_FILE = """\
name: training
code: .
resources: { cpus: 0.25 }
checkpoint: { mode: published }
secrets: { TOKEN: { secret: hub, as: env } }
command: python3 training.py
"""
SETTINGS = "ssh: { user: ubuntu }\nbackup: { every: 5s }\n"
# The example key of the specification of age.
WRONG_KEY = "AGE-SECRET-KEY-1GFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPQ4EGAEX\n"
ERASE_COORDINATOR = "systemctl stop yard-coordinator; rm -r /var/lib/yard/coordinator*"


def test_one_command_restores_erased_coordinators_under_a_training_job(lab: Lab) -> None:
    lab.up("c1 c2 c3 n1")
    lab.write(f"{SETTINGS}hosts: [c1, c2, c3, n1]\ncoordinators: 3\n")
    lab.deploy()
    start_training(lab, pauses=[20])
    wait_for_new_backup(lab)
    assert "--force" in lab.deploy("--restore", "latest", "--yes", code=1)

    for host in "c1", "c2", "c3":
        lab.root(host, ERASE_COORDINATOR)
    before = lab.snapshot(lab.hosts)
    assert "--restore latest" in lab.deploy(code=1)
    assert "n1:/var/backups/yard/" in lab.deploy("--restore", "latest", "--dry-run")
    dry_run = "--restore", "latest", "--dry-run", "--identity-file", "wrong.key"
    assert "cannot read the backup's private key" in lab.deploy(*dry_run, code=1)
    lab.write(WRONG_KEY, "wrong.key")
    assert "cannot use the backup" in lab.deploy(*dry_run, code=1)
    assert_same(lab.snapshot(lab.hosts), before)

    # `script` provides the terminal on which the cluster's name is typed.
    command = shlex.quote(code_block("backup.md", "## Restore"))
    print(lab.laptop(f"script --quiet --return --command {command} /dev/null", "cluster\n"))
    assert len(lab.voters()) == 3
    assert lab.node_states() == dict.fromkeys(lab.hosts, "Up")
    check_training_finishes(lab, first_step=20)
    assert "nothing needs to change" in lab.deploy()


def test_an_old_backup_is_restored_on_a_new_host_with_the_newest_checkpoint(lab: Lab) -> None:
    lab.up("old new n1 n2 late")
    nodes = "n1, n2"
    lab.write(f"{SETTINGS}hosts: [{{ host: old, roles: [coordinator] }}, {nodes}]\n")
    lab.deploy()
    start_training(lab, pauses=[20, 60])
    backup = wait_for_new_backup(lab)
    lab.laptop("base64 -d >old.age", lab.root(backup["node"], f"base64 {backup['location']}"))
    nodes += ", late"
    lab.write(f"{SETTINGS}hosts: [{{ host: old, roles: [coordinator] }}, {nodes}]\n")
    lab.deploy()
    release(lab, step=20)
    wait_for_step(lab, 60)
    late_job = "yard submit --workdir / --cpus 0.1 --set 'place.only_nodes=[late]' -- sleep 4321"
    lab.laptop(late_job)
    wait_until("the late job runs", lambda: lab.root("late", "pgrep -x sleep || true"))

    lab.write(f"{SETTINGS}hosts: [{{ host: new, roles: [coordinator] }}, {nodes}]\n")
    assert "still accepts connections" in lab.deploy("--restore", "old.age", "--yes", code=1)
    lab.control("off", "old")
    lab.laptop("mv .config/yard/backup-keys/cluster.key safe.key")
    assert "--identity-file" in lab.deploy("--restore", "old.age", "--yes", code=1)
    flags = "--restore", "old.age", "--identity-file", "safe.key", "--yes"
    lab.laptop("head -c 400 old.age >cut.age")
    for mode in "--dry-run", "--yes":
        output = lab.deploy("--restore", "cut.age", "--identity-file", "safe.key", mode, code=1)
        assert "use another backup" in output
        assert "error[" not in output.partition("cannot use the backup")[2]
    interrupted = Deployment(lab, *flags)
    has_coordinator = "ls /var/lib/yard/coordinator/life || true"
    wait_until("the backup is restored", lambda: lab.root("new", has_coordinator))
    assert interrupted.kill_at(Point(step_index=0, delay_s=0), with_children=False)
    incarnation = lab.root("new", "cat /var/lib/yard/coordinator/life")
    assert "already restored the backup old.age" in lab.deploy("--restore", "latest", code=1)
    # The repeated run reports what the restore has recorded, here as if the backup lacked data.
    loss = '{"yard_error": {"message": "missing: code of job 99", "fix": ""}}'
    messages = "/var/lib/yard/deploy/restore-messages"
    lab.root("new", f"grep -q yard_message {messages} && cat >>{messages}", f"{loss}\n")
    output = lab.deploy(*flags, code=1)
    assert "code of job 99" in output and "restored and running, but lacks" in output
    assert lab.get("cluster status")["incarnation"] == int(incarnation)
    assert lab.voters() == [f"{lab.address('new')}:7100"]
    assert lab.node_states() == dict.fromkeys(["n1", "n2", "late"], "Up")
    assert lab.root("late", "pgrep -x sleep || true") == ""
    assert lab.root("new", "find /var/lib/yard /run -name '*.yard-upload' -o -name safe.key") == ""
    check_training_finishes(lab, first_step=60)

    # The old host returns, and a colleague deploys the old file.
    lab.control("on", "old")
    lab.write(f"{SETTINGS}hosts: [{{ host: old, roles: [coordinator] }}, {nodes}]\n")
    assert "from before a restore" in lab.deploy(code=1)
    assert lab.daemons("old") == {}


def test_a_deployment_after_a_restore_by_hand_never_starts_the_old_cluster(lab: Lab) -> None:
    lab.up("c1 c2 c3")
    lab.write("ssh: { user: ubuntu }\nhosts: [c2, c3, c1]\ncoordinators: 3\n")
    lab.deploy()
    lab.laptop("printf sesame | yard secret set --workspace=default hub")
    for host in "c2", "c3":
        lab.root(host, "systemctl stop yard-coordinator")
    commands = code_block("bad-day.md", "## Quorum is permanently lost")
    lab.root("c1", commands.replace("10.0.0.11", lab.address("c1")))
    cursors = {
        host: lab.root(host, "journalctl -q -n 0 --show-cursor").split()[-1]
        for host in ("c2", "c3")
    }

    output = lab.deploy()
    assert "starting the coordinator" not in output
    assert len(lab.voters()) == 3
    assert lab.get("cluster status")["incarnation"] > 1
    for host, cursor in cursors.items():
        journal = lab.root(host, f"journalctl -u yard-coordinator --after-cursor '{cursor}'")
        assert journal.count("Started yard-coordinator") == 1
        (kept,) = re.findall(rf"{host}:(\S+\.old-\w+)", output)
        lab.root(host, f"test -d {kept}/data")
    lab.laptop("timeout 120 yard run --workdir / --secret KEY=hub -- sh -c '[ $KEY = sesame ]'")

    lab.deploy("--destroy", "--yes")
    assert lab.root("c2", "find /var/lib -path '*yard*' -name authority") == ""


def test_two_deployments_exclude_each_other(lab: Lab) -> None:
    lab.up("n1")
    lab.write("hosts: [ubuntu@n1]")
    first = Deployment(lab)
    wait_until("the first run has the lock", lambda: lab.root("n1", "ls /run/*.owner || true"))
    assert "ann@laptop" in lab.deploy(code=1)
    first.finish()
    assert "checking whether" not in lab.deploy()

    # A laptop falls asleep during a deployment.
    lab.root("n1", "systemctl stop yard-agent")
    asleep = Deployment(lab)
    wait_until("it has the lock", lambda: lab.root("n1", "sed -n 3p /run/yard-deploy.owner"))
    lab.laptop("kill -STOP $(cat deploy.pid)")
    assert "checking whether" in lab.deploy()
    lab.laptop("kill -CONT $(cat deploy.pid)")
    # nsenter has stopped together with its child.
    asleep.process.send_signal(signal.SIGCONT)
    assert asleep.process.wait(300) == 1


def code_block(page: str, heading: str) -> str:
    """The first code block below a heading of the manual."""
    _, section = (MANUAL / page).read_text().split(f"\n{heading}\n")
    return str(re.findall(r"```\w*\n(.*?)```", section, re.DOTALL)[0])


def start_training(lab: Lab, pauses: list[int]) -> None:
    """Starts the job, and waits for its first pause."""
    for host in lab.hosts:
        lab.root(host, " ".join(["touch", *(f"/srv/pause-{step}" for step in pauses)]))
    lab.laptop("mkdir project; printf sesame | yard secret set --workspace=default hub")
    lab.write(TRAINING.read_text(), "project/training.py")
    lab.write(JOB_FILE, "project/job.yaml")
    lab.laptop("cd project; yard submit job.yaml")
    wait_for_step(lab, pauses[0])


def wait_for_step(lab: Lab, step: int) -> None:
    logs = "yard logs training 2>&1 || true"
    wait_until(f"step {step} is saved", lambda: f"saved step {step}" in lab.laptop(logs))


def release(lab: Lab, step: int) -> None:
    for host in lab.hosts:
        lab.control("root", host, "rm", "-f", f"/srv/pause-{step}", code=None)


def wait_for_new_backup(lab: Lab) -> dict[str, str]:
    """Returns a backup that began after this call."""
    backups: list[dict[str, str]] = []

    def has_seen_three() -> bool:
        last = lab.get("cluster status")["backups"]["last"]
        if last["location"] not in [backup["location"] for backup in backups]:
            backups.append(last)
        return len(backups) == 3

    wait_until("two more backups exist", has_seen_three)
    return backups[-1]


def check_training_finishes(lab: Lab, first_step: int) -> None:
    release(lab, first_step)
    lab.laptop("yard wait training --timeout 4m")
    logs = lab.laptop("yard logs training").splitlines()
    undisturbed = subprocess.check_output([sys.executable, TRAINING], text=True).splitlines()
    assert f"starting at step {first_step} with SESAME" in logs
    assert logs[-1] == undisturbed[-1]
