"""What a rerun or a clone inherits, actions on a selection, and the reasons for a wait."""

import re
from pathlib import Path

import pytest
import requests
from playwright.sync_api import expect
from support import Api, shared_portal, shown, sign_in, submit, until, yard

SMALL = {"cpus": 0.1, "memory": "64MiB"}
# Prints the step from which it starts, saves 40 steps later, and fails.
TRAIN = """step=${YARD_RESUME_STEP:-0}; echo "from $step"; name=step-$((step + 40))
mkdir -p "$YARD_CHECKPOINT_DIR"; echo weights > "$YARD_CHECKPOINT_DIR/$name"
yard report --checkpoint $name --step $((step + 40)); exit 3"""


def finished(job):
    until(lambda: shown(f"show {job}")["state"] in ("Succeeded", "Failed", "Cancelled"))
    return str(job)


def cancelled(**fields):
    job = submit("rerun", fields.pop("command", "true"), hold=True, **fields)
    yard(f"cancel {job}")
    return job


def text_of(ui: Api, address):
    headers = {"Authorization": f"Bearer {ui.token}"}
    page = requests.get(ui.url + address, headers=headers, timeout=60).text
    return re.sub(r"<[^>]*>", "", page)


def press(page, name):
    with page.expect_navigation():
        page.get_by_role("button", name=name, exact=True).click()
    return page.url.rsplit("/", 1)[1]


def starts(page):
    """The labels of the choices under Start, beginning with the selected one."""
    labels = page.get_by_role("group", name="Start").locator("label")
    assert labels.count() > 0 and labels.first.locator("input").is_checked()
    return labels.all_text_contents()


def open_rerun(page, job):
    page.goto(f"jobs/{job}")
    page.get_by_role("button", name="Rerun", exact=True).click()


def first_line(job):
    return yard(f"logs {finished(job)}").splitlines()[0]


def test_a_rerun_and_a_clone_have_the_changed_settings(ui: Api):
    job = submit("changed", "true", hold=True, time_limit="4s", array="0-2")
    yard(f"set {job} --time-limit 1m --priority=-50 --max-running 2")
    yard(f"cancel {job}")
    copies = [yard(f"retry {job}")]
    copies += [ui(f"jobs/{job}/{action}", {})["job_ids"][0] for action in ("rerun", "clone")]
    for copy in copies:
        spec = shown(f"show {copy}")["spec"]
        settings = spec["time_limit"], spec.get("priority"), spec["array"].get("max_running")
        assert settings == ("1m", -50, 2)


def test_the_spec_and_a_draft_say_that_the_job_has_changed(page, ui: Api):
    job = submit("changed", "true", hold=True, time_limit="4h")
    page.goto(f"submit?clone={job}")
    page.locator("#input-name").fill("draft")
    yard(f"set {job} --time-limit 9h")
    yard(f"cancel {job}")
    assert "was changed after its submission" in text_of(ui, f"jobs/{job}/spec")
    page.reload()
    expect(page.locator("#draft")).to_contain_text("The original has changed since")
    page.locator("#input-time_limit").fill("long")
    press(page, "Submit job")
    page.reload()
    expect(page.locator("#draft")).to_contain_text("The original has changed since")
    press(page, "Discard draft")
    expect(page.locator("#input-time_limit")).to_have_value("9h")


def test_a_job_and_its_copies_link_to_each_other(ui: Api):
    job = cancelled()
    for action in "rerun", "clone":
        [copy] = ui(f"jobs/{job}/{action}", {})["job_ids"]
        assert f"Copy ofJob {job}" in text_of(ui, f"jobs/{copy}")
        assert re.search(f"Run again as.*#{copy}", text_of(ui, f"jobs/{job}"))


@pytest.mark.parametrize("names", ["a", "ab"])
def test_more_memory_reaches_the_roles(ui: Api, names):
    roles = [{"name": name, "command": "true", "resources": SMALL} for name in names]
    job = cancelled(command=None, resources=None, roles=roles)
    assert "Memory per node (now a 64MiB" in text_of(ui, f"jobs/{job}")
    [rerun] = ui(f"jobs/{job}/rerun", {"memory": "128MiB"})["job_ids"]
    for copy in rerun, yard(f"retry {job} --memory 128MiB"):
        roles = shown(f"show {copy}")["spec"]["roles"]
        assert {role["resources"]["memory"] for role in roles} == {"128MiB"}


def test_more_memory_reaches_an_alternative_and_does_not_lower_the_first_choice():
    job = cancelled(resources={"cpus": 0.1, "memory": "200MiB"}, any_of=[{"resources": SMALL}])
    spec = shown(f"show {yard(f'retry {job} --memory 128MiB')}")["spec"]
    assert [it["resources"]["memory"] for it in (spec, *spec["any_of"])] == ["200MiB", "128MiB"]


