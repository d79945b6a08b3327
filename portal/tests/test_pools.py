"""A change to a pool is whole, and the pages on its VMs, costs and history agree with the CLI."""

import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import Page, expect
from support import Api, shown, submit, until, yard
from test_admin import fill, press


@pytest.fixture
def pool(request: pytest.FixtureRequest) -> Iterator[str]:
    """Each second of one of its VMs costs 1."""
    name = f"p{request.node.location[1]}"
    yard(f"pool create {name} --provider local --shape 1cpu-512mb --max 3 --price 3600")
    yard(f"budget set --pool {name} 2000/day")
    yield name
    if name in yard("pool ls -o name").split():
        yard(f"pool scale {name} 0 --wait")
        yard(f"pool rm {name}")


def audit(subject: str, count: int) -> list[str]:
    """Waits for `count` records about an object, and returns the details of all, oldest first."""
    until(lambda: len(shown(f"audit {subject}")["items"]) >= count)
    return [record["detail"] for record in shown(f"audit {subject}")["items"]]


@pytest.mark.parametrize(
    ("field", "value"),
    [("max", "20000"), ("monthly_budget.webhook", "unknown"), ("shapes", "1cpu-512m")],
)
def test_a_refused_edit_saves_nothing(page: Page, pool: str, field: str, value: str) -> None:
    before = shown(f"pool show {pool}")
    page.goto(f"pools/{pool}/edit")
    fill(page, Description="lost", Daily_budget="777", Monthly_budget="9000")
    page.locator(f"[name='{field}']").fill(value)
    press(page, "Save pool")
    assert shown(f"pool show {pool}") == before
    assert page.locator("[aria-invalid=true]").get_attribute("name") == field
    assert page.get_by_label("Daily budget").input_value() == "777"


def test_a_pool_and_its_budgets_are_created_in_one_command(ui: Api) -> None:
    body = {"provider": "local", "shapes": ["1cpu-512mb"], "price": "1", "max": 2}
    body |= {"daily_budget": {"limit": "5"}, "monthly_budget": {"limit": "50"}}
    with ThreadPoolExecutor() as threads:
        calls = [threads.submit(ui, "pools/whole/create", body) for _ in range(2)]
    assert sum(call.exception() is None for call in calls) == 1
    managed = shown("pool show whole")["managed"]
    audit("pool whole", 2)
    accepted = [it for it in shown("audit pool whole")["items"] if not it["error"]]
    ui("pools/whole/delete", {})
    assert (managed["max"], len(managed["budgets"]), len(accepted)) == (2, 2, 1)
    assert "daily budget: 5.00 per day" in accepted[0]["detail"]


def test_the_audit_log_has_old_and_new_values(page: Page, pool: str) -> None:
    yard(f"pool set {pool} --idle 5s --price none --setup-command 'echo classified'")
    yard("workspace create audited")
    for count in 4, 6:
        yard(f"workspace set audited --gpus-max {count}")
    for flags in "--reason fan", "--evict":
        yard(f"node drain n6 {flags}")
    yard("node undrain n6")
    assert audit(f"pool {pool}", 3)[-1] == (
        "setup: none -> revision 1; idle: 10m -> 5s; price of 1cpu-512mb: 3600.00 -> none"
    )
    assert audit("workspace audited", 3)[1:] == ["GPUs: none -> 4", "GPUs: 4 -> 6"]
    drains = ["running jobs: wait; reason: fan", "running jobs: requeue"]
    until(lambda: audit("node n6", 1)[-3:-1] == drains)
    page.goto("audit?object=workspace+audited")
    assert "GPUs: 4 -> 6" in page.locator("tbody").inner_text()


def test_a_drained_vm_is_not_idle(page: Page, ui: Api, pool: str) -> None:
    yard(f"pool scale {pool} 1 --wait")
    name = yard(f"machine ls --pool {pool} -o name")
    warnings = ui(f"nodes/{name}/drain", {"deadline": "0s"})["warnings"]
    assert shown(f"machine show {name}")["state"] == "Drained"
    assert "costing money" in warnings[0]
    page.goto(f"pools/{pool}")
    assert re.search("Drained.*kept until", page.get_by_label("Machine").text_content())
    assert "pays for 1 drained machine" in page.locator("main").text_content()
    yard(f"pool scale {pool} 1 --wait")
    ui(f"nodes/{name}/undrain", {})
    assert shown(f"machine show {name}")["state"] == "Idle"


def test_usage_and_costs_have_the_rows_of_the_cli(page: Page, pool: str) -> None:
    yard(f"workspace create {pool}")
    jobs = [
        submit("priced", "true", pool=pool, workspace=pool),
        submit("with-gpu", "true", gpus=1, workspace=pool),
    ]
    yard(f"wait {' '.join(jobs)}")
    yard(f"pool scale {pool} 0 --wait")
    yard(f"pool rm {pool}")

    def rows() -> list[list[str]]:
        cells = "rows => rows.map(row => [...row.cells].map(cell => cell.textContent))"
        return [row for row in page.locator("tbody tr").evaluate_all(cells) if row[0] == pool]

    def cli_rows(command: str) -> list[list[str]]:
        lines = [
            re.split(r"\s{2,}", line.rstrip("█▏▎▍▌▋▊▉ ")) for line in yard(command).split("\n")
        ]
        return [row for row in lines if row[0] == pool]

    until(lambda: len(cli_rows("usage --by workspace")) == 2)
    page.goto("usage")
    assert rows() == cli_rows("usage --by workspace")
    assert "omits the boot time" in page.locator(".usage").text_content()
    page.locator(".usage").get_by_role("link", name="Costs").click()
    page.get_by_label("Group by").select_option("pool")
    press(page, "Apply")
    assert rows() == cli_rows("cost --by pool") != []
    page.goto("costs?by=owner")
    expect(page.locator(".banner.bad:visible")).to_contain_text("cannot sum by")


@pytest.mark.slow
def test_usage_with_more_than_200_rows(page: Page, ui: Api) -> None:
    """The totals include the rows that the table omits."""
    page.goto("about:blank")
    resources = {"cpus": 0.1, "memory": "32MiB", "gpus": 1}
    spec = {"command": "true", "resources": resources, "pool": "default"}
    since = time.time()
    jobs = [
        ui("jobs", {"spec": spec | {"experiment": f"e{at}"}})["job_ids"][0] for at in range(205)
    ]
    yard(f"wait {' '.join(map(str, jobs))}")
    # A closed period, since the jobs of other tests may still run.
    period = [time.strftime("%FT%TZ", time.gmtime(it)) for it in (since, time.time())]
    items = shown("usage --by experiment --since {} --until {}".format(*period))["items"]
    assert len(items) > 200
    page.goto("usage?by=experiment&since={}&until={}".format(*period))
    assert page.locator("tbody tr").count() == 200
    assert f"first 200 of {len(items)} rows" in page.locator("#warnings").inner_text()
    total = sum(item["gpu_hours"] for item in items)
    assert page.locator(".stat strong").first.inner_text() == f"{total:.2f}"
    assert len(ui("usage?by=experiment&since={}&until={}".format(*period))["items"]) == len(items)
