"""The shared portal with 100,000 jobs, 1,000 nodes, large arrays and logs, and 100 viewers.

Fails if a page has an error, or if its median time exceeds 200 ms.
"""

from __future__ import annotations

import argparse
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
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import portal_scene
from dev_cluster import dev_cluster, figure, milliseconds
from playwright.sync_api import Page, sync_playwright
from portal_scene import FinishedJobs, Yard

PAGE_MS_MAX = 200
REQUESTS_PER_PAGE = 20
SUBMITTERS = 40
POLLED_PAGES = [
    "overview",
    "jobs",
    "jobs_queued",
    "jobs_no_match",
    "jobs_by_label",
    "job_queued",
    "search",
    "trial",
    "log",
    "compare",
    "experiment",
    "experiments",
    "nodes",
    "pools",
    "usage",
]


class PageError(Exception):
    """A response whose status is not 200."""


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
        if response.status != 200:
            raise PageError(f"/{path} has status {response.status}: {answer[-300:]!r}")
        return answer

    def time_ms(self, path: str) -> float:
        return milliseconds(lambda: self.call(path))


def fill(port: int, token: str, jobs: int) -> None:
    """One job in ten stays queued, and the others are canceled."""

    def part(count: int) -> None:
        client = Client(port, token)
        for n in range(count):
            spec = {
                "name": f"run-{n}",
                "command": "true",
                "experiment": f"e{n % 100}",
                "pool": "default",
                "resources": {"gpus": 8},
            }
            [job] = json.loads(client.call("api/v1/jobs", {"spec": spec}))["job_ids"]
            if n % 10:
                client.call(f"api/v1/jobs/{job}/cancel", {})

    with ThreadPoolExecutor(SUBMITTERS) as pool:
        list(pool.map(part, [jobs // SUBMITTERS] * SUBMITTERS))


def time_pages(client: Client, pages: dict[str, str]) -> dict[str, str]:
    """Returns the problem of each page that has an error or is too slow."""
    problems = {}
    for name, path in pages.items():
        try:
            times = [client.time_ms(path) for _ in range(REQUESTS_PER_PAGE)]
        except PageError as error:
            problems[name] = str(error)
            continue
        median = statistics.median(times)
        figure(f"page_{name}_median", median, "ms")
        figure(f"page_{name}_max", max(times), "ms")
        if median > PAGE_MS_MAX:
            problems[name] = f"/{path} takes {median:.0f} ms"
        elif slow_count := sum(time_ms > PAGE_MS_MAX for time_ms in times):
            print(f"# {name}: {slow_count} of {len(times)} requests exceed {PAGE_MS_MAX} ms")
    return problems


def in_browser(page: Page, yard: Yard, jobs: FinishedJobs, options: argparse.Namespace) -> None:
    search, log = jobs.search, jobs.log
    figure("browser_nodes_load", milliseconds(lambda: page.goto("nodes")), "ms")
    figure("browser_array_load", milliseconds(lambda: page.goto(f"jobs/{jobs.array}")), "ms")
    figure("browser_search_load", milliseconds(lambda: page.goto(f"jobs/{search}")), "ms")
    assert f"Leaderboard ({options.trials})" in page.content()
    figure("browser_log_load", milliseconds(lambda: page.goto(f"jobs/{log}/logs")), "ms")
    figure("browser_log_search", milliseconds(lambda: page.goto(f"jobs/{log}/logs?q=needle")), "ms")
    assert page.locator("mark").count() == 1
    grep = ["sh", "-c", f'"$0" logs {log} | grep -ic needle', options.program]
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


def viewers(yard: Yard, port: int, pages: list[str], count: int) -> None:
    """Each is another user, and polls as a visible tab does."""
    clients = []
    for n in range(count):
        yard("user", "add", f"viewer{n}", "--role=viewer", "--workspace=default")
        clients.append(Client(port, yard("user", "credential", f"viewer{n}")))
    end = time.monotonic() + 30

    def view(n: int) -> list[float]:
        times = []
        while time.monotonic() < end:
            times.append(clients[n].time_ms(pages[n % len(pages)]))
            time.sleep(min(max(0.4, 3e-3 * times[-1]), 15))
        return times

    with ThreadPoolExecutor(count) as pool:
        times = [one for part in pool.map(view, range(count)) for one in part]
    figure("viewers_requests", len(times) / 30, "1/s")
    figure("viewers_median", statistics.median(times), "ms")


def measure(yard: Yard, port: int, server: str, options: argparse.Namespace) -> dict[str, str]:
    """Returns the problems of pages, as `time_pages` does."""
    finished = portal_scene.run_jobs(yard, options.trials, options.tasks, options.log_size)
    yard("submit", "--gpus=8", "--cpus=0.1", "--", "sleep", "1d")
    token = yard("portal", "token")
    fill(port, token, options.jobs)
    queued = yard("submit", "--gpus=8", "--pool=default", "--", "true")
    yard("pool", "create", "burst", "--provider=local", "--shape=1cpu-512mb", "--max=0")
    with portal_scene.simulated_nodes(yard, options.agents, server, options.nodes):
        gang, array = portal_scene.occupy_fleet(yard, options.nodes, options.tasks)
        node = "sim0" if options.nodes else "n2"
        pages = portal_scene.page_addresses(finished, gang, array, queued, node)
        client = Client(port, token)
        problems = time_pages(client, pages | {"healthz": "healthz"})
        nodes = json.loads(client.call("api/v1/nodes"))["items"]
        figure("nodes_up", sum(node["state"] == "Up" for node in nodes), "nodes")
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
            in_browser(page, yard, finished, options)
        if options.viewers:
            viewers(yard, port, [pages[name] for name in POLLED_PAGES], options.viewers)
    return problems


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    parser.add_argument("program", type=os.path.abspath, help="the yard program to measure")
    parser.add_argument(
        "--agents", type=os.path.abspath, help="the cluster benchmark, which simulates the nodes"
    )
    parser.add_argument("--nodes", type=int, default=1_000, help="simulated nodes")
    parser.add_argument("--jobs", type=int, default=100_000, help="queued and canceled jobs")
    parser.add_argument("--tasks", type=int, default=100_000, help="tasks per array; at least 8")
    parser.add_argument("--trials", type=int, default=2_000, help="search trials; at least 8")
    parser.add_argument("--log-size", default="1GB", help="size of the large log")
    parser.add_argument("--viewers", type=int, default=100, help="users who poll pages")
    options = parser.parse_args()
    if options.nodes and not options.agents:
        parser.error("simulated nodes need --agents; or pass --nodes 0")
    if options.jobs < 2 * SUBMITTERS or min(options.tasks, options.trials) < 8:
        parser.error(f"the pages need at least {2 * SUBMITTERS} jobs, 8 tasks and 8 trials")
    return options


def main() -> None:
    options = parse_options()
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with dev_cluster(options.program, 1) as yard:
        portal_scene.allow_long_leases(yard)
        yard("dev", "--nodes=2", "--gpus-fake=8", "--detach")
        server = json.loads(yard("cluster", "status", "-o", "json"))["members"][0]["address"]
        yard("service", "add", "portal", "--kind=portal", "--token-file=token")
        address = f"127.0.0.1:{port}"
        Path("portal.toml").write_text(
            f'url = "https://{address}"\nlisten = "{address}"\ndirectory = "{os.getcwd()}/portal"'
        )
        words = ["portal", "--config", "portal.toml", f"--server={server}", "--token-file=token"]
        with subprocess.Popen([options.program, *words]) as portal:
            try:
                problems = measure(yard, port, server, options)
                peak = Path(f"/proc/{portal.pid}/status").read_text().split("VmHWM:")[1].split()[0]
                figure("portal_peak_memory", int(peak) / 1024, "MiB")
            finally:
                portal.terminate()
    if problems:
        sys.exit("\n".join(f"page {name}: {problem}" for name, problem in problems.items()))


if __name__ == "__main__":
    main()