def test_a_rerun_and_a_clone_start_where_they_say(page):
    first = finished(submit("steps", TRAIN, retry="none", checkpoint={"mode": "published"}))
    open_rerun(page, first)
    assert starts(page) == [f"continue from step 40 of job {first}", "start over"]
    second = press(page, f"Rerun job {first}")
    assert first_line(second) == "from 40"
    choices = {
        f"continue from step 80 of job {second}": "from 80",
        f"start from step 40 of job {first}, like job {second}": "from 40",
        "start over": "from 0",
    }
    for choice, line in choices.items():
        page.goto(f"submit?clone={second}")
        assert starts(page)[:-1] == list(choices) and "after" not in page.text_content("#clone")
        page.get_by_label(choice).check()
        press(page, "YAML")
        clone = press(page, "Submit job")
        expect(page.get_by_role("status")).to_contain_text(f"will {choice}")
        assert first_line(clone) == line
    open_rerun(page, second)
    page.get_by_label("start over").check()
    assert first_line(press(page, f"Rerun job {second}")) == "from 0"

    page.goto(f"submit?clone={second}")
    page.get_by_label("Any other job fields").fill(
        f"checkpoint: {{mode: published, from: {first}}}"
    )
    press(page, "Validate")
    expect(page.locator(".problem")).to_contain_text("conflicts with the choice under Start")


@pytest.mark.slow
def test_an_array_can_start_over(page):
    job = submit("steps", TRAIN, retry="none", array="0-1", checkpoint={"mode": "published"})
    open_rerun(page, finished(job))
    assert starts(page)[0].startswith("continue from each task's checkpoint (such as step 40")
    page.get_by_label("start over").check()
    rerun = finished(press(page, f"Rerun job {job}"))
    assert yard(f"logs '{rerun}[1]'").startswith("from 0")


def test_a_finished_task_is_repeated_from_its_own_start(ui: Api):
    def steps(last_line, **checkpoint):
        script, checkpoint = TRAIN.replace("exit 3", last_line), {"mode": "published", **checkpoint}
        return finished(submit("steps", script, retry="none", array="0-1", checkpoint=checkpoint))

    job = steps("exit $YARD_TASK_INDEX", **{"from": steps("true")})
    clone = ui(f"jobs/{job}/clone", {"changes": {"checkpoint": {"from": job}}})["job_ids"][0]
    for copy in yard(f"retry {job}"), clone:
        lines = [yard(f"logs '{finished(copy)}[{task}]'").splitlines()[0] for task in (0, 1)]
        assert lines == ["from 40", "from 80"]


def test_a_task_that_saves_nothing_in_a_retry_keeps_its_earlier_checkpoint():
    script = TRAIN.replace("\nmkdir", '\n[ "$YARD_TASK_INDEX:$step" = 1:40 ] && exit 3\nmkdir')
    job = submit("steps", script, retry="none", array="0-1", checkpoint={"mode": "published"})
    for step in 40, 80, 120:
        job = yard(f"retry {finished(job)} --failed")
        lines = [yard(f"logs '{finished(job)}[{task}]'").splitlines()[0] for task in (0, 1)]
        assert lines == [f"from {step}", "from 40"]


def test_tasks_keep_their_starts_after_a_retry_that_saves_nothing():
    script = TRAIN.replace("\nmkdir", '\n[ "$YARD_TASK_INDEX:$step" = 1:40 ] && exit 3\nmkdir')
    script = script.replace("40)); exit 3", "40)); [ $step = 40 ]")
    job = submit("steps", script, retry="none", array="0-1", checkpoint={"mode": "published"})
    for option in "--failed", "--failed", "":
        job = yard(f"retry {finished(job)} {option}")
    lines = [yard(f"logs '{finished(job)}[{task}]'").splitlines()[0] for task in (0, 1)]
    assert lines == ["from 40", "from 40"]


def test_a_shared_directory_is_continued_or_left_alone(page, ui: Api):
    directory = str(Path.home() / "saves")
    checkpoint = {"dir": directory, "format": "step-*"}
    job = finished(submit("shared", TRAIN, retry="none", checkpoint=checkpoint))
    open_rerun(page, job)
    assert starts(page)[0].startswith(f"continue from step 40 of job {job}")
    protection = f"Protected by checkpointsOnly on nodes that share {directory}, up to step 40"
    assert protection in text_of(ui, f"jobs/{job}")
    for start, line in ("over", "from 0"), ("over", "from 0"), ("continue", "from 40"):
        assert first_line(ui(f"jobs/{job}/rerun", {"start": start})["job_ids"][0]) == line


def test_a_start_that_is_impossible_is_not_offered(page, ui: Api):
    directory = str(Path.home() / "published")
    published = {"dir": directory, "mode": "published"}
    for checkpoint, start in (published, "start over, because"), ({"mode": "published"}, "start"):
        job = cancelled(checkpoint=checkpoint)
        open_rerun(page, job)
        [only_start] = starts(page)
        assert only_start.startswith(start)
        ui(f"jobs/{job}/rerun", {"start": "continue"}, 400)


