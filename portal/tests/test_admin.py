"""The pages for pools, quotas, users and the cluster."""

import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import requests
from playwright.sync_api import Page, expect
from support import (
    YARD,
    Api,
    add_user,
    free_port,
    listens,
    running,
    shared_portal,
    shown,
    sign_in,
    submit,
    until,
    yard,
)


def fill(page: Page, **values: str) -> None:
    for label, value in values.items():
        page.get_by_label(label.replace("_", " "), exact=True).fill(value)


def press(page: Page, name: str) -> None:
    with page.expect_navigation():
        page.get_by_role("button", name=name).click()


def test_a_spot_pool_with_a_budget_is_created_used_and_deleted(page: Page) -> None:
    page.goto("pools")
    page.get_by_role("link", name="New pool").click()
    page.get_by_label("Provider").select_option("local")
    page.get_by_label("Capacity").select_option("Spot")
    fill(page, Name="cheap", Shapes="huge", Maximum_VMs="2", Daily_budget="20")
    page.get_by_label("Price per VM-hour").fill("1.50")
    press(page, "Create pool")
    expect(page.get_by_label("Shapes")).to_be_focused()
    assert "cheap" not in yard("pool ls")
    fill(page, Shapes="1cpu-512mb")
    press(page, "Create pool")
    expect(page.get_by_role("status")).to_contain_text("up to 3.00 per hour")
    expect(page.locator("#budgets")).to_contain_text("of 20.00 per day")

    job = submit("on-cheap", "sleep 600", pool="cheap")
    expect(page.locator("main")).to_contain_text("VMs11 busy")
    page.get_by_role("link", name="Delete").click()
    expect(page.locator("#vms")).to_contain_text(f"job {job}")
    expect(page.get_by_role("button", name="Delete pool")).to_be_disabled()
    for form in page.locator("#stop"), page.locator("#delete"):
        expect(form.get_by_role("link", name="Cancel")).to_have_attribute("href", "pools/cheap")
    page.get_by_label("Running jobs").select_option("Cancel them")
    press(page, "Stop pool")
    press(page, "Delete pool")
    expect(page.get_by_role("status")).to_contain_text("its budget was removed too")
    assert "cheap" not in yard("pool ls")


def test_an_edit_changes_only_the_edited_fields(page: Page, ui: Api) -> None:
    yard(
        "pool create kept --provider local --shape 1cpu-512mb --max 3 --price 2 --lease 2s"
        " --keep-at-most 1h --create-accounts --deny-networks 10.0.0.0/8 --setup-command true"
    )
    yard("budget set --pool kept 9/month --running requeue")
    page.goto("pools/kept/edit")
    yard("pool set kept --max 2")
    expected = shown("pool show kept")
    fill(page, Description="<b>new</b>", Idle_time="soon")
    press(page, "Save pool")
    expect(page.get_by_label("Idle time")).to_have_attribute("aria-invalid", "true")
    fill(page, Idle_time="1m")
    press(page, "Save pool")
    expected["description"] = "<b>new</b>"
    expected["managed"]["idle_ms"] = 60_000
    assert ui("pools/kept") == shown("pool show kept") == expected
    ui("pools/kept/delete", {})


def test_a_pool_without_a_provider_shows_its_nodes_and_is_edited(page: Page, ui: Api) -> None:
    page.goto("pools/default/edit")
    fill(page, Description="In the basement")
    press(page, "Save pool")
    for text in "In the basement", "GPUs in use", "n1":
        expect(page.locator("main")).to_contain_text(text)
    ui("pools/default/edit", {"description": ""})


def test_rest_creates_edits_and_deletes_a_pool(ui: Api) -> None:
    body = {"provider": "local", "shapes": ["1cpu-512mb"], "daily_budget": {"limit": "5.000"}}
    assert ui("pools/rest/create", body, 400)["problems"][0]["field"] == "daily_budget.limit"
    budget = {"daily_budget": {"limit": "5"}}
    assert ui("pools/rest/create", body | budget, 400)["problems"][0]["field"] == "price"
    del body["daily_budget"]
    assert "no price" in ui("pools/rest/create", body)["warnings"][0]
    ui("pools/rest/create", body, 409)
    assert ui("pools/rest/edit", budget | {"price": "1"})["warnings"] == []
    assert "rest" in yard("budget ls")
    ui("pools/rest/edit", {"daily_budget": {"limit": ""}})
    assert "rest" not in yard("budget ls")
    ui("pools/rest/stop", {})
    ui("pools/rest/delete", {})
    ui("pools/rest", status=404)


