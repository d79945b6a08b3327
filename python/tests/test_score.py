import base64
import datetime
import decimal
import enum
import functools
import json
import os
import pickle
import signal
import subprocess
import sys
import zlib
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yardwork as yard
from local_score import read
from yardwork._function import _bundle
from yardwork._score import _results, _returned, _upload

score = functools.partial(yard.score, workers=1)


class Color(enum.IntEnum):
    RED = 1


def test_values_keep_their_types_in_both_directions():
    values = [
        *[None, True, 1, 1.0, -0.0, float("nan"), float("inf"), 2**70 + 1, Color.RED],
        *["007", "${YARD_CODE_DIR}/a", "é\n\u2028\0", "\ud83d\ude00", b"\xff", "x" * (2 << 20)],
        *[(1, 2), {1: 2}, {"$pickle": "a"}, {"error": "a"}, [{"a": [1.5, None]}], {3}],
        *[datetime.date(2026, 1, 2), decimal.Decimal("0.10"), json.loads("[" * 200 + "]" * 200)],
        *[np.float32(0.1), np.float64(1), np.arange(2, dtype="int8")],
        *[
            np.float32("nan"),
            np.True_,
            np.str_("a"),
            np.uint64(2**64 - 1),
            np.array(1),
            np.ones(99),
        ],
        *[
            {"$float32": 1},
            {"$value": 1},
            {"$ref": (np.float16(1), float("-inf"))},
            np.ones((2, 1), "float32"),
        ],
    ]
    scores = score(lambda items: items, values, batch=10)
    assert list(map(repr, scores)) == list(map(repr, values)) and not scores.errors
    assert [type(value) for value in scores] == [type(value) for value in values]
    lines = yard.job("last").download("results").joinpath("results.jsonl").read_text().split("\n")
    stored = [json.loads(line) for line in lines[:-1]]
    assert stored[19]["result"] == [{"a": [1.5, None]}]
    assert stored[22]["result"]["$text"] == "Decimal('0.10')"
    assert stored[25] == {"item": {"row": 25, "value": 1.0}, "result": {"$float64": 1.0}}


