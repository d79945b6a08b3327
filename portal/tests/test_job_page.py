"""A job's page: how far the job is, whether it is healthy, and what went wrong."""

import re
from contextlib import contextmanager

import pytest
from playwright.sync_api import expect
from support import shown, submit, until, yard


@contextmanager
def unfinished_job(*arguments, **fields):
    job = submit(*arguments, **fields)
    try:
        yield job
    finally:
        yard(f"cancel {job}")


def confirm(page, button, confirmation):
    page.get_by_role("button", name=button, exact=True).click()
    with page.expect_navigation():
        page.get_by_role("dialog").get_by_role("button", name=confirmation).click()


def test_a_failure_links_to_its_node_and_log_line(page):
    command = r"printf '\e[31mOSError: <b>shard\e[0m\n' >&2; exit 3"
    job = submit("page-failed", command, "ann", 2, retry="none", labels={"team": "a"})
    yard(f"wait {job}", code=3)
    page.goto(f"jobs/{job}")
    status = page.locator(".explanation")
    expect(status.locator(".lead")).to_have_text("Failed: the program exited with code 3")
    expect(status.locator("pre")).to_have_text("OSError: <b>shard")
    expect(status).not_to_contain_text(re.compile("yours|yard logs"))
    expect(status.locator("a[href^='nodes/']")).to_have_count(1)
    expect(status.get_by_role("link", name="Open the log here")).to_have_attribute(
        "href", f"jobs/{job}/logs?attempt=1&rank=0&find=OSError%3A+%3Cb%3Eshard"
    )
    expect(page.get_by_role("group", name="Ranks").locator("td.num").first).to_have_text("2")
    expect(page.locator(".job-command")).to_have_text(command)
    expect(page.get_by_role("link", name="team=a")).to_be_visible()


def test_a_restarted_job_shows_its_progress_and_folds_the_old_failure(page):
    retry = {"user": 1, "backoff": "1s..1s"}
    with unfinished_job("page-restarted", "python3 train.py 9000 0.05 2", retry=retry) as job:
        page.goto(f"jobs/{job}")
        stats = page.locator("#job-stats")
        expect(stats).to_contain_text("in 2 attempts")
        progress = r"\d+ of 9000 steps\s*last step \S+ ago, loss [\d.]+\s*Estimated finish\s*in \d"
        expect(stats).to_contain_text(re.compile(progress))
        traceback = page.locator(".excerpt")
        expect(traceback).to_be_hidden()
        page.get_by_text("Earlier, in attempt 1").click()
        expect(traceback).to_be_visible()
        page.get_by_text("Connect from your terminal").click()
        page.context.grant_permissions(["clipboard-read", "clipboard-write"])
        page.get_by_role("button", name=f"Copy yard exec {job}").click()
        until(lambda: page.evaluate("navigator.clipboard.readText()") == f"yard exec {job}")


def test_a_task_has_its_own_state_and_can_be_canceled_alone(page):
    command = "[ $YARD_TASK_INDEX = 0 ] || sleep 600"
    with unfinished_job("page-tasks", command, array="0-2") as job:
        page.goto(f"jobs/{job}?task=0")
        expect(page.locator("#title .badge")).to_have_text("Succeeded")
        expect(page.get_by_role("button", name="Cancel")).to_have_count(0)
        expect(page.get_by_role("link", name="Clone and edit")).to_have_attribute(
            "href", f"submit?clone={job}&task=0"
        )
        page.goto(f"jobs/{job}?task=1")
        confirm(page, "Cancel task", f"Cancel task 1 of job {job}")
        expect(page.locator(".explanation .lead")).to_contain_text(
            "1 running, 1 succeeded, 1 cancelled"
        )


def test_a_waiting_job_links_to_its_dependency_and_quota_and_can_be_changed(page, ui):
    with (
        unfinished_job("page-first", "true", "ann", hold=True) as first,
        unfinished_job("page-second", "true", "ann", after=[int(first)], time_limit="1h") as job,
    ):
        page.goto(f"jobs/{job}")
        status = page.locator(".explanation")
        expect(status.locator(".lead")).to_have_text("Waiting for other jobs to finish")
        for name, url in (first, f"jobs/{first}"), ("Quota of vision", "quotas?workspace=vision"):
            expect(status.get_by_role("link", name=name, exact=True)).to_have_attribute("href", url)
        page.get_by_role("button", name="Change", exact=True).click()
        page.get_by_label("Time limit per attempt (now 1h)").fill("+1h")
        page.get_by_label("Priority").fill("-5")
        page.keyboard.press("Enter")
        expect(page.get_by_role("status")).to_contain_text("time limit: 1h -> 2h")
        assert shown(f"show {job}")["priority"] == -5
        assert "time_limit" in ui(f"jobs/{job}/set", {"time_limit": "soon"}, 400)["message"]


@pytest.mark.slow
def test_a_job_on_a_priced_vm_has_a_cost(page):
    yard("pool create page-priced --provider local --shape 1cpu-512mb --max 1 --price 36000")
    try:
        job = submit("page-cost", "sleep 1", pool="page-priced")
        yard(f"wait {job}")
        page.goto(f"jobs/{job}")
        expect(page.locator("#job-stats")).to_contain_text(re.compile(r"estimated cost [1-9]"))
    finally:
        yard("pool stop page-priced --yes")
        yard("pool rm page-priced")


def test_rerun_is_absent_for_the_code_of_another_user(page, tmp_path):
    (tmp_path / "train.txt").write_text("code")
    for fields, count in ({}, 1), ({"code": str(tmp_path)}, 0):
        job = submit("page-rerun", "true", "ann", hold=True, **fields)
        yard(f"cancel {job}")
        page.goto(f"jobs/{job}")
        expect(page.locator("#title .badge")).to_have_text("Cancelled")
        expect(page.get_by_role("button", name="Rerun")).to_have_count(count)
