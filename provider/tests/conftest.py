"""A real cluster and fake clouds; see scripts/test-clouds."""

import importlib
import os
import tempfile

import pytest
from harness import Provider, yard

CLOUDS = "aws", "azure", "gcp"


def pytest_addoption(parser):
    parser.addoption("--slow", action="store_true")


def pytest_runtest_setup(item):
    if item.get_closest_marker("slow") and not item.config.getoption("slow"):
        pytest.skip("slow: needs --slow")


def pytest_generate_tests(metafunc):
    """A test runs on the cloud in its name, or else on all. Each cloud has its own worker."""
    if "cloud" in metafunc.fixturenames:
        names = [it for it in CLOUDS if f"_{it}_" in metafunc.function.__name__] or CLOUDS
        cases = [pytest.param(it, marks=pytest.mark.xdist_group(it)) for it in names]
        metafunc.parametrize("cloud", cases, indirect=True)


@pytest.fixture(scope="session", autouse=True)
def cluster():
    with tempfile.TemporaryDirectory(prefix="yard-") as home:
        for name in list(os.environ):
            if (
                name in ("YARD_ADDR", "YARD_CONTEXT")
                or name.startswith("AWS_")
                or name.lower().endswith("_proxy")
            ):
                del os.environ[name]
        os.environ.update(HOME=home, XDG_CONFIG_HOME=f"{home}/config", XDG_DATA_HOME=f"{home}/data")
        os.chdir(home)
        try:
            yard("dev --detach --nodes 2")
            yield
        finally:
            yard("dev stop")
            os.chdir("/")


@pytest.fixture
def cloud(request, tmp_path):
    fake = importlib.import_module(f"fake_{request.param}").Cloud(tmp_path)
    yield fake
    fake.stop()
    assert fake.violations == []
    assert [name for name, count in fake.created.items() if count > 1] == []


@pytest.fixture
def provider(cloud):
    service = Provider(cloud)
    yield service
    service.kill()
