"""These tests run against an installed wheel; see scripts/test-python.

As root, they use the cluster of `hosts.py`, whose nodes lack the test's working directory. A test
that takes `tmp_path` or `shared_directory` runs in a directory that the nodes share. The marker
`dev`, the option `--dev`, or an ordinary account selects `yard dev`, which shares everything.
"""

import os
import signal
import subprocess
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import hosts
import pytest
import yardwork


@pytest.fixture(scope="session")
def home():
    # A shell ignores SIGINT in its background jobs, and their subprocesses would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="yard-") as home:
        for name in [name for name in os.environ if name.startswith("YARD_")]:
            del os.environ[name]
        os.environ.update(HOME=home, XDG_CONFIG_HOME=f"{home}/config", XDG_DATA_HOME=f"{home}/data")
        os.environ.update(MLFLOW_DISABLE_TELEMETRY="true", HF_HUB_OFFLINE="1", DO_NOT_TRACK="1")
        yield Path(home)
        if Path(home, "data/yard/dev").exists():
            subprocess.run(["yard", "dev", "stop"], check=True)


@pytest.fixture(scope="session")
def dev_cluster(home):
    subprocess.run(["yard", "dev", "--detach"], check=True)


@pytest.fixture(scope="session", autouse=True)
def cluster(request, home, tmp_path_factory):
    """The `Hosts`, or None if all tests use `yard dev`."""
    if os.geteuid() != 0 or request.config.getoption("--dev"):
        yield request.getfixturevalue("dev_cluster")
        return
    cluster = hosts.Hosts([home, tmp_path_factory.getbasetemp()], hosts.installation(yardwork))
    try:
        cluster.start()
        os.environ["YARD_CONTEXT"] = hosts.CONTEXT
        yield cluster
    finally:
        os.environ.pop("YARD_CONTEXT", None)
        cluster.stop()


@pytest.fixture
def own_hosts(request, cluster, monkeypatch):
    """The `Hosts` of this test, or None if it uses `yard dev`."""
    if not request.node.get_closest_marker("dev"):
        return cluster
    request.getfixturevalue("dev_cluster")
    monkeypatch.setenv("YARD_CONTEXT", "dev")
    return None


@pytest.fixture
def shared_directory(own_hosts, tmp_path_factory):
    """The working directory, in which jobs can also read and write, as on NFS."""
    if not own_hosts:
        yield tmp_path_factory.mktemp("shared")
        return
    path = Path(tempfile.mkdtemp(dir=own_hosts.shared))
    path.chmod(0o777)
    umask = os.umask(0)
    yield path
    os.umask(umask)


@pytest.fixture
def tmp_path(shared_directory):
    return shared_directory


@pytest.fixture(autouse=True)
def directory(request, own_hosts, tmp_path_factory, monkeypatch):
    if "shared_directory" in request.fixturenames:
        monkeypatch.chdir(request.getfixturevalue("shared_directory"))
    else:
        monkeypatch.chdir(tmp_path_factory.mktemp("private"))


@pytest.fixture
def run():
    """Runs a shell line, checks its exit code, and returns all its output."""

    def run(line, code=0):
        ran = subprocess.run(
            line, shell=True, capture_output=True, text=True, timeout=600, check=False
        )
        assert ran.returncode == code, ran.stdout + ran.stderr
        return ran.stdout + ran.stderr

    return run


@pytest.fixture
def until():
    def until(condition):
        deadline = time.monotonic() + 300
        while not condition():
            assert time.monotonic() < deadline
            time.sleep(0.1)

    return until


@pytest.fixture
def kill_node(own_hosts):
    """Kills an agent and its jobs. The agent starts again after the test."""
    if own_hosts:
        yield own_hosts.kill
        own_hosts.boot()
        return

    def kill_node(name):
        import psutil

        pid_file = Path(os.environ["XDG_DATA_HOME"], f"yard/dev/{name}.pid")
        agent = psutil.Process(int(pid_file.read_text().split()[0]))
        for process in [agent, *agent.children(recursive=True)]:
            with suppress(psutil.NoSuchProcess):
                process.kill()

    yield kill_node
    subprocess.run(["yard", "dev", "--detach"], check=True)


def pytest_addoption(parser):
    parser.addoption("--slow", action="store_true")
    parser.addoption("--dev", action="store_true", help="use `yard dev`, even as root")


def pytest_configure(config):
    config.addinivalue_line("markers", "slow: needs training frameworks, MLflow or Jupyter")
    config.addinivalue_line("markers", "dev: needs nodes that share the account and its processes")


def pytest_runtest_setup(item):
    if item.get_closest_marker("slow") and not item.config.getoption("--slow"):
        pytest.skip("slow: run scripts/test --all python")
