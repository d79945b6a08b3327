"""Winners, counts and downloads are those of the CLI and the SDK."""

import csv
import html
import io
import json
import random
import re
import shlex
import tarfile
from pathlib import Path

import pytest
import requests
from playwright.sync_api import expect
from support import shown, submit, until, yard
from test_python_jobs import python

# Names that suggest the other goal, or none.
METRICS = ["iou", "reward_loss", "error_score", "value"]


def get(ui, address):
    headers = {"Authorization": f"Bearer {ui.token}"}
    response = requests.get(ui.url + address, headers=headers, timeout=60)
    assert response.status_code == 200, response.text
    return response


def text(markup):
    return " ".join(html.unescape(re.sub("<[^>]*>", " ", markup)).split())


def page_text(ui, address):
    return text(get(ui, address).text)


def leaderboard(ui, address):
    """The cells of each row, by its job and task."""
    rows = re.findall(r'<tr [^>]*id="run-(\d+)-(\d+)"[^>]*>(.*?)</tr>', get(ui, address).text)
    return {
        (int(job), int(task)): [text(cell) for cell in re.findall("<td.*?</td>", cells)]
        for job, task, cells in rows
    }


def winners(ui, address):
    return [run for run, cells in leaderboard(ui, address).items() if "Best" in cells]


def wait(job):
    until(lambda: shown(f"show {job}")["ended"])
    return job


def best_trial(job):
    best = shown(f"show {job}")["search"]["best"]
    return best["job"], best["task"]


def results(job, options=""):
    return shown(f"results {job} {options}")["items"]


def scripted(name, metric, curves, failing, **fields):
    """Task N reports `curves[N]`. Those in `failing` then fail, but only in the first job."""
    marker = Path(f"{name}.failed").absolute()
    cases = "".join(
        f"{index}) set -- {' '.join(map(str, it))};; " for index, it in enumerate(curves)
    )
    command = f"""index=${{YARD_PARAM_X:-$YARD_TASK_INDEX}}; case $index in {cases} esac
        for value; do yard report {metric}=$value; done
        case $index in {"|".join(map(str, failing)) or "none"}) ! mkdir {marker}$index;; esac"""
    return wait(submit(name, command, retry="none", experiment=name, **fields))


def generate_curves(rng, goal):
    """Four curves with distinct values, and the index of the one that ends best."""
    values = [value / 100 for value in rng.sample(range(1, 100), 8)]
    curves = list(zip(values[:4], values[4:], strict=True))
    return curves, curves.index({"min": min, "max": max}[goal](curves, key=lambda it: it[-1]))


def check_search(ui, job, name, metric, goal):
    trials = results(job)
    rows = leaderboard(ui, f"jobs/{job}")
    assert list(rows) == [(trial["job"], trial["task"]) for trial in trials]
    for trial, cells in zip(trials, rows.values(), strict=True):
        assert cells[3:6] == [trial["state"], str(trial["value"]), str(trial["step"])]
    for address in f"jobs/{job}", f"experiments/{name}":
        for query in "", f"?metric={metric}", f"?metric={metric}&goal={goal}":
            assert winners(ui, address + query) == [best_trial(job)], address + query


def check_counts(ui, job, noun):
    details = shown(f"show {job}")
    counts = details["counts"]
    total = f"{details['task_count']} {noun}{'s' * (details['task_count'] > 1)}"
    failed = f", {counts['failed']} failed" if counts["failed"] else ""
    assert f"{counts['succeeded']} of {total} succeeded{failed}" in page_text(ui, f"jobs/{job}")


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(it, marks=pytest.mark.slow) for it in (0, 2, 3))]
)
def test_a_generated_search_and_its_retry_equal_the_cli(ui, seed):
    rng, name = random.Random(seed), f"generated-search-{seed}"
    goal, rank_by = ["max", "min"][seed % 2], ["last", "best", "best", "last"][seed % 4]
    metric = rng.choice(METRICS)
    curves, leader = generate_curves(rng, goal)
    search = {"x": [0, 1, 2, 3], "metric": metric, "goal": goal, "rank_by": rank_by}
    job = scripted(name, metric, curves, [leader], search=search)
    check_search(ui, job, name, metric, goal)
    check_counts(ui, job, "trial")
    retry = wait(yard(f"retry {job} --failed"))
    check_search(ui, retry, name, metric, goal)
    check_counts(ui, retry, "trial")
    assert len(leaderboard(ui, f"experiments/{name}")) == len(
        shown(f"experiment show {name}")["items"]
    )