def test_a_job_shows_whether_checkpoints_protect_it(ui: Api):
    def is_shown(job, text):
        return f"Protected by checkpoints{text}" in text_of(ui, f"jobs/{job}")

    assert is_shown(cancelled(), "No")
    job = submit("protected", TRAIN, retry="none", hold=True, checkpoint={"mode": "published"})
    assert is_shown(job, "Not yet")
    yard(f"release {job}")
    until(lambda: is_shown(job, "Yes, up to step 40"))


@pytest.mark.slow
def test_a_selection_is_suspended_changed_resumed_and_rerun(page):
    jobs = [submit("bulk", "true", hold=True) for _ in range(2)]
    for action, key, value in [
        ("Suspend", "suspended", ""),
        ("Change", "priority", -7),
        ("Resume", "suspended", None),
        ("Cancel", "state", "Cancelled"),
        ("Rerun", "state", "Cancelled"),
    ]:
        page.goto("jobs?q=bulk")
        page.get_by_label("Select all rows").check()
        page.get_by_role("button", name=action, exact=True).click(timeout=5000)
        if action == "Change":
            page.get_by_label("Priority").fill("-7")
        press(page, f"{action} the selected jobs")
        assert [shown(f"show {job}")[key] for job in jobs] == [value, value]
    expect(page.get_by_role("status")).to_contain_text(f"2 jobs rerun: {jobs[0]} as")


def test_a_resumed_job_is_not_listed_as_suspended():
    # The second job takes the GPUs while the first one is suspended.
    fields = {"gpus": 8, "place": {"only_nodes": ["n6"]}}
    was_drained = shown("node show n6")["drain"]
    if was_drained:
        yard("node undrain n6")
    jobs = [submit("resumed", "sleep 600", **fields)]
    try:
        until(lambda: shown(f"show {jobs[0]}")["state"] == "Running")
        yard(f"suspend {jobs[0]}")
        jobs.append(submit("occupant", "sleep 600", **fields))
        until(lambda: shown(f"show {jobs[1]}")["state"] == "Running")
        yard(f"resume {jobs[0]}")
        assert not re.search(r"Queued\W+Suspended", yard("ls") + yard(f"show {jobs[0]}"))
    finally:
        yard(f"cancel --yes {' '.join(jobs)}")
        if was_drained:
            yard(f"node drain n6 --reason '{was_drained['reason']}'")


def test_an_impossible_job_blames_no_other_job_and_names_its_label(ui: Api):
    jobs = [
        submit("occupant", "sleep 600"),
        submit("too-large", "true", nodes=7),
        submit("labeled", "true", place={"labels": {"rack": "z9"}}),
    ]
    try:
        until(lambda: shown(f"show {jobs[0]}")["state"] == "Running")
        for text in text_of(ui, f"jobs/{jobs[1]}"), yard(f"why {jobs[1]}"):
            assert not re.search("held by|in use by|ahead of it|is next in", text)
        assert "rack=z9" in text_of(ui, f"jobs/{jobs[2]}")
    finally:
        yard(f"cancel --yes {' '.join(jobs)}")


def test_a_missing_dependency_names_its_field(ui: Api):
    error = ui("jobs", {"spec": "command: a\nafter: {ok: [999999]}"}, 404)
    assert [(it["field"], it["line"]) for it in error["problems"]] == [("after", 2)]


def test_a_job_whose_dependency_failed_offers_a_clone_and_no_rerun(page):
    first = submit("first", "true", hold=True)
    job = submit("second", "true", after=int(first))
    yard(f"cancel {first}")
    page.goto(f"jobs/{finished(job)}")
    assert page.get_by_role("button", name="Rerun").count() == 0
    assert f"Check job {first}; then use Clone and edit" in page.inner_text(".explanation")


def test_a_banner_does_not_capitalize_a_field(page):
    page.goto("submit")
    page.get_by_label("Command").fill("true")
    press(page, "Validate")
    assert "workdir: " in page.inner_text("#warnings")


@pytest.mark.slow
def test_an_owner_is_not_offered_to_undo_an_operator(guest):
    jobs = [submit("locked", "true", "ann", hold=True) for _ in range(2)]
    yard(f"hold {jobs[1]}")
    for job, user in zip(jobs, ["ann", None], strict=True):
        yard(f"suspend {job}", user)
    try:
        with shared_portal() as (url, _):
            sign_in(guest, "ann")
            for job, count in zip(jobs, [2, 0], strict=True):
                guest.goto(f"{url}jobs/{job}")
                assert (
                    guest.get_by_role("button", name=re.compile("Release|Resume")).count() == count
                )
    finally:
        yard(f"cancel --yes {' '.join(jobs)}")
