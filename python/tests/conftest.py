"""These tests run against an installed wheel; see scripts/test-python."""

import os
import signal
import subprocess
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import pytest


@pytest.fixture(scope="session", autouse=True)
def cluster():
    # A shell ignores SIGINT in its background jobs, and their subprocesses would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="yard-") as home:
        for name in [name for name in os.environ if name.startswith("YARD_")]:
            del os.environ[name]
        os.environ.update(HOME=home, XDG_CONFIG_HOME=f"{home}/config", XDG_DATA_HOME=f"{home}/data")
        os.environ.update(MLFLOW_DISABLE_TELEMETRY="true", HF_HUB_OFFLINE="1", DO_NOT_TRACK="1")
        try:
            subprocess.run(["yard", "dev", "--detach"], check=True)
            yield
        finally:
            subprocess.run(["yard", "dev", "stop"], check=True)


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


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
def kill_node():
    """Kills an agent and its jobs. `yard dev --detach` starts the agent again."""

    def kill_node(name):
        import psutil

        pid_file = Path(os.environ["XDG_DATA_HOME"], f"yard/dev/{name}.pid")
        agent = psutil.Process(int(pid_file.read_text().split()[0]))
        for process in [agent, *agent.children(recursive=True)]:
            with suppress(psutil.NoSuchProcess):
                process.kill()

    return kill_node


def pytest_addoption(parser):
    parser.addoption("--slow", action="store_true")


def pytest_configure(config):
    config.addinivalue_line("markers", "slow: needs training frameworks, MLflow or Jupyter")


def pytest_runtest_setup(item):
    if item.get_closest_marker("slow") and not item.config.getoption("--slow"):
        pytest.skip("slow: run scripts/test --all python")