@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_a_generated_array_and_its_retry_equal_the_cli(ui, seed):
    rng, name, goal = random.Random(seed), f"generated-array-{seed}", ["min", "max"][seed]
    metric = rng.choice(METRICS)
    curves, leader = generate_curves(rng, goal)
    job = scripted(name, metric, curves, [leader], array="0-3")
    retry = wait(yard(f"retry {job} --failed"))
    order = f"--sort {metric}" + " --desc" * (goal == "max")
    for address, runs in (
        (f"jobs/{job}", results(job, order)),
        (f"jobs/{retry}", [run | {"job": int(retry)} for run in results(retry, order)]),
        (f"experiments/{name}", shown(f"experiment show {name} {order}")["items"]),
    ):
        keys = [(run.get("job", int(job)), run["task"]) for run in runs]
        succeeded = [key for key, run in zip(keys, runs) if run["state"] == "Succeeded"]
        assert list(leaderboard(ui, f"{address}?metric={metric}&goal={goal}")) == keys
        assert winners(ui, f"{address}?metric={metric}&goal={goal}") == succeeded[:1]
        assert winners(ui, address) == []
    check_counts(ui, job, "task")
    check_counts(ui, retry, "task")
    # The retry has run one task, and has inherited the others with their curves.
    assert len(leaderboard(ui, f"experiments/{name}")) == 5
    inherited = (leader + 1) % 4
    assert f"Inherited from {job}[{inherited}]" in page_text(ui, f"jobs/{retry}?task={inherited}")
    assert str(curves[inherited][0]) in yard(f"metrics '{retry}[{inherited}]' -o jsonl")


def test_equal_values_are_marked_as_tied(ui):
    job = scripted("tied", "iou", [[1], [2], [2]], [], array="0-2")
    rows = leaderboard(ui, f"jobs/{job}?metric=iou&goal=max").values()
    assert [cells[1] for cells in rows] == ["Best (tied)", "2nd (tied)", "3rd"]
    settings = {"x": [0, 1, 2], "metric": "iou", "goal": "max"}
    search = scripted("tied-trials", "iou", [[1], [2], [2]], [], search=settings)
    assert re.search(rf"Best trial {search}\[\d\] \(tied\)", page_text(ui, f"jobs/{search}"))
    assert re.search(r"best: .* \(tied\)", yard(f"show {search}"))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1])
def test_a_generated_map_and_its_retry_equal_the_sdk(ui, seed):
    rng = random.Random(seed)
    count, batch = rng.randrange(5, 9), rng.randrange(2, 4)
    failing = range(count) if seed else rng.sample(range(1, count), 2)
    # The first result is larger than a preview, and only the last failure remains in the retry.
    program = f"""
def tokenize(x):
    if x in {failing} and (x == max({failing}) or "FIXED" not in os.environ):
        raise ValueError(f"bad {{x}}")
    return "x" * (600_000 if x == 0 else 1)
options = dict(batch={batch}, return_exceptions=True, name="prep-{seed}", **small)
yard.map(tokenize, range({count}), **options)
first = yard.job("prep-{seed}")
for job in first, first.retry(tokenize, env={{"FIXED": "1"}}):
    print(job.id, *[at for at, it in enumerate(job.result()) if isinstance(it, Exception)])
"""
    for line in python(program).splitlines():
        job, *errors = line.split()
        total = sum(min(batch, count - row["task"] * batch) for row in results(job))
        counts = rf"{total - len(errors)} of {total} items? succeeded, {len(errors)} failed"
        until(lambda: re.search(counts, page_text(ui, f"jobs?q={job}")))  # noqa: B023
        summary = until(lambda: "bad " in (it := page_text(ui, f"jobs/{job}")) and it)  # noqa: B023
        assert re.search(counts, summary) and f"Failed items ({len(errors)})" in summary
        assert re.findall(r"ValueError: bad (\d+)", summary.split("First results")[0]) == errors
        assert "Function tokenize" in summary and "failed item" in summary.split("Tasks (")[1]
        preview = f"jobs/{job}/preview?task={int(errors[0]) // batch}&path=map/results"
        assert f"bad {errors[0]}" in page_text(ui, preview)


def tree(root):
    """The content that each path leads to, and whether the path is a symlink."""
    paths = [path for path in root.rglob("*") if not path.name.endswith(".MISSING.txt")]
    return {
        str(path.relative_to(root)): (path.is_symlink(), path.is_file() and path.read_text())
        for path in paths
    }


