"""A real cluster with fake GPUs, and headless Chromium; see scripts/test-portal."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest
import requests
from playwright.sync_api import expect, sync_playwright
from support import HERE, TARGET, YARD, Api, add_user, running, submit, until, yard

expect.set_options(timeout=30_000)


@pytest.fixture(scope="session", autouse=True)
def cluster():
    with tempfile.TemporaryDirectory(prefix="yard-") as home:
        for name in [
            it for it in os.environ if it.startswith("YARD_") or it.lower().endswith("_proxy")
        ]:
            del os.environ[name]
        os.environ.update(HOME=home, XDG_CONFIG_HOME=f"{home}/config", XDG_DATA_HOME=f"{home}/data")
        os.chdir(home)
        shutil.copy(HERE / "train.py", home)
        shutil.copy(TARGET / "debug/libyard_fake_nvml.so", "libnvidia-ml.so.1")
        Path("gpus").write_text("".join(f"uuid=GPU-{at}\n" for at in range(8)))
        try:
            yard(
                "dev --detach --nodes 1",
                env={"LD_LIBRARY_PATH": home, "YARD_FAKE_NVML": f"{home}/gpus"},
            )
            yard("dev --detach --nodes 6 --gpus-fake 8")
            for user, workspace in ("ann", "vision"), ("ben", "speech"):
                yard(f"workspace create {workspace}")
                add_user(user, f"--role user --workspace {workspace}")
            yard("service add web --kind portal")
            yield
        finally:
            yard("dev stop")
            os.chdir(HERE)


@pytest.fixture(scope="session")
def scene():
    """A restarted training, a running search, a failed gang, a drained node and a growing pool."""
    yard("node drain n6 --reason 'Replacing a power supply'")
    fails = "[ $YARD_RANK = 0 ] && sleep 60; echo 'ValueError: empty shard' >&2; exit 3"
    space = {"lr": "log 2e-4..0.03", "batch": [16, 32, 64], "momentum": "0.0..0.9"}
    # The last trial keeps the search running.
    trial = "python3 train.py 120 0; [ $YARD_TASK_INDEX != 23 ] || sleep 3600"
    report = "cd $YARD_OUTPUT_MODEL; echo weights >model.pt; mkdir plots; echo '<b>' >plots/a.html"
    jobs = SimpleNamespace(
        training=submit(
            "vit-pretrain",
            "python3 train.py 1500 1 130",
            "ann",
            8,
            nodes=2,
            retry={"user": 1, "backoff": "1s..1s"},
            experiment="vit",
            place={"only_nodes": ["n2", "n3"]},
        ),
        failed=submit("whisper-distill", fails, "ben", nodes=2, retry="none"),
        other=submit(
            "conformer-asr",
            "python3 train.py 1200 1",
            "ben",
            6,
            nodes=2,
            place={"only_nodes": ["n4", "n5"]},
        ),
        search=submit(
            "lr-search",
            trial,
            "ann",
            2,
            place={"only_nodes": ["n1"]},
            search=space | {"samples": 24, "metric": "loss", "goal": "min"},
        ),
        finished=submit(
            "vit-baseline",
            f"python3 train.py 300 0; {report}",
            "ann",
            outputs=["model"],
            experiment="vit",
        ),
    )
    yard("pool create burst --provider local --shape 1cpu-512mb --min 1 --max 4 --price 3.06")
    yard(f"wait {jobs.finished}")
    yard(f"wait {jobs.failed}", code=3)
    until(lambda: yard(f"results {jobs.search}").count("Succeeded") == 23)
    jobs.queued = submit("llm-finetune", "true", "ann", 8, nodes=4, priority=-1)
    return jobs


@pytest.fixture(scope="session")
def ui():
    with running(YARD, "ui", "--port=0", "--no-browser", stdout=subprocess.PIPE) as process:
        yield Api(*process.stdout.readline().strip().split("?token="))


@pytest.fixture(scope="session")
def ui_home(ui: Api) -> str:
    """The secret address below which `yard ui` serves a browser that is signed in."""
    return requests.get(f"{ui.url}?token={ui.token}", timeout=60).url


@pytest.fixture(scope="session")
def browser():
    with sync_playwright() as playwright:
        only_loopback = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
        yield playwright.chromium.launch(
            executable_path=shutil.which("chromium"), args=[only_loopback]
        )


@pytest.fixture
def guest(browser, ui_home):
    """A tab that is not signed in."""
    size = {"width": 1360, "height": 860}
    with browser.new_context(base_url=ui_home, viewport=size, ignore_https_errors=True) as context:
        yield context.new_page()


@pytest.fixture
def page(guest, ui):
    """A tab of `yard ui`. An error in its console fails the test."""
    errors, polled_urls = [], set()

    def on_request(request):
        if "yard-version" in request.headers:
            polled_urls.add(request.url)

    def on_console(message):
        # A page may poll once more after its job or pool has been deleted.
        is_late_poll = "404" in message.text and message.location["url"] in polled_urls
        if message.type in ("error", "warning") and not is_late_poll:
            errors.append(message.text)

    guest.context.on("request", on_request)
    guest.context.on("console", on_console)
    guest.context.on("weberror", lambda it: errors.append(it.error.stack))
    guest.goto(f"{ui.url}?token={ui.token}")
    yield guest
    assert errors == []


def pytest_addoption(parser):
    parser.addoption("--slow", action="store_true")


def pytest_configure(config):
    config.addinivalue_line("markers", "slow: runs only with --slow")


def pytest_runtest_setup(item):
    if item.get_closest_marker("slow") and not item.config.getoption("--slow"):
        pytest.skip("slow: run scripts/test --all portal")
