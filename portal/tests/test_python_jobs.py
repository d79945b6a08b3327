"""The pages of the jobs that the Python SDK submits for a function."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from playwright.sync_api import expect
from support import HERE, YARD, shown

pytestmark = pytest.mark.slow

PHONE = {"width": 390, "height": 700}
WRAPPER = "yard-attached"
PRELUDE = """import contextlib, os, numpy, yardwork as yard
small = {"cpus": 0.1, "memory": "128MiB", "pool": "default"}
"""


def python(code):
    """Runs a program that uses the SDK of this repository, and returns what it prints."""
    path = f"{Path(YARD).parent}:{os.environ['PATH']}"
    environment = os.environ | {"PYTHONPATH": str(HERE.parents[1] / "python/src"), "PATH": path}
    command = [sys.executable, "-c", PRELUDE + code]
    return subprocess.check_output(command, env=environment, text=True, timeout=300).strip()


def submit_function(code):
    python(code)
    return shown("show last")["id"]


def expect_no_internals(page):
    assert not re.search(
        rf"{WRAPPER}|yard-(map|score|exec)|\$(pickle|float)", page.inner_text("main")
    )


def rerun_with_more_memory(page, job):
    page.goto(f"jobs/{job}")
    page.get_by_role("button", name="Rerun", exact=True).click()
    page.get_by_label("Memory per node").fill("512MiB")
    with page.expect_navigation():
        page.get_by_role("button", name=f"Rerun job {job}").click()
    expect(page.locator("#title .badge")).to_have_text("Succeeded")
    return page.url.rsplit("/", 1)[1]


def test_a_map_shows_its_results_and_continues_with_more_memory(page):
    job = submit_function("""
def square(x):
    b"x" * (200 << 20 if x == 5 else 0)
    return {"square": numpy.float32(x * x), "tag": "<b>"}
with contextlib.suppress(yard.JobFailedError):
    yard.map(square, range(10), batch=2, max_running=1, **small)
""")
    page.goto(f"jobs/{job}")
    expect(page.locator("#job-stats")).to_contain_text("40%2 of 5 tasks succeeded, 1 failed")
    expect(page.locator("#summary")).to_contain_text("yard.map over 10 items")
    expect(page.locator("#results")).to_contain_text('items[3] {"square": 9.0, "tag": "<b>"}')
    expect_no_internals(page)
    page.get_by_role("link", name="items[4:6]").click()
    expect(page.locator("#preview")).to_contain_text('items[4] {"square": 16.0')
    for address in f"jobs/{job}/spec", f"submit?clone={job}&failed=true":
        page.goto(address)
        expect(page.get_by_text(WRAPPER)).to_be_hidden()

    retry = rerun_with_more_memory(page, job)
    squares = python(f"print([int(row['square']) for row in yard.job({retry}).result()])")
    assert squares == str([x * x for x in range(10)])
    assert shown(f"show {retry}")["counts"]["succeeded"] == 5


def test_a_score_shows_its_values_and_the_errors_of_its_items(page):
    job = submit_function("""
def invert(xs):
    return [numpy.float32(1 / x) for x in xs]
batch = dict(size=1, retries=0, max_failed_items=1)
yard.score(invert, [4, 2, 0], workers=1, batch=batch, **small)
""")
    page.goto(f"jobs/{job}")
    expect(page.locator("#results tbody tr").first).to_have_text(re.compile(r"items\[0\].*0\.25"))
    expect(page.locator("#failed-items")).to_contain_text(re.compile(r"items\[2\].*ZeroDivision"))
    expect_no_internals(page)
    for card, text in ("#failed-items", "ZeroDivisionError"), ("#results", "0.25"):
        page.goto(f"jobs/{job}")
        page.locator(card).get_by_role("link", name="Show more").click()
        expect(page.locator("#preview")).to_contain_text(text)
        expect_no_internals(page)


def test_a_score_and_a_search_continue_with_more_memory(page):
    function = """
def job_id(x):
    b"x" * (200 << 20 if x == 2 else 0)
    return int(os.environ["YARD_JOB_ID"])
"""
    job = submit_function(f"""{function}
batch = dict(size=1, retries=0, max_failed_items=1)
yard.score(lambda xs: list(map(job_id, xs)), [1, 2, 3], workers=1, batch=batch, **small)
""")
    retry = rerun_with_more_memory(page, job)
    assert python(f"print(list(yard.job({retry}).result()))") == f"[{job}, {retry}, {job}]"

    job = submit_function(f"""{function}
yard.search(job_id, dict(x=[1, 2, 3]), metric="id", goal="max", **small).wait(check=False)
""")
    retry = rerun_with_more_memory(page, job)
    assert shown(f"show {retry}")["task_count"] == 1
    expect(page.locator("#best-trial")).to_contain_text(f"id, highest{retry}x2")


def test_a_search_opens_with_its_winner_and_a_trial_has_one_state(page):
    job = submit_function("""
def train(lr):
    for step in range(1, 4):
        yard.report(step=step, loss=lr / step)
settings = {"early_stop": {"min_steps": 1, "factor": 2}, "max_running": 1, "experiment": "winners"}
yard.search(train, {"lr": [1, 2, 3]}, metric="loss", goal="min", **settings, **small).wait()
""")
    for size in PHONE, {"width": 1280, "height": 720}:
        page.set_viewport_size(size)
        page.goto(f"jobs/{job}")
        expect(page.locator("#best-trial")).to_contain_text("loss, lowest0.3333lr1")
        for selector in "#best-trial", "#leaderboard tr.best":
            expect(page.locator(selector)).to_be_in_viewport(ratio=1)
    expect_no_internals(page)
    for address in "", "?task=2", "?view=tasks":
        page.goto(f"jobs/{job}{address}")
        expect(page.locator("main")).to_contain_text("Stopped")
        expect(page.locator("main")).not_to_contain_text(re.compile("cancell?ed", re.IGNORECASE))
    for address in f"compare?run={job}[0]&run={job}[2]", "experiments/winners":
        page.goto(address)
        expect(page.locator("main")).to_contain_text("Stopped")
        expect(page.locator("main")).not_to_contain_text("Cancelled")


def test_an_executor_cannot_run_again_without_its_caller(page):
    job = submit_function("""
with yard.Executor(max_workers=1, **small) as executor:
    executor.submit(abs, -1).result()
""")
    page.goto(f"jobs/{job}")
    expect(page.locator("#summary")).to_contain_text("yard.Executor")
    expect(page.locator("#title")).not_to_contain_text(re.compile("Clone|Rerun"))
    expect_no_internals(page)