@pytest.mark.slow
def test_a_user_sees_the_quotas_of_the_team_and_no_other_users(guest: Page) -> None:
    yard("workspace create robots")
    yard("workspace set robots --gpus-max 6")
    add_user("rita", "--role user --workspace robots")
    yard("queue create robots")
    yard("queue set robots --allow-workspaces robots")
    yard("queue set robots --each-user --gpus-max 3")
    job = submit("quota", "sleep 600", "rita", 2, queue="robots")
    with shared_portal() as (url, _):
        sign_in(guest, "rita")
        guest.get_by_role("link", name="Quotas").click()
        expect(guest.locator("#answer")).to_contain_text("robots may still use 4 GPUs")
        expect(guest.locator("main")).to_contain_text("queue robots: 2 of 3 GPUs in use")
        yard("user set rita --gpus-max 3")
        expect(guest.locator("#answer")).to_contain_text("You may still use 1 GPU.")
        guest.get_by_role("link", name="Cluster").click()
        for name in "Users", "Events":
            expect(guest.get_by_role("link", name=name)).to_have_count(0)
        for path in "users", "events", "pools/_new", "pools/default/edit":
            assert guest.goto(url + path).status == 403
            expect(guest.locator("main")).to_contain_text("you need the role")
        for path in "pools/default", "queues/robots", "reservations", "audit", "volumes":
            assert guest.goto(url + path).status == 200
    yard(f"cancel {job}")


@pytest.mark.slow
def test_events_and_the_audit_log_have_filters_and_pages(page: Page, ui: Api) -> None:
    body = {"spec": {"command": "true", "hold": True}}
    jobs = [ui("jobs", body)["job_ids"][0] for _ in range(55)]
    yard(f"cancel --yes {' '.join(map(str, jobs))}")
    rows = page.locator("tbody tr")
    for path, size in ("events", 100), ("audit", 50):
        page.goto(path)
        expect(rows).to_have_count(size)
        page.get_by_role("link", name="Next page").click()
        expect(page.get_by_role("link", name="First page")).to_be_visible()
        expect(rows.first).to_be_visible()
    page.goto(f"events?job={jobs[0]}&q=cancelled&kind=jobs")
    expect(rows).to_contain_text([f"{jobs[0]} is Cancelled"])
    page.goto(f"audit?object=job+{jobs[0]}&since=1h")
    expect(rows).to_contain_text(["cancel", "submit"])


def test_secrets_are_listed_without_their_values(page: Page) -> None:
    yard("secret set hub --workspace vision", stdin="classified")
    page.goto("workspaces?q=vis")
    page.locator("tbody").get_by_role("link", name="Volumes and secrets").click()
    expect(page.locator("tbody")).to_contain_text("hub")
    assert "classified" not in page.content()
    yard("secret rm hub --workspace vision")


def test_an_api_token_is_shown_once_and_a_sign_out_revokes_it(page: Page, ui: Api) -> None:
    page.goto("token")
    press(page, "Create token")
    token = page.locator("#token-text").inner_text()
    assert Api(ui.url, token)("user") == ui("user")
    headers = {"Authorization": f"Bearer {token}"}
    assert token not in requests.get(f"{ui.url}token", headers=headers, timeout=60).text
    page.evaluate("localStorage.setItem('draft', 'private')")
    session = page.url.removesuffix("token")
    page.evaluate("url => fetch(url, {method: 'POST', redirect: 'manual'})", f"{session}logout")
    Api(ui.url, token)("user", status=401)
    assert page.evaluate("localStorage.length") == 0


