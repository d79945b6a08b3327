"""The job editor: clones, drafts, completion, and the messages of refused jobs."""

import json
from pathlib import Path

import pytest
import requests
from playwright.sync_api import expect
from support import Api, free_port, shared_portal, shown, sign_in, submit, until, yard

SMALL = {"cpus": 0.1, "memory": "64MiB"}


def press(page, name):
    with page.expect_navigation():
        page.get_by_role("button", name=name, exact=True).click()


def wait_for_end(job):
    until(lambda: shown(f"show {job}")["state"] in ("Succeeded", "Failed", "Cancelled"))


def job_id(page):
    return page.url.rsplit("/", 1)[1]


def test_one_failed_task_runs_again_with_more_memory(page, tmp_path: Path):
    (tmp_path / "run.sh").write_text('echo "$YARD_TASK_INDEX $1 $MY_TOKEN"; [ $1 != 3.10-b ]')
    job = submit(
        "cloned",
        "sh run.sh $YARD_PARAM_Z-$YARD_PARAM_A",
        code=str(tmp_path),
        env={"MY_TOKEN": "hunter2"},
        sweep={"z": ["1", "3.10"], "a": ["a", "b"]},
    )
    wait_for_end(job)
    (tmp_path / "run.sh").unlink()
    page.goto(f"submit?clone={job}&failed=true")
    expect(page.locator("#clone")).to_contain_text(f"Only task 3 of job {job}")
    page.get_by_label("Memory per node").fill("300MiB")
    press(page, "YAML")
    assert "hunter2" not in page.content()
    press(page, "Submit job")
    clone = job_id(page)
    wait_for_end(clone)
    assert shown(f"show {clone}")["spec"]["resources"]["memory"] == "300MiB"
    assert yard(f"logs '{clone}[3]'") == "3 3.10-b hunter2"
    assert page.evaluate("localStorage.length") == 0


def test_a_clone_has_the_tasks_that_a_failure_has_cancelled(page):
    array = {"indices": "0-3", "max_running": 1, "max_failures": 1}
    job = submit("unfinished", "[ $YARD_TASK_INDEX = 0 ]", array=array, retry="none")
    wait_for_end(job)
    page.set_viewport_size({"width": 390, "height": 700})
    page.goto(f"jobs/{job}")
    progress = page.locator("#job-stats .stat").first
    expect(progress).to_contain_text("25%1 of 4 tasks succeeded, 1 failed, 2 cancelled")
    colors = progress.locator("rect").evaluate_all(
        "all => all.map(it => getComputedStyle(it).fill)"
    )
    assert len(set(colors)) == 3
    page.get_by_role("link", name="Clone and edit").click()
    expect(page.locator("#clone")).to_contain_text("3 unfinished tasks (1 failed, 2 cancelled)")
    expect(page.get_by_label("Array tasks")).to_have_value("1-3")
    expect(page.get_by_label("Memory per node")).to_be_in_viewport(ratio=1)


def test_edits_are_kept_when_a_clone_gets_all_tasks(page):
    job = submit("some", "sleep 600", hold=True, array="0-39")
    yard(f"cancel {job}")
    page.goto(f"submit?clone={job}&task=4")
    expect(page.locator("main")).to_contain_text("YARD_TASK_COUNT")
    page.get_by_label("Memory per node").fill("300MiB")
    with page.expect_navigation():
        page.get_by_text("Clone all tasks").click()
    assert "YARD_TASK_COUNT" not in page.content()
    assert page.get_by_label("Memory per node").input_value() == "300MiB"
    page.reload()
    expect(page.get_by_label("Memory per node")).to_have_value("300MiB")
    expect(page.get_by_label("Array tasks")).to_have_value("0-39")
    with page.expect_navigation():
        page.get_by_label("Array tasks").press("Enter")
    yard(f"cancel {job_id(page)}")
    assert page.evaluate("localStorage.length") == 0


