"""The Outputs tab, previews, and downloads that can be resumed."""

import base64
import json
import os
import shlex
import subprocess
from pathlib import Path

import pytest
import requests
from playwright.sync_api import expect
from support import TARGET, submit, until, yard

PNG = base64.b64decode(
    "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJ"
    "AAAADUlEQVR42mNk+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg=="
)
SCRIPT = "<script>document.title = 'executed'</script>"
ODD_NAME = '<i>é & "x" 100%+#?.html'
WEIGHTS = bytes(range(251)) * 5000
FILES = {
    "sample.png": PNG,
    "plot.svg": f'<svg xmlns="http://www.w3.org/2000/svg" width="9" height="9">{SCRIPT}</svg>',
    ODD_NAME: SCRIPT,
    "scores.csv": '\ufeff>name,score\r\n"two\r\nlines",0.5\r\n',
    "config.json": '{"lr":1e-05,"a":[]}',
    "long.txt": "".join(f"line {number}\n" for number in range(100_000)),
    "empty": "",
    "model.bin": WEIGHTS,
}


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    """A finished job whose output `out` has FILES."""
    directory = tmp_path_factory.mktemp("files")
    for name, content in FILES.items():
        (directory / name).write_bytes(content.encode() if isinstance(content, str) else content)
    return finished("previews", f"cp {directory}/* $YARD_OUTPUT_OUT", outputs=["out"])


def finished(name, command, code=0, **fields):
    job = submit(name, command, **fields)
    yard(f"wait {job}", code=code)
    return job


def get(ui, path, file, **headers):
    headers = {name.replace("_", "-"): value for name, value in headers.items()}
    headers["Authorization"] = f"Bearer {ui.token}"
    return requests.get(ui.url + path, {"path": f"out/{file}"}, headers=headers, timeout=60)


def test_files_have_previews(page, job):
    page.goto(f"jobs/{job}/outputs")
    page.get_by_role("link", name="out", exact=True).click()
    expect(page.locator("#thumbnails img")).to_have_count(2)
    page.locator("#thumbnails").scroll_into_view_if_needed()
    for image, width in zip(page.locator("#thumbnails img").all(), (9, 1), strict=True):
        expect(image).to_have_js_property("naturalWidth", width)
    for name, text in {
        ODD_NAME: SCRIPT,
        "scores.csv": "Row>namescore1two lines0.5",
        "config.json": '"lr": 1e-05, "a": []',
    }.items():
        page.get_by_role("link", name=name, exact=True).click()
        expect(page.locator("#file")).to_contain_text(text)
        assert page.title() != "executed"
        page.get_by_role("link", name="out", exact=True).click()


def test_a_preview_says_what_it_leaves_out(ui, job):
    for name, text in {
        "long.txt": "Only the first 5000 lines are shown. A preview reads the first 512KiB.",
        "empty": "The file is empty.",
        "model.bin": "binary data",
    }.items():
        assert text in get(ui, f"jobs/{job}/preview", name).text


def test_files_never_run_as_pages(page, ui, job):
    for name, media_type in ("sample.png", "image/png"), ("plot.svg", "image/svg+xml"):
        headers = get(ui, f"jobs/{job}/image", name).headers
        assert (headers["content-type"], headers["x-content-type-options"]) == (
            media_type,
            "nosniff",
        )
        assert headers["content-security-policy"].endswith("; sandbox")
    assert get(ui, f"jobs/{job}/image", ODD_NAME).status_code == 422
    page.goto(f"jobs/{job}/preview?path=out/plot.svg")
    with page.expect_download():
        page.locator("#preview").evaluate("image => { location = image.src }")
    page.get_by_role("link", name="Show as text").click()
    expect(page.locator("#preview")).to_contain_text(SCRIPT)


@pytest.mark.parametrize("client", ["curl -v -C - -H {0} -o {1}", "wget -Sc --header {0} -O {1}"])
def test_stock_clients_resume_a_download(ui, job, tmp_path, client):
    path, header = tmp_path / "model.bin", shlex.quote(f"Authorization: Bearer {ui.token}")
    url = f"{ui.url}api/v1/jobs/{job}/download?path=out/model.bin"
    # These bytes survive only if the client receives the rest alone.
    path.write_bytes(b"x" * 700_001)
    for status in 206, 416:
        command = [*shlex.split(client.format(header, path)), url]
        log = subprocess.run(command, check=True, capture_output=True, text=True).stderr
        assert f"HTTP/1.1 {status}" in log
        assert path.read_bytes() == b"x" * 700_001 + WEIGHTS[700_001:]


