"""`score` on tables, which stay in columns."""

import gzip
import os
import tracemalloc
from pathlib import Path

import local_score
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yardwork as yard
from local_score import read
from yardwork._function import _bundle
from yardwork._function._intent import Intent
from yardwork._score import _csv, _run, _tables

# The type of most columns shows only in the last rows.
FRAME = pd.DataFrame(
    {
        "x": np.arange(9, dtype="float32") / 3,
        "gap": pd.array([1] * 8 + [None]),
        "flag": [True] * 8 + [None],
        "code": ["007"] * 8 + ["a,\nb"],
        "late": [None] * 8 + ["a"],
        "group": pd.Categorical(list("aaaabbbbc")),
    }
)


@pytest.fixture
def small_pieces(monkeypatch):
    monkeypatch.setattr(_tables, "_PIECE_ROWS_MAX", 2)
    monkeypatch.setattr(_csv, "_FRAME_ROWS_MAX", 2)
    monkeypatch.setattr(_csv, "TEXT_ROWS", 2)


def write_table(name):
    """Returns the table as pandas reads it."""
    if ".csv" in name or ".tsv" in name:
        separator = "\t" if ".tsv" in name else ","
        FRAME.to_csv(name, sep=separator)
        return pd.read_csv(name, sep=separator)
    if name == "shards/*.parquet":
        Path("shards").mkdir()
        for first in [0, 4, 8]:
            shard = FRAME[first : first + 4].assign(
                group=lambda it: it.group.cat.remove_unused_categories()
            )
            pq.write_table(
                pa.Table.from_pandas(shard).replace_schema_metadata(), f"shards/{first}.parquet"
            )
            if first == 0:
                table = pq.read_table("shards/0.parquet")
                pq.write_table(
                    table.set_column(4, "late", pa.nulls(4, pa.string())), "shards/0.parquet"
                )
        return pd.read_parquet("shards")
    index = {"labels": pd.Index(list("ihgfedcba"), name="key"), "range": pd.RangeIndex(20, 2, -2)}
    frame = FRAME.set_axis(index.get(Path(name).stem, FRAME.index))
    options = {"partition_cols": ["group"]} if name == "hive.parquet" else {"row_group_size": 5}
    frame.to_parquet(name, **options)
    return pd.read_parquet(name)


@pytest.mark.parametrize("upload", [True, False])
@pytest.mark.parametrize(
    "name",
    [
        "a.csv",
        "a.csv.gz",
        "a.tsv.xz",
        "labels.parquet",
        "range.pq",
        "hive.parquet",
        "shards/*.parquet",
    ],
)
def test_each_batch_is_a_slice_of_the_table_that_pandas_reads(name, upload, small_pieces):
    local = write_table(name)
    for columns, batch in [(True, 1), (True, 3), (["flag", "x"], 9)]:
        batches = []

        def keep(frame, batches=batches):
            batches.append(frame.copy())
            frame.iloc[0, 0] = frame.iloc[-1, 0]
            return frame.x

        scores = local_score.score(keep, name, columns=columns, batch=batch, upload=upload)
        expected = local if columns is True else local[columns]
        for first, frame in zip(range(0, 9, batch), batches, strict=True):
            pd.testing.assert_frame_equal(frame, expected[first : first + batch], check_exact=True)
        assert scores.to_pandas().index.equals(local.index)
        assert scores.to_pandas()["result"].dtype == local.x.dtype


@pytest.mark.parametrize("upload", [True, False])
def test_shards_and_compressed_files_give_rows_and_single_columns(upload, small_pieces):
    def items(path, column=None):
        return local_score.score(list, path, column=column, batch=3, upload=upload)

    write_table("shards/*.parquet")
    Path("shards/_SUCCESS").touch()
    assert items("shards/*.parquet", "code") == items("shards", "code") == list(FRAME.code)
    assert read("shards/*.parquet").index == [f"shards/{first}.parquet" for first in [0, 4, 8]]
    FRAME[["code"]].to_csv("1.csv.gz")
    FRAME[["code"]][:1].to_csv("2.csv.bz2")
    assert items("1.csv.gz")[8] == {"Unnamed: 0": "8", "code": "a,\nb"}
    assert items("*.csv.*", "code") == [*FRAME.code, "007"]
    Path("a.tsv.gz").write_bytes(gzip.compress(b'n\ttext\n1\t"Best" film\n2\t"a\tb"\n'))
    assert items("a.tsv.gz", "text") == ['"Best" film', "a\tb"]


def test_a_damaged_table_or_one_with_an_empty_row_is_refused():
    whole = gzip.compress(b"a,b\n" + b"1,2\n" * 1000)
    texts = [b"a,b\n1,2,3\n", b'a,b\n1,"2\n', b"a,b\n\xff,2\n", b"a,b\n1,2\n3,4,5\n"]
    for content in [whole[:-10], b"a,b\n1,2\n", *map(gzip.compress, texts)]:
        Path("a.csv.gz").write_bytes(content)
        for columns in [None, ["a"]]:
            with pytest.raises(yard.InvalidError, match="cannot read a.csv.gz"):
                read("a.csv.gz", columns=columns)
    Path("a.csv.gz").write_bytes(gzip.compress(b"text\ngood\n\nbad\n"))
    for columns in [None, True]:
        with pytest.raises(yard.InvalidError, match="line 3 has no value"):
            read("a.csv.gz", columns=columns)


