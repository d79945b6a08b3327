"""Every action, through its button."""

from pathlib import Path

import pytest
from playwright.sync_api import expect
from support import shown, submit, yard


def act(page, verb, **fields):
    page.get_by_role("button", name=verb, exact=True).click()
    dialog = page.get_by_role("dialog")
    for label, text in fields.items():
        dialog.get_by_label(label).first.fill(text)
    with page.expect_navigation():
        dialog.get_by_role("button", name=verb).click()


def test_job_actions(page):
    job = submit("actions", "sleep 600")
    page.goto(f"jobs/{job}")
    for do, undo, field in ("Hold", "Release", "held"), ("Suspend", "Resume", "suspended"):
        act(page, do, Reason="<b>why</b>")
        assert shown(f"show {job}")[field] == "<b>why</b>"
        expect(page.locator("main b")).to_have_count(0)
        act(page, undo)
        assert shown(f"show {job}")[field] is None
    act(page, "Cancel")
    act(page, "Rerun")
    expect(page.get_by_role("status")).to_contain_text(f"as a retry of job {job}")
    assert page.url.endswith(f"jobs/{int(job) + 1}")
    yard("cancel last")


@pytest.mark.slow
def test_the_hint_of_a_failure_opens_a_rerun_with_more_time(page, ui):
    job = submit("too-slow", "sleep 600", time_limit="1s", retry="none")
    page.goto(f"jobs/{job}")
    page.get_by_role("button", name="rerun with 2s").click()
    expect(page.get_by_label("Time limit per attempt")).to_have_value("2s")
    page.get_by_label("Memory per node (now 256MiB)").fill("300MiB")
    with page.expect_navigation():
        page.get_by_role("button", name=f"Rerun job {job}").click()
    spec = shown("show last")["spec"]
    assert (spec["time_limit"], spec["resources"]["memory"]) == ("2s", "300MiB")
    error = ui(f"jobs/{job}/rerun", {"memory": "much"}, 400)
    assert error["problems"][0]["field"] == "resources.memory" and "--" not in error["message"]


def test_the_keyboard_alone_finds_and_cancels_a_job(page):
    def press_on(text):
        for _ in range(60):
            page.keyboard.press("Tab")
            if page.evaluate("document.activeElement.textContent").startswith(text):
                return page.keyboard.press("Enter")
        raise AssertionError(f"{text} cannot be reached")

    job = submit("keyboard", "true", hold=True)
    for link in "Jobs", "keyboard":
        with page.expect_navigation():
            press_on(link)
    press_on("Skip to content")
    press_on("Cancel")
    # Closing the browser context during a navigation can hang.
    with page.expect_navigation():
        page.keyboard.type("by key\n")
    assert shown(f"show {job}")["cancel_reason"] == "by key"


def test_drain_and_resize(page):
    page.goto("nodes/n5")
    act(page, "Drain", Reason="fan")
    assert "fan" in yard("node ls")
    act(page, "Undrain")
    assert shown("node show n5")["drain"] is None
    setup = f"--setup-command 'until [ -e {Path.home()}/ready ]; do sleep .1; done'"
    yard(f"pool create growing --provider local --shape 1cpu-512mb --max 1 {setup}")
    page.goto("pools/growing")
    page.get_by_role("button", name="Resize").click()
    page.get_by_label("Minimum").fill("3")
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text("Minimum VMs: ")
    page.keyboard.press("Escape")
    act(page, "Resize", Minimum="2", Maximum="2")
    expect(page.locator("main")).to_contain_text("Pending VMs2")
    Path("ready").touch()
    expect(page.locator(".badge", has_text="Idle")).to_have_count(2)
    yard("pool scale growing 0 --wait")
    yard("pool rm growing")


def test_submission_shows_problems_at_their_field(page):
    page.goto("submit")
    page.get_by_label("Command").fill('a=1\necho "$a: #ok"')
    memory, send = (
        page.get_by_label("Memory per node"),
        page.get_by_role("button", name="Submit job"),
    )
    memory.fill("lots")
    send.click()
    expect(memory).to_be_focused()
    expect(memory).to_have_attribute("aria-invalid", "true")
    memory.fill("64MiB")
    page.get_by_label("CPUs per node").fill("0.1")
    send.click()
    page.get_by_role("link", name="Logs").click()
    expect(page.locator("#log")).to_have_text("1: #ok")

    page.goto("submit")
    page.get_by_label("Command").fill("true")
    page.get_by_label("Name").fill("from-yaml")
    page.get_by_role("button", name="YAML").click()
    editor = page.locator("#spec")
    valid = editor.input_value()
    editor.fill(valid + "nodez: 2")
    send.click()
    expect(page.locator("#problems")).to_contain_text("Line 3: nodez: 2")
    expect(page.locator("#problems")).to_contain_text("did you mean nodes?")
    editor.fill(valid)
    page.get_by_role("button", name="Validate").click()
    expect(page.locator("main")).to_contain_text("the job is valid")
    assert shown("show last")["name"] != "from-yaml"
    send.click()
    expect(page.locator("h1")).to_have_text("from-yaml")
