"""A deployment that is killed and repeated gives the same cluster as an undisturbed one."""

import os
import random
from dataclasses import dataclass
from pathlib import Path

import pytest
from interrupt import Deployment, Point
from lab import COORDINATORS, NODES, SIX_HOSTS, SIX_HOSTS_FILE, SIX_HOSTS_LAB, Lab, assert_same

pytestmark = pytest.mark.slow

POINT_COUNT = 10
SCHEDULE = "/etc/yard/backup-schedule.toml"
SEED = int(os.environ.get("YARD_DEPLOY_SEED") or random.randrange(1_000_000))
CLUSTER_FILE = f"""{SIX_HOSTS_FILE.replace('"c[1-3]"', '"c[1-2]"')}\
  - {{ host: c3, roles: [coordinator, portal, provider] }}
users: [ben]
create_accounts: true
provider: {{ config: {{ driver: local }} }}
pools:
  burst: {{ provider: local, shape: 1cpu-512mb, max: 2 }}
"""


@dataclass(frozen=True)
class Reference:
    step_seconds: list[float]
    facts: set[str]


@pytest.fixture(scope="module")
def reference(program: Path) -> Reference:
    lab = Lab(program)
    try:
        return Reference(start(lab).finish(), describe(lab))
    finally:
        lab.down()


@pytest.mark.parametrize("index", range(POINT_COUNT))
def test_a_killed_deployment_can_be_repeated(reference: Reference, lab: Lab, index: int) -> None:
    fraction = (index + random.Random(SEED + index).random()) / POINT_COUNT
    print(f"YARD_DEPLOY_SEED={SEED}: killing at {fraction:.0%} of the steps")
    point = Point.at(fraction, reference.step_seconds)
    if not start(lab).kill_at(point, with_children=(SEED + index) % 2 == 0):
        pytest.skip(f"the deployment finished before the signal at {point}")
    lab.deploy()
    assert_same(describe(lab), reference.facts)
    lab.run_on(NODES)


def start(lab: Lab) -> Deployment:
    lab.up(SIX_HOSTS_LAB)
    lab.write(CLUSTER_FILE)
    return Deployment(lab)


def describe(lab: Lab) -> set[str]:
    """The cluster and its hosts, without the IDs that depend on the order of events."""
    facts = {f"coordinators: {lab.voters()}"}
    fields_of_kinds = {
        "node": ["state", "address", "pool", "labels", "cordoned"],
        "user": ["unix", "grants", "disabled"],
        "service": ["service_kind", "pools", "standby"],
        "pool": ["nodes"],
    }
    for kind, fields in fields_of_kinds.items():
        for name, item in lab.items(kind).items():
            facts.add(f"{kind} {name}: {[item[field] for field in fields]}")
    for host in SIX_HOSTS:
        facts.add(f"{host}: {sorted(lab.daemons(host))}")
        facts.add(f"{host}: {lab.root(host, 'getent passwd ben || true')}")
        facts.add(f"{host}: {lab.root(host, 'echo /run/yard*')}")
        facts.update(f"{host}: {line}" for line in lab.files(host) if not line.endswith(SCHEDULE))
    # Each cluster has a random backup key, whose private half must be on the laptop.
    public_key = lab.get("cluster status")["backups"]["public_key"]
    assert public_key in lab.laptop("cat .config/yard/backup-keys/cluster.key")
    for host in COORDINATORS:
        facts.add(f"{host}: {lab.root(host, f'cat {SCHEDULE}').replace(public_key, 'KEY')}")
    return facts