def test_a_range_is_sent_only_while_the_file_is_unchanged(ui):
    job = submit("changes", "echo $YARD_OUTPUT_OUT >changes.path; sleep 600", outputs=["out"])
    download, note = f"api/v1/jobs/{job}/download", Path("changes.path")
    try:
        path = Path(until(lambda: note.exists() and note.read_text().strip())) / "file"
        path.write_text("0123456789")
        whole = get(ui, download, "file")
        assert whole.headers["accept-ranges"] == "bytes"
        etag = whole.headers["etag"]
        part = get(ui, download, "file", Range="bytes=2-4", If_Range=etag)
        assert (part.status_code, part.text) == (206, "234")
        assert (part.headers["content-range"], part.headers["etag"]) == ("bytes 2-4/10", etag)
        beyond = get(ui, download, "file", Range="bytes=10-")
        assert (beyond.status_code, beyond.headers["content-range"]) == (416, "bytes */10")
        archive = get(ui, download, "", Range="bytes=2-4")
        assert (archive.status_code, archive.headers["accept-ranges"]) == (200, "none")

        modified = path.stat().st_mtime
        path.write_text("abcdefghij")
        os.utime(path, (modified, modified + 0.01))
        changed = get(ui, download, "file", Range="bytes=2-4", If_Range=etag)
        assert (changed.status_code, changed.text) == (200, "abcdefghij")
    finally:
        yard(f"cancel {job}")


def test_the_tab_opens_the_failed_task_and_names_its_paths(page, tmp_path):
    outputs = {"m": {"under": str(tmp_path)}}
    command = "touch $YARD_OUTPUT_M/file; [ $YARD_TASK_INDEX != 7 ]"
    job = finished("under", command, 1, array="3,7", outputs=outputs, retry="none")
    page.goto(f"jobs/{job}/outputs")
    expect(page.locator("#task-note")).to_contain_text("Task 7 failed")
    directory = Path(page.locator("td code").inner_text())
    assert directory.parent.name == "7" and (directory / "file").exists()
    expect(page.locator("main")).not_to_contain_text("Declare them")


@pytest.mark.slow
def test_the_tab_opens_the_best_trial_even_if_another_failed(page):
    command = "[ $YARD_TASK_INDEX != 0 ] && echo score=$YARD_TASK_INDEX && touch $YARD_OUTPUT_M/f"
    search = {"x": [1, 2, 3], "metric": "score", "goal": "max"}
    metrics = {"patterns": ["score=(?P<score>[0-9]+)"]}
    job = finished("best", command, search=search, metrics=metrics, outputs=["m"], retry="none")
    page.goto(f"jobs/{job}/outputs")
    expect(page.locator("#task-note")).to_contain_text("Task 2 is the best trial")
    assert "task=2" in page.get_by_role("link", name="Download m").get_attribute("href")


WORKER = """import json, sys
for batch in map(json.loads, sys.stdin):
    items = batch["items"]
    reply = {"error": "unreadable"} if "bad" in items else {"results": [len(i) for i in items]}
    print(json.dumps({"id": batch["id"], **reply}), flush=True)
"""


@pytest.mark.slow
def test_batch_results_and_failed_items_can_be_opened(page, tmp_path):
    (tmp_path / "items.txt").write_text("good\nbad\n")
    batch = {"items": str(tmp_path / "items.txt"), "workers": 2, "size": 1, "retries": 0}
    batch["max_failed_items"] = 1
    job = finished("scores", ["python3", "-c", WORKER], batch=batch)
    for name, text in ("results.jsonl", "1good42badunreadable"), ("failed.jsonl", "badunreadable"):
        page.goto(f"jobs/{job}/outputs")
        expect(page.locator("main")).to_contain_text("2 of 2 items done, 1 failed.")
        page.get_by_role("link", name=name, exact=True).click()
        expect(page.locator("#preview")).to_contain_text(text)
    batch["output"] = str(tmp_path / "scores")
    job = finished("scores", ["python3", "-c", WORKER], batch=batch)
    page.goto(f"jobs/{job}/outputs")
    expect(page.locator("main")).to_contain_text(f"are in {tmp_path}/scores/failed.jsonl")


@pytest.mark.slow
@pytest.mark.parametrize("look", ["light", "dark", "phone"])
def test_previews_are_accessible(page, job, look):
    page.emulate_media(color_scheme="dark" if look == "dark" else "light")
    if look == "phone":
        page.set_viewport_size({"width": 390, "height": 800})
    for name in "", "sample.png", "scores.csv", "config.json":
        page.goto(f"jobs/{job}/preview?path=out/{name}")
        page.screenshot(path=TARGET / f"screenshots/preview-{name}-{look}.png", full_page=True)
        page.evaluate((TARGET / "browser/node_modules/axe-core/axe.min.js").read_text())
        violations = page.evaluate("async () => (await axe.run()).violations")
        assert not violations, json.dumps(violations, indent=1)
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), name
