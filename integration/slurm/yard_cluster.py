"""Starts a Trainyard cluster that matches the Slurm cluster, runs one command, and exits.

The three coordinators run on the login host, where root is the cluster's administrator. No host can
resolve the name of another, because Trainyard must make node names resolve inside jobs.
"""

import json
import shutil
import sys
from functools import partial
from pathlib import Path
from typing import Any

import cluster
import faults
from cluster import ACCOUNT, BIN, CLUSTER_NAME, LOGIN_ADDRESS, LOGIN_HOST, NODE_ADDRESSES, USER
from processes import STATE, ClusterError, Daemons, output_of, run

DATA = STATE / "yard"
NVML_LIBRARY = "libyard_fake_nvml.so"
COORDINATOR_ADDRESSES = {number: f"{LOGIN_ADDRESS}:{7100 + 10 * number}" for number in (1, 2, 3)}
# Long enough for a busy machine, and short enough to wait for.
LEASE_MS = 10_000


class YardCluster:
    def __init__(self) -> None:
        self.daemons = Daemons()

    def start(self, program: Path) -> None:
        install(program)
        cluster.write_hosts(Path("/etc/hosts"), {LOGIN_HOST: LOGIN_ADDRESS})
        for number in COORDINATOR_ADDRESSES:
            self.add_coordinator(number)
        create_queues_and_user()
        for name in NODE_ADDRESSES:
            write_host_configuration(name)
            self.power_on(name)
            # The scheduler prefers the nodes that joined first.
            self.daemons.wait_until(name, partial(is_node_up, name))
        self.wait_until_healthy()
        run("yard", "slurm", "install", str(BIN))
        faults.serve(
            {"kill-leader": self.kill_leader, "power-off": self.power_off, "repair": self.repair}
        )

    def add_coordinator(self, number: int) -> None:
        address, config = COORDINATOR_ADDRESSES[number], DATA / f"coordinator{number}.toml"
        settings = {"folder": str(config.with_suffix("")), "listen": address}
        # A long round trip lengthens the election timeout, so a busy machine keeps its leader.
        write_toml(config, {**settings, "longest_lease_ms": LEASE_MS, "round_trip_ms": 200})
        if number == 1:
            init = ["init", address, "--name", CLUSTER_NAME]
            run("yard", "coordinator", *init, f"--config={config}")
        else:
            join = ["join", COORDINATOR_ADDRESSES[1], "-", "--address", address]
            token = run("yard", "cluster", "token")
            run("yard", "coordinator", *join, f"--config={config}", stdin=token)
        self.start_coordinator(number)
        self.daemons.wait_until("the leader", lambda: query("cluster", "status") is not None)

    def start_coordinator(self, number: int) -> None:
        name = f"coordinator{number}"
        self.daemons.start(name, "yard", "coordinator", "run", f"--config={DATA}/{name}.toml")

    def power_on(self, name: str) -> None:
        """Boots a host, which joins the cluster at its first boot."""
        config, token = f"--config={DATA}/{name}.toml", DATA / f"{name}.token"
        script = f"""
            mount --bind {DATA}/{name}.hosts /etc/hosts
            export YARD_FAKE_NVML={DATA}/{name}.gpus
            unset TMPDIR XDG_CONFIG_HOME
            if [ -e {token} ]; then
              yard agent join {COORDINATOR_ADDRESSES[1]} - --name {name} {config} <{token}
              rm {token}
            fi
            exec yard agent run {config}
        """
        run("ip", "link", "set", name, "up")
        self.daemons.start(name, *cluster.host_command(name, script))

    def wait_until_healthy(self) -> None:
        self.daemons.wait_until("the quorum", are_all_coordinators_voters)
        for name in NODE_ADDRESSES:
            self.daemons.wait_until(name, partial(is_node_up, name))

    def kill_leader(self) -> None:
        status = json.loads(run("yard", "cluster", "status", "-o", "json"))
        self.daemons.kill(f"coordinator{status['leader']}")

    def power_off(self, name: str) -> None:
        if name not in NODE_ADDRESSES or name not in self.daemons.running:
            raise ClusterError(f"{name} is not a running host")
        # The link goes down first, or the kernel would notify peers by closing the connections.
        run("ip", "link", "set", name, "down")
        self.daemons.kill(name)

    def repair(self) -> None:
        for number in COORDINATOR_ADDRESSES:
            if f"coordinator{number}" not in self.daemons.running:
                self.start_coordinator(number)
        for name in NODE_ADDRESSES:
            if name not in self.daemons.running:
                self.power_on(name)
        self.wait_until_healthy()


