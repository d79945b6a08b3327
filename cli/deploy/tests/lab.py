"""The hosts of scripts/ssh-hosts, and what a user or an administrator can observe on them."""

import json
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

SCRIPT = Path(__file__).parents[3] / "scripts/ssh-hosts"
COMMAND_TIMEOUT_S = 900
WAIT_TIMEOUT_S = 90

COORDINATORS = ["c1", "c2", "c3"]
NODES = ["n1", "n2", "n3"]
SIX_HOSTS = [*COORDINATORS, *NODES]
SIX_HOSTS_LAB = "c1 c2 c3 n1 n2 jump --private n3"
SIX_HOSTS_FILE = """\
ssh: { user: ubuntu }
hosts:
  - { host: "c[1-3]", roles: [coordinator] }
  - n[1-2]
  - { host: n3, jump: ubuntu@jump }
"""

# Every path with its owner and mode, except the system's own state, the daemons' data and backups.
LIST_FILES = r"""find / -xdev \( -path '/usr/[!l]*' -o -path /usr/lib -o -path /var/log \
    -o -path /var/backups \
    -o -path /var/lib/systemd -o -name 'systemd-private-*' -o -path '/var/lib/yard/*/*' \) -prune \
    -o -printf '%p %u %m\n'
find /etc/yard /etc/systemd/system /usr/local/bin -type f -exec cksum {} + 2>/dev/null || true"""

Result = subprocess.CompletedProcess[str]


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.2)


class Lab:
    def __init__(self, program: Path) -> None:
        self.program = program
        self.hosts: list[str] = []

    def up(self, hosts: str) -> None:
        """Replaces all hosts with fresh ones, and installs the program on the laptop."""
        self.down()
        self.control("up", *hosts.split())
        self.hosts = [host for host in hosts.split() if host != "--private"]
        self.put("laptop", self.program, "/usr/local/bin/yard")

    def down(self) -> None:
        self.control("down")
        self.hosts = []

    def control(self, *arguments: str, stdin: str = "", code: int | None = 0) -> Result:
        """Runs scripts/ssh-hosts, and checks its exit code unless `code` is None."""
        result = subprocess.run(
            [SCRIPT, *arguments],
            input=stdin,
            capture_output=True,
            encoding="utf-8",
            timeout=COMMAND_TIMEOUT_S,
            start_new_session=True,  # Nothing may prompt on the terminal of the tests.
            check=False,
        )
        output = result.stdout + result.stderr
        assert code in (None, result.returncode), f"{arguments}: {result.returncode}\n{output}"
        return result

    def put(self, host: str, file: os.PathLike[str], path: str) -> None:
        self.control("put", host, os.fspath(file), path)

    def address(self, host: str) -> str:
        return self.control("address", host).stdout.strip()

    def root(self, host: str, script: str, stdin: str = "") -> str:
        return self.control("root", host, "sh", "-ec", script, stdin=stdin).stdout

    def laptop(self, script: str, stdin: str = "") -> str:
        return self.control("laptop", "sh", "-ec", script, stdin=stdin).stdout

    def write(self, text: str, name: str = "cluster.yaml") -> None:
        self.laptop(f"cat >{name}", text)

    def deploy(self, *flags: str, file: str = "cluster.yaml", code: int = 0) -> str:
        """Runs `yard deploy` on the laptop, and returns all that it printed."""
        started = time.monotonic()
        result = self.control("laptop", "yard", "deploy", file, *flags, code=None)
        output = result.stderr + result.stdout
        print(f"$ yard deploy {file}", *flags, f"# {time.monotonic() - started:.1f} s\n{output}")
        assert result.returncode == code, f"yard deploy exited with {result.returncode}"
        return output

    def get(self, command: str) -> Any:
        return json.loads(self.laptop(f"yard {command} -o json"))

    def items(self, kind: str) -> dict[str, Any]:
        return {item["name"]: item for item in self.get(f"{kind} ls")["items"]}

    def node_states(self) -> dict[str, str]:
        return {name: node["state"] for name, node in self.items("node").items()}

    def voters(self) -> list[str]:
        """The addresses of the coordinators, which must all be reachable and vote."""
        members = self.get("cluster status")["members"]
        for member in members:
            assert member["reachable"] and member["role"] in ("Leader", "Follower"), member
        return sorted(member["address"] for member in members)

    def run_on(self, nodes: list[str]) -> None:
        """Runs a job that needs all the nodes, and whose ranks all connect to rank 0."""
        rank = """\
import os, socket, time
address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
if os.environ["RANK"] == "0":
    server = socket.create_server(("", address[1]))
    for _ in range(int(os.environ["WORLD_SIZE"]) - 1):
        server.accept()
else:
    while socket.socket().connect_ex(address):
        time.sleep(0.1)
print("ran-on-" + socket.gethostname())
"""
        flags = f"--nodes {len(nodes)} --cpus 0.25 --launch torch --workdir / --time-limit 1m"
        logs = self.laptop(f'timeout 120 yard run {flags} -- python3 -c "$(cat)"', rank)
        assert sorted(line.split("ran-on-")[1] for line in logs.splitlines()) == nodes

    def daemons(self, host: str, units: str = "yard-*") -> dict[str, str]:
        """The process ID of each running unit of Trainyard."""
        text = self.root(host, f"systemctl show --value --property Id,MainPID '{units}'")
        pairs = [sorted(block.split()) for block in text.split("\n\n") if block.strip()]
        return {unit: pid for pid, unit in pairs if pid != "0"}

    def running_programs(self, host: str, units: str) -> set[str]:
        """The checksums of the installed program and of those that the daemons have in memory."""
        paths = [f"/proc/{pid}/exe" for pid in self.daemons(host, units).values()]
        assert paths, f"no daemon runs on {host}"
        lines = self.root(host, f"cksum /usr/local/bin/yard {' '.join(paths)}").splitlines()
        return {line.split()[0] for line in lines}

    def files(self, host: str) -> set[str]:
        return set(self.root(host, LIST_FILES).splitlines())

    def snapshot(self, hosts: list[str]) -> set[str]:
        """Facts that change if a file of the hosts changes or a daemon restarts."""
        facts = {f"{host}: {line}" for host in hosts for line in self.files(host)}
        return facts | {f"{host}: {self.daemons(host)}" for host in hosts}

    def print_journals(self) -> None:
        for host in self.hosts:
            command = "journalctl --quiet --unit 'yard-*' | grep -v Heartbeat | tail -n 12"
            print(self.control("root", host, "sh", "-c", command, code=None).stdout, end="")


def assert_same(actual: set[str], expected: set[str]) -> None:
    differences = [f"+ {fact}" for fact in sorted(actual - expected)]
    differences += [f"- {fact}" for fact in sorted(expected - actual)]
    assert not differences, "\n".join(differences)
