"""Charts of metrics and resource use, their controls, and the comparison of runs."""

import csv
import re
from pathlib import Path

import pytest
from playwright.sync_api import expect
from support import submit, until, yard

REPORTER = """
import json, math, os, socket, time
channel = socket.socket(socket.AF_UNIX)
channel.connect(os.environ["YARD_METRICS_SOCKET"])
def report(step, values):
    line = {"step": step, "_time_ms": 1_800_000_000_000 + 60_000 * step} | values
    channel.sendall(json.dumps(line).encode() + b"\\n")
"""
FINISH = "channel.shutdown(socket.SHUT_WR); channel.recv(1)"
# Records the text that each chart has drawn since its canvas was last cleared.
RECORD_LABELS = """
const context = CanvasRenderingContext2D.prototype;
const { clearRect, fillText } = context;
context.clearRect = function (...rest) { this.canvas.labels = []; clearRect.apply(this, rest); };
context.fillText = function (text, ...rest) {
  this.canvas.labels?.push(String(text));
  fillText.call(this, text, ...rest);
};
"""


def submit_reporter(name, program, **fields):
    Path(f"{name}.py").write_text(f"{REPORTER}\n{program}\n{FINISH}")
    return submit(name, f"python3 {name}.py", **fields)


def wait_for_points(job, name, count):
    until(lambda: yard(f"metrics {job} -o csv").count(f",{name},") == count)


def wait_for_labels(figure, *labels):
    canvas = figure.locator("canvas")
    until(lambda: set(labels) <= set(canvas.evaluate("canvas => canvas.labels ?? []")))


def chart(page, title):
    return page.locator("figure", has=page.get_by_role("heading", name=title, exact=True))


def download_rows(page, link):
    with page.expect_download() as download:
        link.click()
    return list(csv.DictReader(download.value.path().read_text().splitlines()))


@pytest.fixture(scope="module")
def training():
    program = """
for step in range(1, 4):
    report(step, {f"grad/layer{layer}": step for layer in range(60)})
for step in range(1, 2001):
    report(step, {"train/loss": 1 / step} | ({"val/loss": 2 / step} if step <= 1000 else {}))
report(2000, {"test/accuracy": 0.91234})
"""
    job = submit_reporter("many-metrics", program)
    wait_for_points(job, "test/accuracy", 1)
    return job


def test_the_main_metrics_come_first_and_all_can_be_found(page, training):
    page.goto(f"jobs/{training}")
    titles = page.locator("#curves figure h2")
    expect(titles.first).to_have_text("train/loss")
    expect(page.locator("#numbers")).to_have_text("test/accuracy0.9123")
    page.get_by_role("link", name="Next metrics").click()
    expect(titles.first).to_have_text("grad/layer9")
    page.get_by_text("Names of all 63 metrics").click()
    page.get_by_role("link", name="grad/layer59").click()
    expect(titles).to_have_text(["grad/layer59"])
    page.get_by_label("Filter metrics").fill("LOSS")
    page.keyboard.press("Enter")
    expect(titles).to_have_text(["train/loss", "val/loss"])


def test_csv_has_all_points_although_the_chart_is_downsampled(page, training):
    page.goto(f"jobs/{training}")
    expect(chart(page, "train/loss")).to_contain_text("The chart is downsampled")
    rows = download_rows(page, page.get_by_role("link", name="CSV of train/loss"))
    assert [float(row["value"]) for row in rows] == [1 / step for step in range(1, 2001)]
    for query, status in (
        ("", 400),
        (f"run={training}&rank=x", 400),
        (f"run={training}&name=a", 404),
    ):
        assert page.request.get(f"jobs/metrics.csv?{query}").status == status


@pytest.mark.slow
def test_a_narrow_chart_has_several_x_labels(page, training):
    page.add_init_script(RECORD_LABELS)
    for width in 1366, 390:
        page.set_viewport_size({"width": width, "height": 800})
        page.goto(f"jobs/{training}")
        wait_for_labels(chart(page, "val/loss"), "200", "400", "600", "800")