def test_generated_downloads_equal_the_cli(ui, tmp_path):
    rng, source = random.Random(0), tmp_path / "source"
    directories = ["blobs", "snapshots/main", "snapshots/main/deep", "snapshots/old"]
    files = [f"{directory}/file{index}" for index, directory in enumerate(directories)]
    for file in files:
        (source / file).parent.mkdir(parents=True, exist_ok=True)
        (source / file).write_text(file)
    (source / "snapshots/main/model").symlink_to("../../blobs/file0")
    (source / "snapshots/main/outside").symlink_to("../../../nothing")
    (source / "latest").symlink_to("snapshots/main")
    for index in range(12):
        link = f"{rng.choice(directories)}/link{index}"
        (source / link).symlink_to("../" * link.count("/") + rng.choice(files))
    job = wait(submit("linked", f"cp -a {source}/. $YARD_OUTPUT_M", outputs=["m"]))
    for path in "m", "m/snapshots", "m/snapshots/main", "m/latest":
        cli, portal = (tmp_path / f"{side}-{Path(path).name}" for side in ("cli", "portal"))
        yard(f"files get {job}:{path} {cli}")
        download = get(ui, f"api/v1/jobs/{job}/download?path={path}")
        with tarfile.open(fileobj=io.BytesIO(download.content)) as archive:
            archive.extractall(portal)
        assert tree(portal / Path(path).name) == tree(cli), path
        assert len(list(portal.rglob("outside.MISSING.txt"))) == 1
    assert get(ui, f"api/v1/jobs/{job}/download?path=m/latest/model").text == "blobs/file0"
    assert "blobs/file0" in page_text(ui, f"jobs/{job}/preview?path=m/latest/model")
    assert (
        "download?node=n"
        in get(ui, f"jobs/{job}/outputs?path=m/latest").text.split(">model<")[1].split("</tr>")[0]
    )
    ui(f"jobs/{job}/download?path=m/latest/outside", status=403)


def test_runs_without_a_goal_have_no_winner_until_the_user_chooses_one(page):
    for name, train, validation in ("overfitted", 0.1, 0.9), ("sound", 0.2, 0.3):
        command = f"yard report train_loss={train} eval_loss={validation}"
        wait(submit(name, command, experiment="no-goal"))
    page.goto("experiments/no-goal")
    expect(page.locator("#leaderboard tbody tr")).to_have_count(2)
    assert page.locator("tr.best").count() == 0
    page.get_by_label("Metric").select_option("eval_loss")
    page.get_by_label("Best value").select_option("Lowest")
    page.get_by_role("button", name="Apply").click()
    expect(page.locator("tr.best")).to_contain_text("sound")


@pytest.fixture(scope="module")
def extended():
    """A search that ranks by the best value, and one that extends it with a better trial."""
    command = "yard report loss=0.$((9 - YARD_TASK_INDEX)) --step 5; yard report loss=0.98 --step 9"
    search = {"x": "0.0..1.0", "samples": 2, "metric": "loss", "goal": "min", "rank_by": "best"}
    first = wait(submit("extended", command, search=search))
    return first, wait(yard(f"retry {first} --trials 2"))


def test_the_best_value_of_a_trial_is_the_same_on_every_page(ui, extended):
    _, job = extended
    assert leaderboard(ui, f"jobs/{job}")[int(job), 3][4:6] == ["0.6", "5"]
    assert "rank_by: best" in page_text(ui, f"jobs/{job}")
    for address in f"jobs/{job}", f"jobs/{job}?task=3", f"compare?run={job}[2-3]":
        assert "best 0.6, last 0.98" in page_text(ui, address)
    assert "metrics.loss (best) 0.7 0.6" in page_text(ui, f"compare?run={job}[2-3]")


def test_searches_are_compared_by_their_winners(ui, extended):
    first, second = extended
    assert f"extended #{first}[1] extended #{second}[3]" in page_text(
        ui, f"compare?run={first}&run={second}"
    )


def test_compare_accepts_its_own_labels(ui, extended):
    _, job = extended
    assert "Differences" in page_text(ui, f"compare?run=%23{job}[2]+%23{job}[3]")


def test_an_extended_search_outlives_its_first_job(ui):
    search = {"x": "0.0..1.0", "samples": 1, "metric": "loss", "goal": "min"}
    first = wait(submit("outlived", "yard report loss=2; yard report loss=1", search=search))
    second = wait(yard(f"retry {first} --trials 1"))
    yard(f"rm {first} --yes")
    assert len(leaderboard(ui, f"jobs/{second}")) == len(results(second)) == 2
    assert f"\n{second},1,1," in get(ui, f"jobs/metrics.csv?run={first}[0]&run={second}[1]").text


