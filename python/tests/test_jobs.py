import multiprocessing
import pickle
import re
from datetime import timedelta
from pathlib import Path

import pytest
import yardwork as yard

# A job without `code` starts in the directory of its submission.
pytestmark = pytest.mark.usefixtures("shared_directory")


def test_the_guide():
    page = (Path(__file__).parents[2] / "docs/python-sdk.md").read_text()
    scope = {"__name__": "__main__"}
    for block in re.findall(r"```python\n(.*?)```", page, re.DOTALL):
        if name := re.match(r"# (\S+\.py)\n", block):
            Path(name[1]).write_text(block)
        else:
            exec(block, scope)  # noqa: S102
    assert scope["line"] == "trained"
    assert Path("best/model.txt").exists()
    assert yard.job(scope["search"].id).best.value == scope["table"]["loss"][0]
    yard.pools.set("gpu", description="changed")
    assert yard.pools.get("gpu")["description"] == "changed"
    for kind, name in [
        (yard.queues, "night"),
        (yard.pools, "gpu"),
        (yard.volumes, "sets"),
        (yard.secrets, "hub"),
    ]:
        kind.remove(name)
        assert name not in [row["name"] for row in kind.list()]


def test_python_values_become_fields():
    first = yard.submit("echo a > $YARD_OUTPUT_M/f", outputs=["m"], time_limit=timedelta(hours=1))
    command = ["sh", "-c", 'cat "$YARD_INPUT_M/f"; echo "$A $B $0"', 1e-5]
    job = yard.submit(
        command,
        after=first,
        inputs={"m": first.output("m")},
        env={"A": "<é😀>", "B": True},
        workdir=Path("/"),
    )
    assert set(job.wait().logs()) >= {"a", "<é😀> true 1e-05"}
    assert "Succeeded" in job._repr_html_() and "<é" not in job._repr_html_()


def test_logs_have_the_lines_of_the_job_and_no_messages(capsys: pytest.CaptureFixture[str]) -> None:
    lines = ["note: from the job", "warning: from the job", '{"yard_error": "from the job"}']
    job = yard.submit(["sh", "-c", 'printf "%s\\n" "$@" >&2', "sh", *lines], array="0-1").wait()
    capsys.readouterr()
    assert list(job.logs()) == lines
    assert capsys.readouterr().err.startswith("note: showing the first of 2 tasks")


def test_errors_have_code_field_and_fix():
    with pytest.raises(yard.InvalidError) as caught:
        yard.submit("true", nodse=2)
    error = pickle.loads(pickle.dumps(caught.value))
    assert (error.code[0], error.field, error.fix) == ("Y", "nodse", "write nodes")
    with pytest.raises(yard.InvalidError, match="--colour"):
        yard.pools.create("a", colour="red")
    with pytest.raises(yard.NotFoundError):
        yard.job(99999)
    job = yard.submit("echo the reason >&2; exit 66")
    with pytest.raises(yard.JobFailedError, match="the reason"):
        job.wait()
    with pytest.raises(yard.NotFoundError, match=":model"):
        job.download("model")
    job.cancel()
    with pytest.raises(yard.InvalidError, match=r"range\(2\)"):
        yard.submit("true", array=2)


def test_a_timeout_or_a_fork_disturbs_neither_the_job_nor_its_logs():
    job = yard.submit("echo a; until [ -e go ]; do sleep 0.05; done; echo b")
    lines = job.logs(follow=True)
    assert next(lines) == "a"
    with pytest.raises(TimeoutError):
        job.wait(timeout=0)
    child = multiprocessing.get_context("fork").Process(target=lambda: (lines.close(), job.info()))
    child.start()
    child.join()
    Path("go").touch()
    assert (child.exitcode, list(lines)) == (0, ["b"])


def test_a_job_without_the_package_resumes_from_its_checkpoint(until):
    Path("train.py").write_text("""
import os, pathlib, time, yardwork as yard
assert not hasattr(yard, "submit")
yard.report({"a/b": float("nan")}, resumed=yard.resume_from() is not None, bad=[], step=yard.attempt())
while not yard.resume_from():
    time.sleep(0.02)
    if yard.checkpoint_requested():
        (path := pathlib.Path(yard.checkpoint_dir(), "a")).touch()
        yard.report_checkpoint(path, 1)
""")
    job = yard.submit("/usr/bin/python3 train.py", checkpoint={"dir": "saved", "mode": "published"})
    until(lambda: job.info()["metrics"])
    job._program.run("requeue", str(job))
    assert [(row["step"], row["value"]) for row in job.wait().metrics("resumed")] == [
        (1, 0),
        (2, 1),
    ]
    assert '"bad" is not' in job.info()["warnings"][0]
    yard.submit(["python", "-c", "from yardwork import submit"]).wait()


def test_stacks_show_what_a_rank_is_doing(until):
    program = "import time\ndef nap(): print('ready', flush=True); time.sleep(999)\nnap()"
    job = yard.submit(["/usr/bin/python3", "-c", program])
    until(lambda: job.state == "Running" and "ready" in job.logs())
    assert job.stacks(rank=0)["groups"][0]["function"] == "nap"
    with pytest.raises(yard.Error, match="there is no attempt 2"):
        job.stacks(attempt=2)
    job.cancel()


def test_nothing_happens_outside_a_job(capfd):
    yard.report(loss=1)
    yard.report_checkpoint("missing", 1)
    assert (yard.rank(), yard.attempt(), yard.resume_from(), yard.checkpoint_requested()) == (
        0,
        1,
        None,
        False,
    )
    assert capfd.readouterr() == ("", "")
