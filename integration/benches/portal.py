"""The shared portal with a large search, a large log, 100,000 jobs and 100 viewers."""

from __future__ import annotations

import http.client
import json
import os
import shutil
import socket
import ssl
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from dev_cluster import dev_cluster, figure
from playwright.sync_api import Page, sync_playwright

JOBS, TRIALS, VALUES, VIEWERS = 100_000, 2_000, 5_000, 100
TRIAL = f"""import os, socket
rate, channel = float(os.environ["YARD_PARAM_LR"]), socket.socket(socket.AF_UNIX)
channel.connect(os.environ["YARD_METRICS_SOCKET"])
line = b'{{"step":%d,"loss":%f}}\\n'
channel.sendall(b"".join(line % (n, 1 / (1 + n * rate)) for n in range(1, {VALUES} + 1)))
"""
Yard = Callable[..., str]


class Client:
    def __init__(self, port: int, token: str) -> None:
        context = ssl.create_default_context(cafile="portal/127.0.0.1.crt")
        self.connection = http.client.HTTPSConnection("127.0.0.1", port, context=context)
        self.headers = {"Authorization": f"Bearer {token}"}

    def call(self, path: str, body: object = None) -> bytes:
        method, data = ("GET", None) if body is None else ("POST", json.dumps(body).encode())
        self.connection.request(method, f"/{path}", data, self.headers)
        response = self.connection.getresponse()
        answer = response.read()
        assert response.status == 200, (path, answer[-600:])
        return answer

    def time_ms(self, path: str) -> float:
        return milliseconds(lambda: self.call(path))


def milliseconds(action: Callable[[], object]) -> float:
    began = time.monotonic()
    action()
    return 1e3 * (time.monotonic() - began)


def fill(port: int, token: str) -> None:
    """One job in ten stays queued, and the others are canceled."""

    def part(count: int) -> None:
        client = Client(port, token)
        for n in range(count):
            spec = {
                "name": f"run-{n}",
                "command": "true",
                "experiment": f"e{n % 100}",
                "resources": {"gpus": 8},
            }
            [job] = json.loads(client.call("api/v1/jobs", {"spec": spec}))["job_ids"]
            if n % 10:
                client.call(f"api/v1/jobs/{job}/cancel", {})

    with ThreadPoolExecutor(40) as pool:
        list(pool.map(part, [JOBS // 40] * 40))


def in_browser(page: Page, yard: Yard, search: str, log: str) -> None:
    figure("browser_search_load", milliseconds(lambda: page.goto(f"jobs/{search}")), "ms")
    assert f"Leaderboard ({TRIALS})" in page.content()
    figure("browser_log_load", milliseconds(lambda: page.goto(f"jobs/{log}/logs")), "ms")
    figure("browser_log_search", milliseconds(lambda: page.goto(f"jobs/{log}/logs?q=needle")), "ms")
    assert page.locator("mark").count() == 1
    grep = ["sh", "-c", f'"$0" logs {log} | grep -ic needle', sys.argv[1]]
    figure("cli_log_grep", milliseconds(lambda: subprocess.check_output(grep)), "ms")
    page.goto("jobs")
    delays = []
    for n in range(20):
        time.sleep(0.037 * n)
        job = yard("submit", "--hold", "--", "true")
        began = time.monotonic()
        while not page.locator(f"#job-{job}").count():
            time.sleep(0.01)
        delays.append(1e3 * (time.monotonic() - began))
    figure("update_median", statistics.median(delays), "ms")
    figure("update_max", max(delays), "ms")


def viewers(yard: Yard, port: int, pages: list[str]) -> None:
    """Each is another user, and polls as a visible tab does."""
    clients = []
    for n in range(VIEWERS):
        yard("user", "add", f"viewer{n}", "--role=viewer", "--workspace=default")
        clients.append(Client(port, yard("user", "credential", f"viewer{n}")))
    end = time.monotonic() + 30

    def view(n: int) -> list[float]:
        times = []
        while time.monotonic() < end:
            times.append(clients[n].time_ms(pages[n % len(pages)]))
            time.sleep(min(max(0.4, 3e-3 * times[-1]), 15))
        return times

    with ThreadPoolExecutor(VIEWERS) as pool:
        times = [one for part in pool.map(view, range(VIEWERS)) for one in part]
    figure("viewers_requests", len(times) / 30, "1/s")
    figure("viewers_median", statistics.median(times), "ms")


def measure(yard: Yard, port: int) -> None:
    Path("trial.py").write_text(TRIAL)
    space = f"search={{lr: log 1e-4..1, b: [1, 2, 4], samples: {TRIALS}, metric: loss, goal: min}}"
    search = yard("submit", "--cpus=1", "--set", space, "--", "/usr/bin/python3", "-S", "trial.py")
    log = yard(
        "submit",
        "--",
        "yes 'step 1234 loss 0.1234 lr 0.0003 tokens 123456789' | head -c 1GB; echo needle",
    )
    yard("wait", search, log)
    yard("submit", "--gpus=8", "--cpus=0.1", "--", "sleep", "1d")
    token = yard("portal", "token")
    fill(port, token)
    queued = yard("submit", "--gpus=8", "--", "true")
    pages = {
        "overview": "",
        "jobs": "jobs",
        "jobs_queued": "jobs?state=queued",
        "jobs_no_match": "jobs?q=nothing",
        "jobs_by_label": "jobs?q=a%3Db",
        "job_queued": f"jobs/{queued}",
        "search": f"jobs/{search}",
        "trial": f"jobs/{search}?task=7",
        "log": f"jobs/{log}/logs",
        "compare": f"compare?a={search}%5B1%5D&b={search}%5B2%5D",
        "experiment": "experiments/e1",
    } | {name: name for name in ("experiments", "nodes", "pools", "usage", "submit", "healthz")}
    client = Client(port, token)
    for name, path in pages.items():
        times = [client.time_ms(path) for _ in range(20)]
        figure(f"page_{name}_median", statistics.median(times), "ms")
        figure(f"page_{name}_max", max(times), "ms")
    with sync_playwright() as playwright:
        only_loopback = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
        browser = playwright.chromium.launch(
            executable_path=shutil.which("chromium"), args=[only_loopback]
        )
        page = browser.new_page(
            base_url=f"https://127.0.0.1:{port}",
            ignore_https_errors=True,
            extra_http_headers=client.headers,
        )
        page.goto("submit")
        in_browser(page, yard, search, log)
    viewers(yard, port, list(pages.values())[:-2])


def main() -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with dev_cluster(sys.argv[1], 1) as yard:
        yard("dev", "--nodes=2", "--gpus-fake=8", "--detach")
        server = json.loads(yard("cluster", "status", "-o", "json"))["members"][0]["address"]
        yard("service", "add", "portal", "--kind=portal", "--token-file=token")
        address = f"127.0.0.1:{port}"
        Path("portal.toml").write_text(
            f'url = "https://{address}"\nlisten = "{address}"\ndirectory = "{os.getcwd()}/portal"'
        )
        words = ["portal", "--config=portal.toml", f"--server={server}", "--token-file=token"]
        with subprocess.Popen([sys.argv[1], *words]) as portal:
            try:
                measure(yard, port)
                peak = Path(f"/proc/{portal.pid}/status").read_text().split("VmHWM:")[1].split()[0]
                figure("portal_peak_memory", int(peak) / 1024, "MiB")
            finally:
                portal.terminate()


if __name__ == "__main__":
    main()