def test_rest_clones_a_queued_job_and_names_what_another_user_cannot_keep(ui: Api):
    first = submit("first", "true", "ann", hold=True)
    job = submit("second", "true", "ann", after=int(first), array="0-39", env={"A_KEY": "hunter2"})
    clone = ui(f"jobs/{job}/clone?task=4")
    assert "hunter2" not in json.dumps(clone) and f"ok: [{first}]" in clone["spec"]
    assert "not ann" in "".join(clone["notes"]) and "only ann" in "".join(clone["warnings"])
    assert "YARD_TASK_COUNT" in "".join(clone["warnings"])
    assert ui(f"jobs/{job}/clone", {}, 400)["problems"][0]["field"] == "env.A_KEY"
    [new] = ui(f"jobs/{job}/clone", {"task": 4, "changes": {"env": {"A_KEY": "b"}}})["job_ids"]
    assert shown(f"show {new}")["spec"]["array"] == {"indices": "4"}
    ui(f"jobs/{job}/clone?task=40", status=404)
    ui(f"jobs/{job}/clone?failed=true", status=409)
    yard(f"cancel {first}")
    until(lambda: "never ran" in "".join(ui(f"jobs/{job}/clone")["warnings"]))


@pytest.mark.slow
def test_trials_batch_jobs_scripts_and_large_sweeps_can_be_cloned(ui: Api, tmp_path: Path):
    def run_clone(job, **body):
        [clone] = ui(f"jobs/{job}/clone", body)["job_ids"]
        wait_for_end(clone)
        return clone

    space = {"lr": "log 1e-4..1e-1", "w": ["8", None], "samples": 2, "metric": "m", "goal": "min"}
    search = submit("trials", "echo $YARD_PARAMS; false", search=space)
    wait_for_end(search)
    assert yard(f"logs '{run_clone(search, task=1)}[0]'") == yard(f"logs '{search}[1]'")
    retried = run_clone(search, failed=True, changes={"resources": SMALL})
    assert shown(f"show {retried}")["spec"]["search"]["extends"] == int(search)

    (tmp_path / "a.py").write_text("#YARD resources.cpus=0.1\nif True:\n  \n    print('a: #b')\n")
    script = yard(f"submit {tmp_path}/a.py")
    assert yard(f"logs {run_clone(script)}") == "a: #b"

    (tmp_path / "items.txt").write_text("a\nb\n")
    batch = submit("items", "false", batch={"items": f"{tmp_path}/items.txt"}, retry="none")
    yard(f"cancel {batch}")
    wait_for_end(batch)
    for body in {}, {"task": 0}, {"failed": True}:
        ui(f"jobs/{batch}/clone", body | {"dry_run": True})

    sweep = submit("large", "true", hold=True, sweep={"b": "0..299", "a": "0..299"})
    assert "a: [1]\n  b: [2]" in ui(f"jobs/{sweep}/clone?task=601")["spec"]
    yard(f"cancel {sweep}")


@pytest.mark.slow
def test_the_tabs_keep_each_others_content_without_javascript(browser, ui, ui_home):
    with browser.new_context(base_url=ui_home, java_script_enabled=False) as context:
        page = context.new_page()
        page.goto(f"{ui.url}?token={ui.token}")
        page.goto("submit")
        page.get_by_label("Command").fill("echo a")
        press(page, "YAML")
        text = page.locator("#spec").input_value() + "env: {A: b}  # why\nhold: true\n"
        page.locator("#spec").fill(text)
        press(page, "Form")
        expect(page.get_by_label("Environment variables")).to_have_value("A=b")
        press(page, "YAML")
        expect(page.locator("#spec")).to_have_value(text)
        press(page, "Form")
        page.get_by_label("Nodes", exact=True).fill("2")
        context.clear_cookies()
        with page.expect_navigation():
            page.keyboard.press("Enter")
        expect(page.locator("main")).to_contain_text("The job was not submitted")
        expected = "command: echo a\nnodes: 2\nenv:\n  A: b\nhold: true\n"
        expect(page.locator("textarea")).to_have_value(expected)


def test_the_form_warns_that_it_removes_comments(page):
    warning = page.get_by_text("YAML's comments")
    page.goto("submit?mode=yaml")
    page.locator("#spec").fill("command: 'echo #1'\n")
    press(page, "Form")
    expect(warning).to_be_hidden()
    press(page, "YAML")
    page.locator("#spec").fill("command: a  # why\nretry: {user: 1}\n")
    press(page, "Form")
    page.reload()
    page.get_by_label("Notifications").fill("team: failed")
    expect(warning).to_be_in_viewport(timeout=5000)