def test_the_results_of_an_earlier_release_can_be_read():
    def encode(data):
        return base64.b64encode(data).decode()

    index = encode(zlib.compress(pickle.dumps(["a.jpg", "b.jpg"])))
    rows = [{"item": [0, index], "result": {"$pickle": encode(pickle.dumps((1, 2)))}}]
    rows.append({"error": "OSError: bad", "item": 1})
    Path("results.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    scores, _ = _results.read(1, Path("results.jsonl"), is_remote=False)
    assert (scores[0], scores.errors) == ((1, 2), {1: "OSError: bad"})
    assert scores.paths == ["a.jpg", "b.jpg"]


def test_stored_results_with_the_guard_of_an_earlier_release_are_read():
    guard = base64.b64encode(b"cyardwork\nneeds_a_newer_version\n.").decode()
    row = {"index": 0, "item": 0, "result": {"$tuple": [1], "$pickle": guard}}
    Path("results.jsonl").write_text(json.dumps(row, separators=(",", ":")) + "\n")
    scores, _ = _results.read(1, Path("results.jsonl"), is_remote=False)
    assert scores[0] == (1,)


def test_a_class_is_created_once_and_cannot_disturb_the_protocol():
    class Model:
        def __init__(self, factor):
            print('{"id": 1, "results": []}', end="")
            self.factor, self.calls = factor, 0

        def __call__(self, items):
            subprocess.run("""cat; echo '{"id": 1, "error": "a"}'""", shell=True, check=True)
            print("scoring", items)
            self.calls += 1
            return [f"{item * self.factor} {self.calls}" for item in items]

    scores = score(functools.partial(Model, 10), range(3), batch=2)
    assert scores == ["0 1", "10 1", "20 2"]
    assert "scoring [2]" in yard.job("last").logs()


def test_failed_items_are_marked_and_a_retry_scores_only_those(tmp_path, capsys):
    def invert(items):
        numbers = [item.pop() for item in items]
        if 2 in numbers and not (tmp_path / "repaired").exists():
            os._exit(1)
        offset = (tmp_path / "repaired").exists()
        return [6 // (number + offset) for number in numbers]

    scores = score(
        invert, [[1], [0], [2], [3]], batch={"size": 4, "retries": 0, "max_failed_items": 2}
    )
    assert (scores[0], scores[3], list(scores.errors)) == (6, 2, [1, 2])
    assert isinstance(scores[1], yard.FailedItem) and "ZeroDivisionError" in scores[1].error
    first = yard.job("invert")
    assert yard.job("score").id == first.id
    results = first.download("results")
    assert json.loads((results / "failed.jsonl").read_text().split("\n")[0])["value"] == [0]
    assert "by zero\\nitem: [0]" in (results / "results.jsonl").read_text()
    assert first.partial_results() == {0: 6, 3: 2}
    (tmp_path / "repaired").touch()
    retry = first.retry()
    assert retry.result() == [6, 6, 2, 2]
    assert retry.retry() is retry
    assert first.retry().id == retry.id


def test_a_script_gets_the_notes_of_its_workers_with_plain_results(run):
    Path("lines.txt").write_text("a")
    Path("own.py").write_text(
        "import os\nPID = f'{os.getpid()} {os.getcwd()}'\nf = lambda x: [PID] * len(x)"
    )
    Path("main.py").write_text("""import own, yardwork
yardwork.score(own.f, "lines.txt", code=".", upload=False, workers=1)""")
    assert "on a node, own.PID" in run("python main.py")


def test_a_model_that_cannot_be_loaded_fails_the_job():
    class Model:
        def __init__(self):
            raise OSError("no weights")

        def __call__(self, items):
            return items

    with pytest.raises(yard.JobFailedError, match="cannot load the function: OSError: no weights"):
        score(Model, [1, 2])


def test_an_interrupted_call_is_reattached_and_a_canceled_job_is_continued(tmp_path, until):
    script = f"""import os, signal, time, yardwork
signal.signal(signal.SIGINT, signal.default_int_handler)
def mark(items):
    while items == [2] and not os.path.exists("{tmp_path}/continue"): time.sleep(0.02)
    return [(item, os.path.exists("{tmp_path}/continue")) for item in items]
yardwork.score(mark, range(4), workers=1)"""
    with subprocess.Popen([sys.executable, "-c", script], stderr=subprocess.PIPE) as caller:
        job = yard.job(caller.stderr.readline().split(b"yard.job(")[1].split(b")")[0].decode())
        until(lambda: "2 of 4 items" in job._repr_html_())
        caller.send_signal(signal.SIGINT)
        assert f"job {job} keeps running" in caller.stderr.read().decode()
    assert job.state == "Running" and job.retry() is job
    with pytest.raises(yard.Error, match="while it is Running"):
        job.partial_results()
    job.cancel()
    with pytest.raises(yard.JobFailedError, match=r"partial_results\(\).*\.retry\(\)"):
        job.result()
    assert job.partial_results() == {0: (0, False), 1: (1, False)}
    assert yard.job("last").id == job.id
    Path("continue").touch()
    assert job.retry().result() == [(0, False), (1, False), (2, True), (3, True)]


def test_a_dataframe_keeps_its_index_in_any_process(monkeypatch):
    monkeypatch.setattr(_upload, "_INDEX_PIECE_LENGTH", 500)
    times = pd.to_datetime([3, 1, 1, 2], utc=True)
    index = pd.MultiIndex.from_arrays([times, list("baac")], names=["time", "key"])
    frame = pd.DataFrame({"id": [2**60 + 1, 2, 3, 4], "x": 0.5}, index=index)
    scores = score(lambda rows: rows, frame, batch=3)
    pd.testing.assert_frame_equal(scores.to_pandas(), frame)
    pd.testing.assert_frame_equal(yard.job("last").result().to_pandas(), frame)


def test_the_files_of_a_directory_are_uploaded(tmp_path):
    for name in ["pets/dog/1.jpg", "pets/cat/é 2.jpg", "pets/.DS_Store"]:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(name)

    def load(paths):
        assert not any(path.startswith(str(tmp_path)) for path in paths)
        return [(Path(path).parent.name, Path(path).read_text()) for path in paths]

    scores = score(load, "pets", batch=2)
    assert scores == [("cat", "pets/cat/é 2.jpg"), ("dog", "pets/dog/1.jpg")]
    assert scores.paths == list(scores.to_pandas().index) == ["pets/cat/é 2.jpg", "pets/dog/1.jpg"]
    assert read("pets/**/1.*").index == ["pets/dog/1.jpg"]


def test_a_directory_includes_linked_directories_and_a_broken_link_is_refused():
    for name in ["pets/1.jpg", "more/2.jpg"]:
        Path(name).parent.mkdir()
        Path(name).touch()
    Path("pets/more").symlink_to("../more")
    Path("more/cycle").symlink_to("../pets")
    assert read("pets").index == ["pets/1.jpg", "pets/more/2.jpg"]
    Path("pets/3.jpg").symlink_to("missing")
    for path in ["pets", "pets/*.jpg"]:
        with pytest.raises(yard.InvalidError, match="3.jpg"):
            read(path)


def test_the_nodes_read_a_path_that_is_not_uploaded(shared_directory):
    Path("rows.jsonl").write_text('{"a": 1}\n{"b": 2}')
    scores = score(
        lambda items: items,
        Path("rows.jsonl").absolute(),
        column="a",
        upload=False,
        batch={"max_failed_items": 1},
    )
    assert scores[0] == 1 and "no column 'a'" in scores.errors[1]


@pytest.mark.parametrize(
    ("name", "text", "encoding"),
    [
        ("a.csv", 'id,text\n007,"a,\nb"\n8,é\x7f\n', "utf-8"),
        ("a.CSV", 'id;text\r\n007;"a,\nb"\r\n8;é\x7f\r\n', "utf-8-sig"),
        ("a.tsv", 'id\ttext\r\n007\t"a,\nb"\r\n8\té\x7f', "utf-16"),
        ("a.jsonl", '{"id":"007","text":"a,\\nb"}\r\n{"id":"8","text":"é\x7f"}', "utf-16"),
    ],
)
def test_tables_are_read_as_people_save_them(name, text, encoding):
    Path(name).write_bytes(text.encode(encoding))
    assert read(name).values == [{"id": "007", "text": "a,\nb"}, {"id": "8", "text": "é\x7f"}]
    assert read(Path(name), "id").values == ["007", "8"]


def test_tables_are_read_as_pandas_and_other_programs_write_them():
    pd.DataFrame({"text": ["a", "b"]}).to_csv("a.csv")
    assert read("a.csv").values[1] == {"Unnamed: 0": "1", "text": "b"}
    Path("a.tsv").write_text('id\ttext\n1\t"Best" film\n')
    assert read("a.tsv", "text").values == ['"Best" film']


def test_parquet_and_tables_in_memory_keep_their_values():
    rows = [
        {"id": 2**60 + 1, "at": pd.Timestamp(1, tz="UTC"), "data": b"\xff"},
        {"id": None, "at": None, "data": None},
    ]
    types = {"id": pa.int64(), "at": pa.timestamp("ns", "UTC"), "data": pa.binary()}
    table = pa.Table.from_pylist(rows, pa.schema(types))
    pq.write_table(table, "a.parquet")
    assert read("a.parquet").values == read(table).values == rows
    for index in [pd.Index(["b", "a"], name="key"), pd.RangeIndex(5, 7)]:
        frame = pd.DataFrame({"n": pd.array([1, None]), "text": ["x", "y"]}, index=index)
        frame.to_parquet("b.parquet")
        assert read("b.parquet").values[0] == {"n": 1, "text": "x"}
        for items in [read("b.parquet", "text"), read(frame, "text"), read(frame["text"])]:
            assert items.values == ["x", "y"] and items.index.identical(index)
        assert read(frame).values[1]["n"] is pd.NA
        assert read(pa.table(frame)).values == pa.table(frame).to_pylist()


def test_a_function_returns_a_list_an_array_or_a_table():
    split = functools.partial(_returned.split, items=[0, 1], checks=None)
    rows = [{"a": 1, "b": "x"}, {"a": 2, "b": "y"}]
    for returned in [
        rows,
        iter(rows),
        pd.DataFrame(rows),
        {"a": np.array([1, 2]), "b": ["x", "y"]},
    ]:
        assert split(returned) == rows
    assert split(np.eye(2))[1].tolist() == [0, 1]
    for returned in ["ab", None, {1, 2}, ([1, 2], [3, 4]), [1], {"a": "xy"}, np.float32(1), {}]:
        with pytest.raises((TypeError, ValueError), match="return"):
            split(returned)


def test_to_pandas_changes_no_value():
    first = {"id": 2**60 + 1, "p": np.float32(0.1), "note": None, "error": 1, "v": np.ones(2)}
    scores = yard.Scores([first, yard.FailedItem("bad"), {**first, "note": 1.5}])
    frame = pickle.loads(pickle.dumps(scores)).to_pandas()
    assert list(frame) == [*first, "yard_error"]
    assert frame["id"][0] == 2**60 + 1 and frame["p"].dtype == "float32"
    assert frame["note"][0] is None and frame["v"][2].tolist() == [1, 1]
    assert list(frame["yard_error"].notna()) == [False, True, False]
    assert list(pd.DataFrame(scores)["error"]) == [1, "bad", 1]
    for zero, other in [(0, 0.5), (0, np.float32(0.5))]:
        assert list(yard.Scores([zero, other]).to_pandas().nlargest(1, "result").index) == [1]
    for exact in [[2**60 + 1, 0.5], [True, 0.5], [2**70, 1], [-1, 2**63 + 1]]:
        assert list(map(repr, yard.Scores(exact).to_pandas()["result"])) == list(map(repr, exact))
    assert yard.Scores([pd.Timestamp(1), pd.NaT]).to_pandas()["result"].dtype.kind == "M"


class LazyTable:
    """Like a Dask DataFrame."""

    columns = ("a", "b")

    def __iter__(self):
        return iter(self.columns)


def test_bad_input_is_rejected_before_the_submission(monkeypatch):
    monkeypatch.setattr(_bundle, "BYTES_MAX", 1 << 20)
    files = {"a.csv": "id,text\n1,a", "b.csv": 'a\n"b', "c.parquet": "a", "d.xlsx": "a"}
    for name, text in {**files, "large.jpg": "a" * (2 << 20)}.items():
        Path(name).write_text(text)
    assert yard.score(len, []) == []
    for function, items, options, message in [
        (len, "a.csv", {"column": "Text"}, r"no column 'Text', only \['id', 'text'\]"),
        (len, "b.csv", {}, "cannot read b.csv: line 2"),
        (len, "c.parquet", {}, "as Parquet"),
        (len, "d.xlsx", {}, "save the sheet as CSV"),
        (len, "missing.csv", {}, "no file at missing.csv"),
        (len, "*.jpg", {}, "upload=False"),
        (len, ".", {"column": "a"}, "without columns"),
        (len, {"a": [1]}, {}, "items is a dict"),
        (len, pd.DataFrame([[1, 2]], columns=["a", "a"]), {}, "several columns named 'a'"),
        (len, [1, (letter for letter in "a")], {}, r"items\[1:2\]"),
        (len, [1], {"batch": 0}, "batch is 0"),
        (len, range(10_000_001), {}, "over 10,000,000 items"),
        (len, np.zeros(1_000_001, "int8"), {"batch": 1}, "batch=2 or more"),
        (len, np.zeros((1 << 18, 2)), {}, "upload=False"),
        (len, [1], {"columns": True}, "has no columns"),
        (len, "a.csv", {"columns": "id"}, "a list of different names"),
        (len, "a.csv", {"columns": ["id"], "column": "id"}, "both set"),
        (len, "a.csv", {"columns": ["id", "Text"]}, r"no column 'Text', only \['id', 'text'\]"),
        (len, LazyTable(), {}, "yields the names of its columns"),
        (len, [1], {"workers": 0}, "batch.workers"),
        (len, [1], {"nodes": 2}, "does not take nodes"),
        (Path, [1], {}, "__call__"),
    ]:
        with pytest.raises(yard.InvalidError, match=message):
            yard.score(function, items, **options)


@pytest.mark.parametrize(
    ("name", "content", "line"),
    [
        ("a.csv", b"a,b\n1,2\n,\n3,4\n", 3),
        ("a.CSV", b'\xef\xbb\xbfa;b\r\n"1\r\n;\r\n";2\r\n ; \r\n3;4\r\n', 5),
        ("a.tsv", 'a\tb\r5" disk\t2\r\t\r3"\t4\r'.encode("utf-16"), 3),
        ("a.csv", b'a,b\n"1""\n,\n",2\n\n3,4\n,\n,\n', None),
        ("a.csv", b"a\n;\n2\n", None),
        ("a.csv", b"text\ngood\n\nbad\n", 3),
    ],
    ids=["pandas", "excel", "utf-16", "last-rows", "one-column", "empty-cell"],
)
def test_a_skipped_row_that_shifts_the_results_gives_a_warning(name, content, line, capsys):
    Path(name).write_bytes(content)
    assert len(read(name).values) == 2
    printed = capsys.readouterr().err
    assert f"first in line {line}," in printed if line else not printed


def test_a_last_batch_of_one_item_is_scored_and_a_bad_item_fails_alone():
    def invert(items):
        return np.array([[1 / item] for item in items]).squeeze()

    with pytest.raises(yard.JobFailedError, match=r"1 of 5 items failed, first items\[2\]: Zero"):
        score(invert, [4, 2, 0, 1, 5], batch=2)
    assert yard.job("last").partial_results() == {0: 0.25, 1: 0.5, 3: 1, 4: 0.2}
    scores = score(invert, [4, 2, 0, 1, 5], batch={"size": 2, "max_failed_items": 1})
    assert list(scores.errors) == [2] and scores[:2] + scores[3:] == [0.25, 0.5, 1, 0.2]
