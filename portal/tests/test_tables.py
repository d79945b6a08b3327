"""The tables of tasks, jobs, nodes and experiments."""

import re
from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect
from support import Api, shown, submit, yard

REPORT_LOSS = """python3 -S -c 'import os, socket
channel = socket.socket(socket.AF_UNIX)
channel.connect(os.environ["YARD_METRICS_SOCKET"])
channel.sendall(b"{\\"step\\": 1, \\"loss\\": %s}\\n" % os.environ["YARD_PARAM_X"].encode())'"""


@pytest.fixture
def unfinished_jobs() -> Iterator[list[str]]:
    """The jobs in this list are canceled after the test."""
    jobs = []
    yield jobs
    for job in jobs:
        yard(f"cancel {job}")


def confirm(page: Page, action: str) -> None:
    with page.expect_navigation():
        page.get_by_role("dialog").get_by_role("button", name=action).click()


def test_a_failed_task_comes_first_with_its_exit_code_node_and_log(page):
    job = submit("one-fails", "[ $YARD_TASK_INDEX != 7 ] || exit 3", array="5-7", retry="none")
    page.goto(f"jobs/{job}")
    first_row = page.locator("#tasks tbody tr").first
    expect(first_row).to_contain_text(re.compile(rf"{job}\[7\]FailedExited\(3\)<?[\d.]+sn\d"))
    log_link = first_row.get_by_role("link", name="Log")
    expect(log_link).to_have_attribute("href", f"jobs/{job}/logs?task=7")
    page.get_by_role("link", name="Succeeded 2").click()
    expect(page.locator("#tasks tbody tr")).to_contain_text([f"{job}[5]", f"{job}[6]"])
    page.get_by_role("button", name="Delete", exact=True).click()
    confirm(page, "Delete")
    expect(page.locator("h1")).to_have_text("Jobs")


def test_one_task_of_a_large_array_is_canceled(page, ui: Api, unfinished_jobs):
    job = submit("large", "true", array="0-99999", hold=True)
    unfinished_jobs.append(job)
    assert "task 99999" in ui(f"jobs/{job}/cancel", {"task": 99_999})["message"]
    assert "no task 100000" in ui(f"jobs/{job}/cancel", {"task": 100_000}, 404)["message"]
    page.goto(f"jobs/{job}")
    page.get_by_role("link", name="Next page").click()
    expect(page.locator("#tasks tbody tr").first).to_contain_text(f"{job}[50]")
    page.get_by_role("button", name="Cancel task 51").click()
    confirm(page, "Cancel task")
    page.get_by_role("link", name="Cancelled 2").click()
    expect(page.locator("#tasks tbody tr")).to_contain_text([f"{job}[51]", f"{job}[99999]"])


def test_a_selection_survives_updates_and_each_failure_is_named(page, unfinished_jobs):
    first, second = (submit("selectable", "true", hold=True) for _ in range(2))
    page.goto("jobs?q=selectable&state=queued")
    page.get_by_label("Select all rows").check()
    toolbar = page.get_by_role("group", name="Selection")
    buttons = ["Change", "Release", "Suspend", "Cancel", "Clear"]
    expect(toolbar.get_by_role("button")).to_have_text(buttons)
    compare_link = toolbar.get_by_role("link", name="Compare")
    expect(compare_link).to_have_attribute("href", f"compare?run={second}&run={first}")
    unfinished_jobs.append(submit("selectable", "true", hold=True))
    yard(f"cancel {first}")
    expect(page.locator(f"#job-{first}")).to_have_count(0)
    expect(page.get_by_label(f"Select selectable #{second}")).to_be_checked()
    toolbar.get_by_role("button", name="Cancel").click()
    confirm(page, "Cancel")
    expect(page.locator("#status .good")).to_have_text("1 job canceled")
    expect(page.locator("#status .bad:visible")).to_contain_text(f"cannot cancel job {first}")
    expect(page.locator("tbody tr")).to_contain_text([f"#{unfinished_jobs[0]}"])

    page.goto("jobs?q=selectable&state=cancelled")
    page.get_by_label("Select all rows").check()
    toolbar.get_by_role("button", name="Delete").click()
    confirm(page, "Delete")
    expect(page.locator("main")).to_contain_text("No jobs match")


