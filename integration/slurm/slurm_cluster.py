"""Starts a real Slurm cluster in new namespaces, runs one command on its login host, and exits.

Slurm's packages are visible only in these namespaces.
"""

import os
import shutil
import sys
from pathlib import Path

import cluster
from cluster import ACCOUNT, CLUSTER_NAME, LOGIN_ADDRESS, LOGIN_HOST, NODE_ADDRESSES, USER
from processes import STATE, Daemons, output_of, run

SERVICE_USER_IDS = {"slurm": 64030, "munge": 64031, "mysql": 64032}


def main() -> int:
    parser = cluster.argument_parser(__doc__)
    parser.add_argument("--packages", type=Path, required=True, help="unpacked Debian packages")
    arguments = parser.parse_args()
    return cluster.run_cluster(arguments, lambda: start(arguments.packages.resolve()))


def start(packages: Path) -> None:
    run("mount", "-t", "overlay", "-o", f"lowerdir={packages}/usr:/usr", "overlay", "/usr")
    write_configuration()
    daemons = Daemons()
    start_accounting(daemons)
    start_scheduler(daemons)


def write_configuration() -> None:
    """Writes the users, host names, Slurm's configuration, directories and fake GPU devices."""
    for name, uid in SERVICE_USER_IDS.items():
        cluster.create_user(name, uid)
    cluster.create_directory(Path("/run/munge"), owner="munge")
    cluster.write_hosts(Path("/etc/hosts"), {LOGIN_HOST: LOGIN_ADDRESS} | NODE_ADDRESSES)

    shutil.copytree(Path(__file__).parent / "etc", "/etc/slurm", dirs_exist_ok=True)
    shutil.chown("/etc/slurm/slurmdbd.conf", "slurm")
    os.chmod("/etc/slurm/slurmdbd.conf", 0o600)
    for index in range(2):
        run("mknod", f"{STATE}/gpu{index}", "c", "1", "3")  # the device numbers of /dev/null


def start_accounting(daemons: Daemons) -> None:
    """Starts munge, MariaDB and slurmdbd, and registers the cluster, the account and the user."""
    files = [f"--key-file={STATE}/munge/key", f"--seed-file={STATE}/munge/seed"]
    run("mungekey", f"--keyfile={STATE}/munge/key", user="munge")
    daemons.start("munged", "munged", "--foreground", *files, user="munge")
    daemons.wait_until("munged", lambda: output_of("munge", "--no-input") is not None)

    storage = ["--no-defaults", f"--datadir={STATE}/mysql", "--innodb-log-file-size=16M"]
    run("mariadb-install-db", *storage, "--skip-test-db", user="mysql")
    # Only the login host reaches the database, so slurmdbd needs no password.
    options = [*storage, "--skip-grant-tables", "--bind-address=127.0.0.1"]
    options += [f"--socket={STATE}/mysql/socket"]
    daemons.start("mariadbd", "mariadbd", *options, user="mysql")
    query = ["mariadb", "--no-defaults", f"--socket={STATE}/mysql/socket", "--execute=select 1"]
    daemons.wait_until("mariadbd", lambda: output_of(*query) is not None)

    daemons.start("slurmdbd", "slurmdbd", "-D", user="slurm")
    daemons.wait_until("slurmdbd", lambda: output_of("sacctmgr", "list", "cluster") is not None)
    run("sacctmgr", "--immediate", "add", "cluster", CLUSTER_NAME)
    run("sacctmgr", "--immediate", "add", "account", ACCOUNT)
    run("sacctmgr", "--immediate", "add", "user", USER, f"defaultaccount={ACCOUNT}")


def start_scheduler(daemons: Daemons) -> None:
    """Starts slurmctld and each node's slurmd, and waits until all nodes are idle."""
    daemons.start("slurmctld", "slurmctld", "-D", user="slurm")
    daemons.wait_until("slurmctld", lambda: output_of("sinfo") is not None)
    for name in NODE_ADDRESSES:
        daemons.start(name, *cluster.host_command(name, "slurmd -D"))
    all_idle = f"{len(NODE_ADDRESSES)} idle\n"
    states = ["sinfo", "-h", "-p", "main", "-o", "%D %T"]
    daemons.wait_until("slurmd", lambda: output_of(*states) == all_idle)


if __name__ == "__main__":
    sys.exit(main())
