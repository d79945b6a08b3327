"""Upgrades and rollbacks under a running gang."""

import os
import subprocess
from dataclasses import dataclass
from pathlib import Path

import programs
import pytest
from interrupt import Deployment, Point
from lab import COORDINATORS, NODES, SIX_HOSTS, SIX_HOSTS_FILE, SIX_HOSTS_LAB, Lab, wait_until

pytestmark = pytest.mark.slow

NEXT_PROGRAM = "/opt/next/yard"
SUBMIT_GANG = "yard submit --name gang --cpus 0.25 --workdir / --nodes {} -- sleep 86400"
AGENT_UNIT = "yard-agent.service"
BUILD_RELEASED = Path(__file__).resolve().parents[3] / "scripts/build-released"
# The upgrades that docs/operating/upgrade.md promises.
LAST_RELEASE = "79558a0"
LAST_RELEASE_LEVEL = 31
OLDER_RELEASES = {"0.10.0": "6954e9e", "0.20.3": "80d8890"}


@dataclass(frozen=True)
class Layout:
    lab: str
    cluster_file: str
    installed_hosts: list[str]


SEPARATE_ROLES = Layout(SIX_HOSTS_LAB, SIX_HOSTS_FILE, SIX_HOSTS)
# A coordinator and an agent on one host share the installed file.
SHARED_HOSTS = Layout("n1 n2 n3", "hosts: ['ubuntu@n[1-3]']\ncoordinators: 3", NODES)


class Gang:
    """The processes of the job `gang`, once all its ranks run."""

    def __init__(self, lab: Lab, size: int) -> None:
        self.lab = lab
        wait_until("the gang runs", lambda: len(self.find_ranks()) == size)
        self.ranks = self.find_ranks()

    def find_ranks(self) -> dict[str, str]:
        pids = {node: self.lab.root(node, "pgrep -fx 'sleep 86400' || true") for node in NODES}
        return {node: pid for node, pid in pids.items() if pid}

    def assert_undisturbed(self) -> None:
        (job,) = [job for job in self.lab.get("ls")["items"] if job["name"] == "gang"]
        assert (job["state"], job["attempt"]) == ("Running", 1)
        assert self.find_ranks() == self.ranks


def released_program(commit: str) -> Path:
    if directory := os.environ.get("YARD_RELEASES"):
        return Path(directory, f"yard-{commit}")
    return Path(subprocess.check_output([BUILD_RELEASED, commit], text=True).strip())


@pytest.mark.parametrize("is_raised", [True, False], ids=["raised", "never_raised"])
def test_the_last_release_is_upgraded_and_rolled_back(lab: Lab, is_raised: bool) -> None:
    old_program = released_program(LAST_RELEASE)
    lab.up(SIX_HOSTS_LAB)
    lab.write(SIX_HOSTS_FILE)
    if is_raised:
        install_by_hand(lab, old_program)
    else:
        install_by_hand(lab, released_program(OLDER_RELEASES["0.20.3"]))
        lab.put("laptop", old_program, NEXT_PROGRAM)
        lab.laptop(f"{NEXT_PROGRAM} deploy cluster.yaml")
        assert lab.get("cluster status")["feature_level"] < LAST_RELEASE_LEVEL
    lab.root("c1", SUBMIT_GANG.format(2))
    gang = Gang(lab, 2)
    for flags, program in ([], lab.program), (["--rollback"], old_program):
        lab.deploy(*flags)
        assert_all_run(lab, SIX_HOSTS, program)
        assert len(lab.voters()) == 3
        assert lab.get("cluster status")["feature_level"] == LAST_RELEASE_LEVEL
        gang.assert_undisturbed()
        lab.run_on(NODES)


@pytest.mark.parametrize("version", OLDER_RELEASES)
def test_an_older_release_is_upgraded_once_its_jobs_have_finished(lab: Lab, version: str) -> None:
    old_program = released_program(OLDER_RELEASES[version])
    lab.up(SIX_HOSTS_LAB)
    install_by_hand(lab, old_program)
    lab.write(SIX_HOSTS_FILE)
    submit = "yard submit --cpus 0.25 --workdir /"
    finished = lab.root("c1", f"{submit} -- echo before the upgrade").strip()
    lab.root("c1", f"yard wait {finished}")
    held = lab.root("c1", f"{submit} --hold -- echo after the upgrade").strip()
    gang_id = lab.root("c1", SUBMIT_GANG.format(2)).strip()
    gang = Gang(lab, 2)
    assert f"it runs a job that version {version} has started" in lab.deploy(code=1)
    assert_all_run(lab, SIX_HOSTS, old_program)
    assert gang.find_ranks() == gang.ranks

    lab.root("c1", f"yard cancel {gang_id}; yard wait {gang_id} || true")
    lab.deploy()
    assert_all_run(lab, SIX_HOSTS, lab.program)
    assert len(lab.voters()) == 3
    assert lab.get("cluster status")["feature_level"] == LAST_RELEASE_LEVEL
    assert "before the upgrade" in lab.laptop(f"yard logs {finished}")
    lab.laptop(f"yard release {held} && yard wait {held}")
    lab.run_on(NODES)
    assert "cannot run at the raised feature level" in lab.deploy("--rollback", code=1)


