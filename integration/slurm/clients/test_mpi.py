"""Debian's Open MPI, in a batch job on two nodes."""

from pathlib import Path

import pytest
from support import NODES, PROGRAMS, run


@pytest.mark.parametrize("launcher", ["srun --mpi=pmix", "mpirun.openmpi"], ids=["srun", "mpirun"])
def test_all_reduce(launcher, monkeypatch):
    # The nodes report more CPUs than the machine has, so ranks must not spin.
    monkeypatch.setenv("OMPI_MCA_mpi_yield_when_idle", "1")
    monkeypatch.setenv("OMPI_MCA_hwloc_base_binding_policy", "none")
    run("mpicc.openmpi", "-o", "allreduce", PROGRAMS / "allreduce.c")
    options = ["--nodes=2", "--ntasks-per-node=2", "--output=ranks.out", "--error=ranks.err"]
    run("sbatch", "--wait", *options, "--wrap", f"{launcher} ./allreduce")

    rows = sorted(line.split() for line in Path("ranks.out").read_text().splitlines())
    assert [row[:3] for row in rows] == [[str(rank), "4", "6"] for rank in range(4)]
    hosts = [row[3] for row in rows]
    assert hosts[0] == hosts[1] != hosts[2] == hosts[3]
    assert set(hosts) <= NODES