def test_the_editor_completes_and_checks_while_typing(page):
    page.goto("submit?mode=yaml")
    editor = page.locator("#spec")
    editor.fill("command: a\n")
    for typed, option, description in [
        ("launc", "launch", "Launcher that starts"),
        ("ja", "jax", "Launcher that starts"),
        ("\nresources:\n  mem", "memory", "Memory per node"),
        ("lots\nnotify: [{webhook: a, on: [fai", "failed", "Events"),
    ]:
        page.keyboard.type(typed)
        active = page.get_by_role("option", selected=True)
        expect(active.locator("code").first).to_have_text(option)
        expect(active).to_contain_text(description)
        page.keyboard.press("Enter")
    page.keyboard.type("]}]")
    expect(page.locator("#problems")).to_contain_text("Line 4: memory: lots")
    text = editor.input_value()
    assert text.startswith("command: a\nlaunch: jax\n") and text.endswith("on: [failed]}]")
    page.goto("submit")
    expect(editor).to_have_value(text)
    press(page, "Discard draft")
    assert "hello" in editor.input_value()


def test_the_editor_completes_booleans(page):
    page.goto("submit?mode=yaml")
    page.locator("#spec").fill("command: a\n")
    page.keyboard.type("spot: ")
    expect(page.locator("#completions > li > code")).to_have_text(["true", "false"])


@pytest.mark.slow
def test_a_draft_survives_a_restart_and_only_its_author_sees_it(guest):
    port = free_port()
    with shared_portal(port=port) as (url, _):
        sign_in(guest, "ann")
        guest.goto(f"{url}submit")
        guest.get_by_label("Command").fill("echo precious")
        old_tab = guest.context.new_page()
        old_tab.goto(f"{url}submit")
    with shared_portal(port=port):
        until(lambda: guest.request.get(f"{url}healthz", max_retries=9).ok)
        press(guest, "Submit job")
        expect(guest.locator("main")).to_contain_text("The job was not submitted")
        guest.locator("#token").fill(yard("portal link", "ben"))
        press(guest, "Sign in")
        expect(guest.get_by_label("Command")).to_have_value("")
        press(old_tab, "Submit job")
        expect(old_tab.locator("main")).to_contain_text("another user has signed in")
        sign_in(guest, "ann")
        guest.goto(f"{url}submit")
        expect(guest.get_by_label("Command")).to_have_value("echo precious")
        expect(guest.locator("#draft")).to_contain_text("not submitted")


def test_only_a_small_form_is_converted_without_a_session(ui: Api):
    def shows_job(command):
        headers = {"Origin": ui.url.rstrip("/")}
        response = requests.post(
            f"{ui.url}submit", {"command": command}, headers=headers, timeout=60
        )
        assert response.status_code == 401
        return f"command: {command}" in response.text

    assert shows_job("a" * 60_000) and not shows_job("a" * 70_000)


def test_messages_use_the_terms_of_the_rest_api(ui: Api):
    def refusal(fields, status=400):
        error = ui("jobs", {"spec": f"command: a\n{fields}", "dry_run": True}, status)
        assert error["code"] and "\n" not in error["message"] and "--" not in error["message"]
        return error

    assert refusal("queue: defalt")["fix"] == "did you mean default?"
    assert refusal("pool: nowhere")["problems"][0]["line"] == 2
    assert refusal("inherit_env: [A]")["fix"] == "set the variables in `env`"
    yard("queue create limited --time-limit-max 2d")
    [problem] = refusal("queue: limited")["problems"]
    yard("queue rm limited")
    assert problem["field"] == "time_limit" and "2d" in problem["message"]
    assert problem["message"].startswith("the queue") and "set `time_limit`" in problem["message"]
    warnings = ui("jobs", {"spec": "command: a", "dry_run": True})["warnings"]
    assert "submit_dir" not in "".join(warnings)
    assert "`next`" in ui("jobs?after=nonsense", status=400)["fix"]
    assert ui("job-schema") == json.loads(yard("schema --json-schema"))
