"""What the last line of a deployment says, and the canary of a full cluster."""

from pathlib import Path

import programs
import pytest
from lab import Lab, wait_until

pytestmark = pytest.mark.slow

NODES = ["n1", "n2"]
FIREWALL = """table inet site {
  chain input {
    type filter hook input priority 0; policy drop;
    ct state established,related accept
    iif lo accept
    tcp dport { 22, 7100, 7101, %s } accept
  }
}
"""
START_BUCKET = """cd /srv
key='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
openssl req -x509 $key -keyout ca.key -out ca.crt -subj /CN=ca
openssl req -x509 $key -keyout s3.key -out s3.crt -subj /CN=s3 -CA ca.crt -CAkey ca.key \
  -addext subjectAltName=IP:%s -addext basicConstraints=CA:FALSE
systemd-run python3 /srv/fake_s3.py /srv/s3.crt /srv/s3.key"""
BUCKET_SETTINGS = """coordinator:
  files: { bucket.key: ./bucket.key }
  config:
    bucket: { url: "s3://b/yard", credentials_file: /etc/yard/bucket.key, endpoint: "%s" }
"""
HOSTS = "hosts: [ubuntu@n1, ubuntu@n2]\n"
# The image has no python3-venv.
NO_PYTHON = "the cluster is not ready; failed: python (n1, n2)"


def deploy(lab: Lab, *flags: str) -> tuple[str, str]:
    """Returns all that a successful deployment prints, and its last line."""
    output = lab.laptop(f"yard deploy cluster.yaml {' '.join(flags)} 2>&1")
    print(output)
    return output, output.splitlines()[-1]


def test_each_obstacle_to_training_is_named_with_its_nodes_and_its_fix(lab: Lab) -> None:
    lab.up(" ".join(NODES))
    lab.root("n1", "mkdir /data")
    lab.root("n2", "mkdir -m 700 /data; nft -f -", FIREWALL % "9")
    lab.write(HOSTS + "agent: { config: { directory: /data/agent } }")
    output, last_line = deploy(lab)
    assert last_line.startswith("the cluster is not ready; failed: ")
    for text in "code (n2)", "python (n1, n2)", "checkpoints (n2)", "network (n2)":
        assert text in last_line
    for fix in "apt install python3-venv", "chmod o+x /data\n", "allow all TCP ports":
        assert fix in output
    assert lab.root("n2", "stat -c %a /data") == "700\n"

    # The rendezvous ports alone are not enough.
    lab.root("n2", "chmod o+x /data; nft flush ruleset; nft -f -", FIREWALL % "20000-31999")
    lab.laptop("yard user add bea --unix bea; yard user add cy --unix cy; yard user disable cy")
    report = lab.control("laptop", "yard", "doctor", "--deep", code=1).stdout
    assert "no Unix account exists for bea\n" in report
    assert report.endswith("failed: accounts (n1, n2), python (n1, n2), network (n2)\n")

    lab.root("n2", "nft flush ruleset")
    assert deploy(lab, "--create-accounts")[1] == NO_PYTHON
    assert lab.root("n2", "getent passwd bea cy | cut -d : -f 1") == "bea\n"
    assert [node["conditions"] for node in lab.items("node").values()] == [[], []]
    assert lab.get("ls --all")["items"] == []


def test_a_private_ca_is_missed_by_the_coordinator_and_then_by_one_node(lab: Lab) -> None:
    lab.up(" ".join(NODES))
    lab.put("n1", Path(__file__).with_name("fake_s3.py"), "/srv/fake_s3.py")
    lab.root("n1", START_BUCKET % lab.address("n1"))
    wait_until("the bucket listens", lambda: lab.root("n1", "ss -Hltn sport 9000"))
    lab.write("id:key", "bucket.key")
    lab.write(HOSTS + BUCKET_SETTINGS % f"https://{lab.address('n1')}:9000")
    output, last_line = deploy(lab)
    assert last_line.startswith(f"{NO_PYTHON}, bucket;")
    assert "coordinator 1: cannot use the bucket" in output

    def trust_ca(node: str) -> None:
        script = "cat >/usr/local/share/ca-certificates/site.crt; update-ca-certificates"
        lab.root(node, script, lab.root("n1", "cat /srv/ca.crt"))

    trust_ca("n1")
    output, last_line = deploy(lab)
    assert last_line.startswith(f"{NO_PYTHON}, bucket (n2);")
    assert "UnknownIssuer" in output

    trust_ca("n2")
    assert deploy(lab)[1] == NO_PYTHON


def test_the_canary_is_tested_on_a_full_node_and_never_skipped(lab: Lab, tmp_path: Path) -> None:
    lab.up(" ".join(NODES))
    lab.write(HOSTS)
    lab.deploy()
    submit = "yard submit --nodes 2 --set exclusive=true --workdir / -o name -- sleep 86400"
    job = lab.laptop(submit).strip()
    wait_until("the nodes are full", lambda: lab.get(f"show {job}")["state"] == "Running")
    waiting_job = lab.laptop(submit).strip()
    lab.put("laptop", programs.broken(lab.program, tmp_path / "yard", "shim"), "/opt/broken")
    assert "a test job has failed" in lab.deploy("--program", "/opt/broken", code=1)
    old_program = {programs.checksum(lab.program)}
    for node in NODES:
        assert lab.running_programs(node, "yard-agent.service") == old_program
    assert lab.get(f"show {job}")["attempt"] == 1

    lab.laptop(f"yard cancel {waiting_job}; yard queue set default --starts false")
    lab.put("laptop", programs.rebuilt(lab.program, tmp_path / "yard"), "/opt/next")
    assert "--no-canary-test" in lab.deploy("--program", "/opt/next", code=1)
    lab.laptop("yard queue set default --starts true")
    assert "(canary)" in lab.deploy("--program", "/opt/next")
    assert lab.get(f"show {job}")["attempt"] == 1