def test_settings_apply_and_survive_updates_and_reloads(page):
    program = """
for step, loss in enumerate([1000, math.nan, 10, 0, -1]):
    report(step, {"loss": loss})
while not os.path.exists("continue-live-chart"):
    time.sleep(0.05)
report(5, {"loss": 0.125})
"""
    job = submit_reporter("live-chart", program)
    try:
        page.add_init_script(RECORD_LABELS)
        page.goto(f"jobs/{job}")
        loss = chart(page, "loss")
        expect(loss.locator("figcaption strong")).to_have_text("-1")
        page.get_by_label("Smoothing").fill("0.5")
        page.get_by_label("X axis").select_option("Elapsed time")
        loss.get_by_role("button", name="Log scale").click()
        loss.get_by_role("button", name="Larger view").click()
    finally:
        Path("continue-live-chart").touch()
    expect(loss.locator("figcaption strong")).to_have_text("0.125")
    for _ in "updated", "reloaded":
        expect(page.get_by_label("Smoothing")).to_have_value("0.5")
        expect(loss).to_contain_text("The log scale leaves out 2 values of zero or less.")
        wait_for_labels(loss, "1", "10", "100", "2m")
        area = loss.locator(".u-over")
        until(lambda area=area: area.bounding_box()["height"] > 300)
        area.hover(position={"x": area.bounding_box()["width"] * 2 / 5, "y": 100})
        # The average skips the NaN: (0.5 * 1000 + 10) / (0.5 + 1).
        expect(loss.locator(".tip")).to_have_text("after 2mloss: 10, smoothed 340")
        page.reload()


def test_several_runs_are_compared_by_name_with_rounded_numbers(page, training):
    program = """
for step in range(1, 4):
    report(step, {"train/loss": (1 + int(os.environ["YARD_TASK_INDEX"])) / step})
"""
    array = submit_reporter("two-tasks", program, array={"indices": "0-1"})
    wait_for_points(array, "train/loss", 6)
    page.goto(f"compare?run={training}&run={array}[0-1]")
    labels = [f"many-metrics #{training}", f"two-tasks #{array}[0]", f"two-tasks #{array}[1]"]
    expect(chart(page, "train/loss").locator("> .legend span")).to_contain_text(labels)
    losses = page.get_by_role("row", name="metrics.train/loss").get_by_role("cell")
    expect(losses).to_have_text(["metrics.train/loss", "5e-4", "0.3333", "0.6667"])
    page.goto(f"compare?a={array}[0]&b={array}[1]")
    expect(losses).to_have_count(3)
    page.get_by_label("Jobs or tasks").fill(f"{training} {array}[7]")
    page.keyboard.press("Enter")
    expect(page.locator("main")).to_contain_text(f"there is no task {array}[7]")
    expect(page.get_by_label("Jobs or tasks")).to_have_value(f"{training} {array}[7]")
    # The settings also apply to the best curves of an array, a search or an experiment.
    page.goto(f"jobs/{array}")
    expect(page.get_by_label("Smoothing")).to_be_visible()
    rows = download_rows(page, page.get_by_role("link", name="CSV of train/loss"))
    assert [row["task"] for row in rows] == list("000111")


def test_the_font_has_no_contextual_alternates(page):
    page.goto("compare")
    for selector in "h1", "input[name=run]", "code":
        expect(page.locator(selector).first).to_have_css("font-variant-ligatures", "no-contextual")


@pytest.mark.slow
def test_resource_use_has_a_curve_for_each_node(page):
    job = submit("two-nodes", "sleep 600", nodes=2)
    try:
        page.goto(f"jobs/{job}")
        memory = page.locator("#resources").locator(chart(page, "Memory"))
        with_samples = [re.compile(rf"n\d \(rank {rank}\) \d") for rank in (0, 1)]
        expect(memory.locator("> .legend span")).to_have_text(with_samples)
        rows = download_rows(page, memory.get_by_role("link", name="CSV of Memory"))
        assert {row["rank"] for row in rows} == {"0", "1"}
    finally:
        yard(f"cancel {job}")
