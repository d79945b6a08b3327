"""What the pages show, and that they stay live."""

import tarfile
from pathlib import Path

import pytest
from playwright.sync_api import expect
from support import TARGET, submit, until, yard

PAGES = {
    "overview": ("", "GPUs in use30 / 48", "Replacing a power supply", "whisper-distill"),
    "jobs": ("jobs", "lr-search", "Resources", "Exited(3)"),
    "job": ("jobs/{training}", "attempt 2 begins at step 131", "Ranks of attempt 2", "Memory"),
    "goodput": ("jobs/{training}", "Goodput", "training "),
    "failed": ("jobs/{failed}", "ValueError: empty shard", "rank 1"),
    "queued": ("jobs/{queued}", "Waiting for free resources", "in queue", "Estimated start"),
    "search": ("jobs/{search}", "Leaderboard (24)", "loss of the first 8 runs", "momentum"),
    "trial": ("jobs/{search}?task=3", "Task 3", "batch="),
    "logs": ("jobs/{training}/logs", "INFO step"),
    "outputs": ("jobs/{finished}/outputs", "model", "Download"),
    "spec": ("jobs/{search}/spec", "samples: 24"),
    "experiments": ("experiments", "vit"),
    "experiment": ("experiments/vit", "vit-baseline", "vit-pretrain"),
    "compare": ("compare?a={search}[1]&b={search}[2]", "Differences", "lr"),
    "nodes": ("nodes", "vit-pretrain", "ann", "Drained"),
    "node": ("nodes/n1", "Inventory", "lr-search", "41 °C"),
    "pools": ("pools", "Cost per hour3.06"),
    "pool": ("pools/burst", "1cpu-512mb"),
    "usage": ("usage", "vision", "speech"),
    "submit": ("submit", "GPUs per node"),
    "login": ("login", "yard ui"),
}
# Only the slow tier opens these.
MORE_PAGES = {
    "submit-yaml": ("submit?mode=yaml", "Job file"),
    "clone": ("submit?clone={failed}", "will own the new job"),
    "sorted-jobs": ("jobs?sort=duration", "Newest first"),
    "tasks": ("jobs/{search}?view=tasks", "Tasks (24)", "Exited(0)"),
    "log-search": ("jobs/{failed}/logs?q=shard", "This rank failed", "empty shard"),
    "preview": ("jobs/{finished}/preview?path=model/plots/a.html", "<b>"),
    "compare-many": ("compare?run={search}[1-4]&run={finished}", "Differences", "Smoothing"),
    "new-pool": ("pools/_new", "Daily budget"),
    "edit-pool": ("pools/burst/edit", "Shapes"),
    "delete-pool": ("pools/burst/delete", "Stop pool"),
    "quotas": ("quotas?workspace=vision", "Workspace vision"),
    "costs": ("costs?by=pool", "burst"),
    "data": ("data", "Newest versions"),
    "secrets": ("secrets", "Set secret"),
    "queues": ("queues", "Open"),
    "queue": ("queues/default", "Backfill"),
    "reservations": ("reservations",),
    "cluster": ("cluster", "Coordinators up"),
    "events": ("events", "Description"),
    "audit": ("audit", "submit"),
    "users": ("users", "ann"),
    "workspaces": ("workspaces", "speech"),
    "volumes": ("volumes?workspace=vision", "Secrets"),
    "token": ("token", "Create token"),
}
AXE = "async () => (await axe.run()).violations.map(it => [it.id, it.nodes[0].html, it.nodes[0].failureSummary])"
LOOKS = [pytest.param(look, marks=pytest.mark.slow) for look in ("light", "dark", "phone")]