@pytest.mark.slow
def test_the_overview_names_a_coordinator_that_is_down(
    guest: Page, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Uses a cluster of its own, since the shared one has a single coordinator."""
    with tempfile.TemporaryDirectory(prefix="yard-") as home:
        for name in "HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME":
            monkeypatch.setenv(name, home)
        try:
            yard("dev --detach --nodes 1 --coordinators 3")
            members = shown("cluster status")["members"]
            follower = next(member for member in members if member["role"] == "Follower")
            pids = {process["address"]: process["pid"] for process in shown("dev status")["items"]}
            os.kill(pids[follower["address"]], signal.SIGKILL)
            with running(YARD, "ui", "--port=0", "--no-browser", stdout=subprocess.PIPE) as portal:
                guest.goto(portal.stdout.readline().strip())
                guest.get_by_role("link", name=f"{follower['address']} is unreachable").click()
                expect(guest.locator("main")).to_contain_text("Coordinators up2 / 3")
        finally:
            yard("dev stop")


def test_the_period_of_usage_is_in_the_zone_that_it_names(page: Page) -> None:
    page.goto("usage?since=2027-01-05")
    assert "2027-01-05T00:00:00Z" in page.locator(".usage > p", has_text="(UTC)").inner_text()


def test_usage_keeps_its_form_after_a_bad_value(page: Page) -> None:
    page.goto("usage?since=01/05/2027&time_zone=UTC+")
    assert "invalid since" in page.locator("main").text_content()
    assert page.locator("[name=since]").count() == 1


def test_a_pool_links_only_to_its_own_nodes(page: Page) -> None:
    page.goto("pools")
    link = page.locator("#pool-default").get_by_role("link", name="nodes")
    assert link.get_attribute("href") == "nodes?pool=default"


@pytest.fixture
def empty_pool(ui: Api) -> Iterator[str]:
    """A pool whose budget is exhausted."""
    yard("pool create empty --provider local --shape 1cpu-512mb --max 3 --price 2 --idle 1m")
    yard("budget set --pool empty 0/day --warn-at 50")
    yield "pools/empty"
    ui("pools/empty/delete", {})


def test_resizing_checks_its_numbers(page: Page, ui: Api, empty_pool: str) -> None:
    assert "lower the minimum" in ui(f"{empty_pool}/resize", {"min": 2, "max": 1}, 400)["fix"]
    page.goto(empty_pool)
    page.get_by_role("button", name="Resize").click()
    for value in "", "1.5", "-1":
        fill(page, Minimum_VMs=value)
        assert page.locator("dialog input:invalid").count() == 1


def test_a_cleared_setting_gets_its_default(page: Page, empty_pool: str) -> None:
    page.goto(f"{empty_pool}/edit")
    for name in "min", "idle", "daily_budget.warn_percent":
        page.locator(f"[name='{name}']").fill("")
    press(page, "Save pool")
    managed = shown("pool show empty")["managed"]
    assert (managed["idle_ms"], managed["budgets"][0]["warn_percent"]) == (600_000, 80)


def test_a_saved_pool_has_each_warning_once(page: Page, empty_pool: str) -> None:
    page.goto(f"{empty_pool}/edit")
    fill(page, Description="spent")
    press(page, "Save pool")
    assert page.locator(".banner", has_text="is exhausted").count() == 1


def test_a_second_drain_keeps_the_reason(page: Page) -> None:
    yard("node drain n1 --reason fan")
    try:
        page.goto("nodes/n1")
        assert page.get_by_label("Reason").input_value() == "fan"
        assert "Node n1 is drained" in page.locator("#warnings").inner_text()
    finally:
        yard("node undrain n1")


def test_the_error_of_an_action_on_a_missing_job_does_not_reach_another_page(page: Page) -> None:
    headers = {"Origin": page.evaluate("location.origin")}
    assert page.request.post("jobs/999999/cancel", headers=headers).status == 404
    page.goto("nodes")
    assert "999999" not in page.locator("main").inner_text()


def test_a_double_click_signs_in_and_a_viewer_gets_no_editor(guest: Page) -> None:
    add_user("val", "--role viewer --workspace vision")
    with shared_portal() as (url, _):
        guest.goto(yard("portal link", "val"))
        # Counts the submissions that the page allows, without sending any.
        count = guest.evaluate("""() => {
            let count = 0;
            const record = (event) => { count += !event.defaultPrevented; event.preventDefault(); };
            addEventListener("submit", record);
            for (const _ of [1, 2]) document.querySelector("form button").click();
            return count;
        }""")
        guest.goto("about:blank")
        sign_in(guest, "val")
        assert (count, guest.goto(f"{url}submit").status) == (1, 403)


def test_an_open_tab_follows_a_second_user(guest: Page) -> None:
    with shared_portal():
        sign_in(guest, "ann")
        sign_in(guest.context.new_page(), "ben")
        guest.bring_to_front()
        expect(guest.locator("aside form span")).to_have_text("ben")


def test_a_disabled_user_sees_the_reason_on_every_page(guest: Page) -> None:
    add_user("una", "--role user --workspace vision")
    with shared_portal() as (url, _):
        sign_in(guest, "una")
        guest.goto("about:blank")
        yard("user disable una")
        for path in "jobs", "nodes":
            guest.goto(url + path)
            assert "user una is disabled" in guest.locator("main").text_content()


def test_an_expired_session_is_reported_as_such(guest: Page) -> None:
    """`test_sso.py` waits for a real expiry. Here, the portal forgets the session."""
    port = free_port()
    with shared_portal('session_life = "1m"', port) as (url, _):
        sign_in(guest, "ann")
        guest.goto("about:blank")
    [cookie] = guest.context.cookies()
    assert cookie["expires"] > time.time() + 3_600
    with shared_portal(port=port):
        until(lambda: listens(port))
        guest.goto(url)
        assert "your sign-in has expired" in guest.locator("main").text_content()


def test_an_exhausted_job_quota_is_the_headline(page: Page) -> None:
    yard("workspace create full")
    yard("workspace set full --gpus-max 4 --jobs-max 1")
    job = submit("fills", "true", hold=True, workspace="full")
    page.goto("quotas?workspace=full")
    assert page.locator("#answer h2").inner_text() == "Workspace full can submit no more jobs"
    assert "1 of 1 unfinished jobs" in page.locator("#answer").inner_text()
    yard(f"cancel {job}")
    page.reload()
    assert page.locator("#answer h2").inner_text() == "Workspace full may still use 4 GPUs"


def test_named_data_is_listed_and_deleted(guest: Page, ui: Api, tmp_path: Path) -> None:
    # The fixture `page` would fail on the status of the refusal.
    page = guest
    page.goto(f"{ui.url}?token={ui.token}")
    for text in "one", "two", "three":
        (tmp_path / "file").write_text(text)
        yard(f"data put pets {tmp_path} --workspace vision")
    reader = submit("reads", "true", "ann", hold=True, inputs={"pets": {"data": "pets@1"}})
    assert page.goto("data").status == 200
    page.get_by_role("link", name="pets").click()
    expect(page.locator("tbody td:nth-child(2)")).to_have_text(["3", "2", "1"])

    def delete(version: str) -> None:
        page.get_by_role("button", name="Delete", exact=True).click()
        page.get_by_role("dialog").get_by_label("Version").select_option(version)
        page.get_by_role("button", name="Delete data").click()

    delete("pets@2")
    expect(page.locator("tbody td:nth-child(2)")).to_have_text(["3", "1"])
    delete("All versions")
    expect(page.locator("main")).to_contain_text(f"job {reader}")
    yard(f"cancel {reader}")
    page.goto("data?workspace=vision&name=pets")
    delete("All versions")
    expect(page.get_by_role("status")).to_contain_text("data pets deleted")
    assert "pets" not in yard("data ls")


def test_a_personal_secret_reaches_jobs_and_no_page_or_log(guest: Page, tmp_path: Path) -> None:
    value = "class&ified"
    with (tmp_path / "log").open("w") as log, shared_portal(log=log) as (url, _):
        sign_in(guest, "ann")
        assert guest.goto(f"{url}secrets").status == 200
        for name in "not a name", "token":
            fill(guest, Name=name, Value=f" {value} ")
            press(guest, "Set secret")
            assert guest.get_by_label("Value").input_value() == ""
            assert "ified" not in guest.content() + str(guest.context.storage_state())
            assert guest.get_by_label("Name").input_value() == ("" if name == "token" else name)
        secrets = {"TOKEN": {"secret": "token", "as": "env"}}
        job = submit("uses", f"""[ "$TOKEN" = '{value}' ]""", "ann", secrets=secrets)
        yard(f"wait {job}")
        guest.get_by_role("button", name="Delete", exact=True).click()
        press(guest, "Delete secret")
        expect(guest.locator("main")).to_contain_text("You have no personal secrets")
    assert "ified" not in (tmp_path / "log").read_text() + yard("audit --user ann")