def test_the_csv_has_the_steps_that_a_later_attempt_has_repeated(ui):
    command = "yard report loss=$YARD_ATTEMPT --step 1; [ $YARD_ATTEMPT = 2 ]"
    job = wait(submit("repeats", command, retry={"user": 1, "backoff": "1s..1s"}))
    lines = [yard(f"metrics {job} --attempt {attempt} -o csv").split("\n")[1] for attempt in (1, 2)]
    rows = list(csv.reader(get(ui, f"jobs/metrics.csv?run={job}").text.splitlines()))
    assert rows[1:] == [[job, *line.split(",")] for line in lines]


WORKER = """import json, sys
for batch in map(json.loads, sys.stdin):
    reply = {"error": "corrupt doc"} if "bad" in batch["items"] else {"results": ["x" * 900_000]}
    print(json.dumps({"id": batch["id"], **reply}), flush=True)
"""


@pytest.fixture(scope="module")
def scored():
    """A batch scoring job whose only error follows 36 MB of results."""
    Path("docs.txt").write_text("".join(f"doc{index}\n" for index in range(40)) + "bad\n")
    batch = {"items": str(Path("docs.txt").absolute()), "workers": 1, "size": 1, "retries": 0}
    return wait(submit("large-scores", ["python3", "-c", WORKER], batch=batch))


@pytest.mark.slow
def test_an_error_after_many_results_is_shown(ui, scored):
    for tab in "", "/preview?path=results/failed.jsonl":
        until(lambda: "bad corrupt doc" in page_text(ui, f"jobs/{scored}{tab}"))  # noqa: B023


@pytest.mark.slow
def test_batch_scoring_has_one_percentage(ui, scored):
    summary = page_text(ui, f"jobs/{scored}")
    assert "(100%)" in summary and "Progress 40 / 41" in summary


@pytest.mark.slow
def test_common_results_of_a_map_are_readable(ui):
    job = python("""
import datetime, enum, pathlib
class Color(enum.Enum):
    RED = 1
def describe(_):
    day = datetime.date(2027, 1, 5)
    label = numpy.array(["cat", "horse"])[0]
    return label, Color.RED, pathlib.Path("/a/b"), day, datetime.datetime(2027, 1, 5, 9)
yard.map(describe, [0], **small)
print(yard.job("describe").id)
""")
    expected = (
        r'\("cat", Color(\.RED|\(1\)), PosixPath\("/a/b"\), 2027-01-05, 2027-01-05 09:00:00\)'
    )
    assert re.search(expected, page_text(ui, f"jobs/{job}"))


@pytest.fixture(scope="module")
def files():
    content = shlex.quote(json.dumps({"name": ["Größe"]}))
    command = f"""echo quokka; echo GRÖSSE ÜBER; cd $YARD_OUTPUT_M; echo {content} >a.json
        cp a.json a.jsonl
        for epoch in 1 2 10; do echo >epoch_$epoch.png; done"""
    return wait(submit("files", command, outputs=["m"], array="3-3"))


def test_numbered_files_are_in_order(ui, files):
    listing = page_text(ui, f"jobs/{files}/outputs?path=m")
    assert re.findall(r"epoch_(\d+)", listing) == ["1", "2", "10"]


def test_json_previews_show_characters_instead_of_escapes(ui, files):
    for name in "a.json", "a.jsonl":
        assert '"Größe"' in page_text(ui, f"jobs/{files}/preview?path=m/{name}")


@pytest.mark.parametrize("query", ["quokka+", "grösse+über"])
def test_a_log_search_ignores_case_and_surrounding_spaces(ui, files, query):
    assert "1 matching line" in page_text(ui, f"jobs/{files}/logs?q={query}")


@pytest.mark.parametrize(
    ("path", "name"),
    [
        ("download?task=3&path=m", r"task-3-n\d-m\.tar"),
        ("logs?task=3", r"task-3-attempt-1-rank-0\.log"),
    ],
)
def test_the_name_of_a_download_has_its_origin(ui, files, path, name):
    disposition = get(ui, f"api/v1/jobs/{files}/{path}").headers["content-disposition"]
    assert re.search(f'"job-{files}-{name}"', disposition)


@pytest.mark.slow
def test_the_name_of_a_checkpoint_has_its_job_and_step(ui):
    command = """cd $YARD_CHECKPOINT_DIR; mkdir s; echo >s/w
        yard report --checkpoint $PWD/s --step 40 --wait; false"""
    job = wait(submit("saves", command, checkpoint={"mode": "published"}, retry="none"))
    headers = get(ui, f"api/v1/jobs/{job}/download?path=checkpoint").headers
    assert f'"job-{job}-step-40-checkpoint.tar"' in headers["content-disposition"]