def test_a_secret_in_a_table_is_refused(monkeypatch):
    monkeypatch.setenv("HF_TOKEN", secret := "hf_" + "a1B2c3" * 6)
    Path("a.csv").write_text(f"text\n{secret}\n")
    with pytest.raises(yard.InvalidError, match="the items: .* the value of HF_TOKEN"):
        yard.score(len, "a.csv")


def test_a_large_table_is_refused_while_it_is_read(monkeypatch):
    monkeypatch.setattr(_bundle, "BYTES_MAX", 1 << 20)
    frame = pd.DataFrame(np.random.default_rng(0).random((60_000, 4)), columns=list("abcd"))
    frame.to_parquet("a.parquet")
    # The error in the last line must not be reached.
    Path("a.csv").write_text(frame.to_csv(index=False) + '"')
    for items in [frame, "a.parquet", "a.csv"]:
        for columns in [None, True]:
            with pytest.raises(yard.InvalidError, match="1 MiB of an upload(.|\n)*upload=False"):
                yard.score(len, items, columns=columns)
        with pytest.raises(yard.InvalidError, match="no column 'e'"):
            yard.score(len, items, column="e")


@pytest.mark.parametrize("columns", [None, True])
def test_the_caller_holds_no_copy_of_a_table(columns):
    frame = pd.DataFrame(np.zeros((400_000, 10)))
    tracemalloc.start()
    try:
        selection = local_score._items.Selection.of(None, columns)
        local_score._items.read(None, frame, selection, Path("items"), lambda _: 100, Intent({}))
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < frame.memory_usage().sum() / 3


def test_a_model_gets_dataframes_only_with_columns(monkeypatch):
    def predict(frame):
        return frame[["a", "b"]].to_numpy().sum(axis=1)

    frame = pd.DataFrame({"a": [1, 2, 3], "b": 1, "c": "x"}, index=[9, 8, 7]).astype({"a": "int8"})
    with pytest.raises(yard.JobFailedError, match="TypeError(.|\n)*columns=True"):
        yard.score(predict, frame, workers=1)
    monkeypatch.setattr(_run, "_ATTACHED_BYTES_MAX", 0)
    scores = yard.score(predict, frame, column=["a", "b"], workers=1, batch=2)
    assert scores.to_pandas()["result"].to_dict() == {9: 2, 8: 3, 7: 4}


def test_the_nodes_read_parquet_shards_after_a_check(tmp_path):
    for number in range(2):
        frame = pd.DataFrame({"a": [number, 5]}, index=pd.Index([f"x{number}", f"y{number}"]))
        frame.to_parquet(tmp_path / f"{number}.parquet")
    path = os.path.join(tmp_path, "*.parquet")
    with pytest.raises(yard.InvalidError, match=r"no column 'b', only \['a'\]"):
        yard.score(len, path, columns=["b"], upload=False)
    scores = yard.score(lambda it: it.a * 2, path, columns=True, upload=False, workers=1, batch=3)
    assert scores.to_pandas()["result"].to_dict() == {"x0": 0, "y0": 10, "x1": 2, "y1": 10}


def test_a_table_that_has_changed_on_the_nodes_is_refused():
    FRAME.to_parquet("a.parquet")
    with local_score.worker_side("a.parquet", None, True, 3, False) as (known, *_):
        FRAME[:5].to_parquet("a.parquet")
        with pytest.raises(OSError, match="has changed"):
            local_score._sources.Source({**known.settings(), "batch": 3})


@pytest.mark.slow
def test_the_finished_results_of_a_failed_job_on_a_remote_table_can_be_read(tmp_path):
    def break_at_row_two(frame):
        if 2 in frame.index:
            (tmp_path / "broken").touch()
        assert not (tmp_path / "broken").exists()
        return frame.x

    FRAME.to_parquet(path := tmp_path / "a.parquet")
    with pytest.raises(yard.JobFailedError, match="partial_results"):
        yard.score(break_at_row_two, path, columns=True, upload=False, workers=1, batch=2)
    assert yard.job("last").partial_results() == dict(FRAME.x[:2])


@pytest.mark.slow
def test_tables_of_other_libraries():
    import dask.dataframe
    import scipy.sparse

    with pytest.raises(yard.InvalidError, match=r"\.compute\(\)"):
        yard.score(len, dask.dataframe.from_pandas(FRAME, npartitions=2))
    matrix = scipy.sparse.csr_matrix(np.eye(3))
    scores = local_score.score(scipy.sparse.vstack, matrix, batch=3)
    assert np.array_equal(scipy.sparse.vstack(scores).toarray(), np.eye(3))