@pytest.mark.slow
def test_jobs_are_sorted_and_experiments_name_their_latest_job(page, unfinished_jobs):
    # The name keeps the experiment on the first page, although other tests create hundreds.
    for name in "sorted-9", "sorted-10", "sorted-2":
        unfinished_jobs.append(submit(name, "true", hold=True, experiment="a-sorting"))
    page.goto("experiments")
    row = page.get_by_role("row").filter(has_text="sorting")
    expect(row).to_contain_text(f"sorted-2 #{unfinished_jobs[-1]}")
    row.get_by_role("link", name="3", exact=True).first.click()
    names = ["sorted-2 ", "sorted-9 ", "sorted-10 "]
    for expected_names in names, names[::-1]:
        page.get_by_role("columnheader", name="Job").get_by_role("link").click()
        expect(page.locator("td.name")).to_contain_text(expected_names)


def test_a_rerun_is_idempotent_and_only_a_finished_job_is_deleted(ui: Api):
    job = submit("deleted", "true", hold=True, logs={"dir": "/tmp/exported"})
    assert "has not finished" in ui(f"jobs/{job}/delete", {}, 409)["message"]
    ui(f"jobs/{job}/cancel", {})
    assert "/tmp/exported" in ui(f"jobs/{job}/delete", {})["warnings"][0]
    ui(f"jobs/{job}", status=404)

    job = submit("repeated", "true", hold=True)
    ui(f"jobs/{job}/cancel", {})
    new_jobs = [ui(f"jobs/{job}/rerun", {"request_id": text})["job_ids"] for text in "aab"]
    assert new_jobs[0] == new_jobs[1] != new_jobs[2]


@pytest.mark.slow
def test_nodes_show_their_jobs_and_planned_reservations(page, unfinished_jobs):
    unfinished_jobs.append(submit("cpu-only", "sleep 600", place={"only_nodes": ["n3"]}))
    page.goto("nodes?q=n3")
    expect(page.locator("#node-n3")).to_contain_text("cpu-only")
    expect(page.locator(".node-grid a")).to_have_count(1)
    period = "--from 'mon 09:00' --for 1h"
    yard(f"reserve --nodes 1 --pool default {period} --workspace vision --name lab-session")
    try:
        page.goto("nodes/" + shown("reservation show lab-session")["nodes"][0])
        expect(page.get_by_role("group", name="Reservations")).to_contain_text("lab-session")
        expect(page.locator("#inventory")).to_contain_text("Kernel")
        expect(page.locator("main pre")).to_have_count(0)
    finally:
        yard("reservation rm lab-session")


@pytest.mark.slow
def test_the_leaderboard_marks_the_best_trial_and_the_failures(page):
    search = {"x": [3, 1, 2, 9], "metric": "loss", "goal": "min"}
    command = f"[ $YARD_PARAM_X != 9 ] || exit 4; {REPORT_LOSS}"
    job = submit("ranked", command, search=search, retry="none")
    page.goto("jobs?q=ranked")
    expect(page.locator(f"#job-{job}")).to_contain_text("3 succeeded, 1 failed of 4 trials")
    page.goto(f"jobs/{job}")
    expect(page.locator("#failures")).to_contain_text("Exited(4)")
    rows = page.locator("#leaderboard tbody tr")
    expect(rows).to_contain_text([re.compile(r"Best.*Succeeded111"), "2nd", "3rd", "Failed"])
    expect(rows.first.get_by_role("link")).to_contain_text([f"{job}[", "Log", "Outputs"])
    page.get_by_role("navigation", name="View").get_by_role("link", name="Tasks").click()
    expect(page.locator("#tasks tbody tr").first).to_contain_text("Exited(4)")


@pytest.mark.slow
def test_a_selection_survives_showing_more_trials(page):
    search = {"x": list(range(11)), "metric": "loss", "goal": "min"}
    job = submit("many-trials", REPORT_LOSS, search=search)
    yard(f"wait {job}")
    page.goto(f"jobs/{job}")
    page.get_by_label(f"Select {job}[1]").check()
    page.get_by_role("link", name="Show more trials").click()
    expect(page.locator("#leaderboard tbody tr")).to_have_count(11)
    expect(page.get_by_label(f"Select {job}[1]")).to_be_checked()


def test_the_slash_key_searches_for_a_job_on_a_page_without_a_search(page):
    page.keyboard.press("/")
    expect(page.locator("[name=q]")).to_be_focused()
    expect(page.locator("h1")).to_have_text("Jobs")


def test_the_overview_links_to_the_failures_that_it_leaves_out(page):
    for job in [submit("fails", "false", retry="none") for _ in range(4)]:
        yard(f"wait {job}", code=1)
    page.get_by_role("link", name="Show all failed jobs").click()
    expect(page.locator("h1")).to_have_text("Jobs")
