"""The Logs tab: which log it opens, how the log looks, and the search."""

import shlex
import shutil
from pathlib import Path

import pytest
from playwright.sync_api import expect
from support import TARGET, submit, until, yard
from test_pages import AXE

BARS = r"""
import sys
write = sys.stderr.write
write("\x1b[38;5;208mstart\x1b[0m\n")
for step in range(3000):
    write(f"\rtrain {step}/3000 |{'█' * (step // 100):30}|")
write("\nepoch 1")
for step in range(900):
    write(f"\n\rbatch {step}\x1b[A")
write("\n\n\x1b[34;44mdone\n")
"""


def finished(name, command, **fields):
    job = submit(name, command, **{"retry": "none"} | fields)
    until(lambda: job in yard("ls --all --state succeeded,failed -o name").split())
    return job


def search(page, text):
    page.get_by_label("Search", exact=True).fill(text)
    page.get_by_role("button", name="Search all logs").click()


def test_progress_bars_and_colors_look_as_in_a_terminal(page):
    job = finished("bars", f"python3 -c {shlex.quote(BARS)}")
    page.goto(f"jobs/{job}/logs")
    lines = page.locator("#log > div")
    bar = f"train 2999/3000 |{'█' * 29} |"
    expect(lines).to_have_text(["start", bar, "epoch 1", "batch 899", "done"], timeout=5000)
    expect(lines.get_by_text("start")).to_have_css("color", "rgb(255, 136, 0)")

    # An offset beyond the end must not reach the agent, which would record a truncation.
    for position in "at=999999999", "from=0.2.999999999", "from=0.2.999999999&q=a":
        page.goto(f"jobs/{job}/logs?{position}")
        expect(page.locator("main")).not_to_contain_text("missing", timeout=5000)
    page.goto(f"jobs/{job}/logs?q=train")
    expect(lines).to_contain_text(["and 2999 earlier updates"])
    page.goto(f"jobs/{job}/logs?find=train+15")
    expect(page.locator("#log .target")).to_contain_text("train 1599/3000")
    page.goto(f"jobs/{job}/logs?stream=stdout")
    expect(page.locator("#log")).to_have_text("Nothing has been written to stdout.")


def test_the_tab_opens_the_rank_that_failed(page):
    fails = "echo hello; if [ $YARD_RANK = 1 ]; then echo boom >&2; exit 1; fi; sleep 20"
    page.goto(f"jobs/{finished('gang', fails, nodes=2)}/logs")
    expect(page.locator("#log")).to_contain_text("boom", timeout=5000)
    expect(page.locator("#log-notice")).to_have_text("Rank 1 failed: Exited(1). This is its log.")
    expect(page.locator("[name=rank] :checked")).to_have_text("1 · Failed")
    expect(page.locator("[name=rank] [value='0']")).to_have_text("0")
    page.locator("[name=rank]").select_option("0")
    page.get_by_role("button", name="Show").click()
    expect(page.locator("#log")).to_have_text("hello")
    expect(page.get_by_role("link", name="Open its log")).to_be_visible()


def test_a_search_covers_all_tasks_with_failures_first(page):
    command = "seq 900; echo shard $YARD_TASK_INDEX; seq 900; [ $YARD_TASK_INDEX != 2 ]"
    job = finished("shards", command, array="0-3")
    page.goto(f"jobs/{job}/logs")
    expect(page.locator("[name=task] :checked")).to_have_text("2 · Failed: Exited(1)", timeout=5000)
    search(page, "SHARD")
    lines = page.locator("#log > div")
    expect(lines).to_contain_text(["shard 2", "shard 0", "shard 1", "shard 3"])
    lines.last.get_by_role("link").click()
    expect(page.locator("#log .target")).to_have_text("shard 3")
    expect(page.locator("#log .target")).to_be_in_viewport()
    search(page, "absent")
    expect(page.locator("#log")).to_contain_text("No line in the searched logs contains")
    expect(page.locator("#log-bar")).to_contain_text("4 searched logs")

    for directory in list(Path.home().glob(f"data/yard/dev/*/logs/{job}/1.1")):
        shutil.rmtree(directory)
    page.reload()
    expect(page.locator("#unread-logs")).to_contain_text("Task 1, attempt 1, rank 0: ")


@pytest.mark.slow
def test_a_search_covers_earlier_attempts(page):
    command = "[ $YARD_ATTEMPT = 2 ] || { echo NCCL error >&2; exit 1; }"
    job = finished("restarted", command, retry={"user": 1, "backoff": "1s..1s"})
    page.goto(f"jobs/{job}/logs?q=nccl")
    expect(page.locator("#log h2")).to_contain_text(["Attempt 1, rank 0"], timeout=5000)
    page.evaluate((TARGET / "browser/node_modules/axe-core/axe.min.js").read_text())
    assert page.evaluate(AXE) == []
    page.goto(f"jobs/{job}/logs")
    page.get_by_role("link", name="Open its log").click()
    expect(page.locator("#log")).to_have_text("NCCL error")


@pytest.mark.slow
def test_a_search_continues_until_each_log_and_line_is_covered(page):
    job = finished("many", "seq -f 'line %g' 60; [ $YARD_TASK_INDEX != 20 ]", array="1-24")
    page.goto(f"jobs/{job}/logs?q=line")
    titles = page.locator("#log h2 a").all_inner_texts()
    page.get_by_role("link", name="Continue the search").click()
    expect(page.locator("#log-bar")).to_contain_text("after those of the previous page")
    page.wait_for_load_state()
    titles += page.locator("#log h2 a").all_inner_texts()
    tasks = [20, *range(1, 20), *range(21, 25)]
    assert titles == [f"Task {task}, attempt 1, rank 0" for task in tasks]
    page.get_by_role("link", name="Continue in this log").first.click()
    expect(page.locator("#log > div > span")).to_have_text([f"line {n}" for n in range(51, 61)])