def main() -> int:
    parser = cluster.argument_parser(__doc__)
    description = f"the `yard` program, in a directory that also has {NVML_LIBRARY}"
    parser.add_argument("--program", type=Path, required=True, help=description)
    arguments = parser.parse_args()
    program = arguments.program.resolve()
    for path in (program, program.with_name(NVML_LIBRARY)):
        if not path.is_file():
            parser.error(f"cannot find {path}; run `cargo build -p yard -p yard-fake-nvml`")
    return cluster.run_cluster(arguments, lambda: YardCluster().start(program))


def install(program: Path) -> None:
    """Copies the program, so that a build cannot replace it while the cluster runs."""
    DATA.mkdir()
    shutil.copy(program, BIN / "yard")
    (BIN / "yard").chmod(0o755)
    # The setting `gpus_fake` cannot choose the GPU model.
    shutil.copy(program.with_name(NVML_LIBRARY), DATA)


def create_queues_and_user() -> None:
    for command in [
        f"pool set default --lease {LEASE_MS // 1000}s",
        "queue set default --accepts false",
        "queue create main",
        "queue create short --time-limit-max 10m --time-limit-default 10m",
        f"workspace create {ACCOUNT}",
        f"user add {USER} --unix {USER} --workspace {ACCOUNT} --role user",
    ]:
        run("yard", *command.split())
    login = ["yard", "login", COORDINATOR_ADDRESSES[1], "-", "--name", CLUSTER_NAME]
    run(f"as-{USER}", *login, stdin=run("yard", "user", "invite", USER))


def write_host_configuration(name: str) -> None:
    address = NODE_ADDRESSES[name]
    settings = {
        "directory": str(DATA / name),
        "address": address,
        # As on the Slurm cluster, CPUs and memory are counted, not enforced.
        "cgroup": "none",
        "cpus_bound": False,
        "offered_cpus": "4",
        "offered_memory": "16000MiB",
        "health.nvml": str(DATA / NVML_LIBRARY),
        "health.kmsg": "/dev/null",
    }
    write_toml(DATA / f"{name}.toml", settings)
    cluster.write_hosts(DATA / f"{name}.hosts", {name: address})
    gpus = [f"uuid=GPU-{name}-{index} name=NVIDIA_A100-SXM4-80GB\n" for index in range(2)]
    (DATA / f"{name}.gpus").write_text("".join(gpus))
    (DATA / f"{name}.token").write_text(run("yard", "node", "invite"))


def write_toml(path: Path, settings: dict[str, object]) -> None:
    path.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items()))


def query(*command: str) -> Any:
    """The JSON output of a `yard` command, or None if the command fails."""
    return json.loads(output_of("yard", *command, "-o", "json") or "null")


def are_all_coordinators_voters() -> bool:
    members = (query("cluster", "status") or {}).get("members", [])
    voters = [m for m in members if m["role"] in ("Leader", "Follower") and m["reachable"]]
    return len(voters) == len(COORDINATOR_ADDRESSES)


def is_node_up(name: str) -> bool:
    """A node is `Up` as soon as it joins, but reports capabilities only once its agent runs."""
    node = query("node", "show", name)
    return bool(node and node["state"] == "Up" and node["capabilities"])


if __name__ == "__main__":
    sys.exit(main())