@pytest.mark.parametrize("look", ["short", *LOOKS])
def test_pages_have_their_content_and_are_accessible(page, scene, look):
    page.emulate_media(color_scheme="dark" if look == "dark" else "light")
    if look == "phone":
        page.set_viewport_size({"width": 390, "height": 800})
    findings = []
    pages = PAGES if look == "short" else PAGES | MORE_PAGES
    for name, (address, *texts) in pages.items():
        page.goto("./" + address.format(**vars(scene)))
        for text in texts:
            expect(page.locator("main")).to_contain_text(text)
        expect(page.locator("[data-chart]:not(:has(canvas))")).to_have_count(0)
        if look != "short":
            page.screenshot(path=TARGET / f"screenshots/{name}-{look}.png", full_page=True)
        if look != "short" or name in ("overview", "job", "submit"):
            page.evaluate((TARGET / "browser/node_modules/axe-core/axe.min.js").read_text())
            findings += [f"{name}: {it}" for it in page.evaluate(AXE)]
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), name
    assert not findings, "\n".join(findings)


def test_wide_tables_fit_on_a_phone(page, scene):
    page.set_viewport_size({"width": 390, "height": 800})
    for address in "events", "audit", "usage", "nodes":
        page.goto(address)
        overflow = page.locator(".scroll:has(.stacked)").first.evaluate(
            "wrapper => wrapper.scrollWidth - wrapper.clientWidth"
        )
        assert overflow == 0, address


def test_eight_tabs_stay_live_and_keep_what_is_typed(page):
    tabs = [page.context.new_page() for _ in range(8)]
    for tab in tabs:
        tab.goto("jobs?q=EIGHT")
    tabs[0].get_by_label("Owner").fill("typing")
    job = submit("in-eight-tabs", "true", hold=True)
    for state in "Held", "Cancelled":
        for tab in tabs:
            expect(tab.locator("tbody tr")).to_contain_text(state)
        if state == "Held":
            yard(f"cancel {job}")
    expect(tabs[0].get_by_label("Owner")).to_have_value("typing")


def test_a_page_says_when_it_is_outdated(guest, ui):
    guest.goto(f"?token={ui.token}")
    guest.context.set_offline(True)
    expect(guest.get_by_text("This page is not up to date")).to_be_visible()
    guest.context.set_offline(False)
    expect(guest.locator("#offline")).to_be_hidden()


def test_logs_are_live_searchable_and_text(page):
    markup = "<img src=x onerror=alert(1)>"
    job = submit(
        "logs",
        f"printf '\\e[31m{markup}\\e[0m\\n'; seq 2000; until [ -e go ]; do sleep .1; done; echo end",
    )
    page.goto(f"jobs/{job}/logs")
    lines = page.locator("#log > div")
    expect(lines.last).to_have_text("2000")
    Path("go").touch()
    expect(lines.last).to_have_text("end")
    expect(lines.last).to_be_in_viewport()
    page.get_by_role("link", name="Earlier stdout").click()
    expect(lines.last).to_have_text("1501")
    page.wait_for_load_state()
    page.keyboard.type("/ONERROR\n")
    expect(page.locator("#log .fg")).to_have_text(markup)
    lines.get_by_role("link").click()
    page.get_by_role("link", name="Later lines").click()
    expect(lines.first).to_have_text("500")


def test_outputs_are_downloaded_and_never_displayed(page):
    name, long = '<i>é & "x".html', "n" * 200
    command = f"cd $YARD_OUTPUT_OUT; echo '<script>' >'{name}'; mkdir d; seq 99999 >d/{long}"
    command += "; touch -d @1000 d/e{1..2}; chmod 600 d/e1; ln -s d/e1 link"
    job = submit("files", command, outputs=["out"])
    until(lambda: "Succeeded" in yard(f"show {job}"))
    page.goto(f"jobs/{job}/outputs")
    page.get_by_role("link", name="out", exact=True).click()
    with page.expect_download() as file:
        page.get_by_role("link", name=f"Download {name}").click()
    assert file.value.path().read_text() == "<script>\n"
    with page.expect_download() as file:
        page.get_by_role("link", name="Download as tar").click()
    with tarfile.open(file.value.path()) as archive:
        assert len(archive.getnames()) == 6 and archive.getmember("out/link").linkname == "d/e1"
        member = archive.getmember("out/d/e1")
        assert (member.mode, member.mtime) == (0o600, 1000)
        assert archive.extractfile(f"out/d/{long}").read().split() == [
            b"%d" % it for it in range(1, 100000)
        ]