@pytest.mark.parametrize("subcommand", ["agent run", "shim"], ids=["agent", "job_start"])
@pytest.mark.parametrize("layout", [SEPARATE_ROLES, SHARED_HOSTS], ids=["separate", "shared"])
def test_a_broken_program_stops_at_the_canary(
    lab: Lab, tmp_path: Path, layout: Layout, subcommand: str
) -> None:
    broken_program = programs.broken(lab.program, tmp_path / "yard", subcommand)
    gang = deploy_with_gang(lab, layout)
    agents = {node: lab.daemons(node)[AGENT_UNIT] for node in NODES}
    lab.put("laptop", broken_program, NEXT_PROGRAM)
    broken_program.unlink()
    output = lab.deploy("--program", NEXT_PROGRAM, code=1)
    (canary,) = [node for node in NODES if lab.daemons(node)[AGENT_UNIT] != agents[node]]
    assert f"error: {canary}:" in output
    assert_all_run(lab, NODES, lab.program, AGENT_UNIT)
    gang.assert_undisturbed()
    lab.run_on(NODES)

    lab.deploy("--rollback")
    assert_all_run(lab, layout.installed_hosts, lab.program)
    gang.assert_undisturbed()


def test_a_killed_upgrade_can_be_finished_and_rolled_back(lab: Lab, tmp_path: Path) -> None:
    gang = deploy_with_gang(lab, SHARED_HOSTS)
    next_program = programs.rebuilt(lab.program, tmp_path / "yard")
    lab.put("laptop", next_program, NEXT_PROGRAM)
    step_seconds = Deployment(lab, "--program", NEXT_PROGRAM).finish()
    for fraction in 0.4, 0.7:
        lab.deploy("--rollback")
        assert_all_run(lab, NODES, lab.program)
        upgrade = Deployment(lab, "--program", NEXT_PROGRAM)
        assert upgrade.kill_at(Point.at(fraction, step_seconds), with_children=True)
        lab.deploy("--program", NEXT_PROGRAM)
        assert_all_run(lab, NODES, next_program)
    lab.deploy("--rollback")
    assert_all_run(lab, NODES, lab.program)
    gang.assert_undisturbed()


def install_by_hand(lab: Lab, program: Path) -> None:
    """Follows docs/operating/manual-setup.md and docs/operating/availability.md."""
    first = f"{lab.address('c1')}:7100"
    for host in SIX_HOSTS:
        lab.put(host, program, "/opt/yard")
        lab.root(host, f"/opt/yard {'agent' if host in NODES else 'coordinator'} install")
    lab.root("c1", f"yard coordinator init {first} --admin ubuntu --unix ubuntu --name prod")
    lab.root("c1", "systemctl start yard-coordinator")
    for host in COORDINATORS[1:]:
        join = f"yard coordinator join {first} - --address {lab.address(host)}:7100"
        lab.root(host, join, lab.root("c1", "yard cluster token"))
        # The unit of 0.10.0 starts only if this directory exists, which a join omits.
        lab.root(host, "install -d -o yard -g yard -m 700 /var/lib/yard/coordinator/data")
        lab.root(host, "systemctl start yard-coordinator")
    for host in NODES:
        lab.root(host, f"yard agent join {first} -", lab.root("c1", "yard node invite"))
        lab.root(host, "systemctl start yard-agent")
    wait_until("all vote", lambda: lab.root("c1", "yard cluster status").count("Follower") == 2)


def deploy_with_gang(lab: Lab, layout: Layout) -> Gang:
    """The gang has a rank on every node, and so on the canary."""
    lab.up(layout.lab)
    lab.write(layout.cluster_file)
    lab.deploy()
    lab.laptop(SUBMIT_GANG.format(len(NODES)))
    return Gang(lab, len(NODES))


def assert_all_run(lab: Lab, hosts: list[str], program: Path, units: str = "yard-*") -> None:
    expected = {programs.checksum(program)}
    assert [host for host in hosts if lab.running_programs(host, units) != expected] == []
