"""The rows of the survey that run Python functions. The baseline is a running Dask cluster."""

from __future__ import annotations

import functools
import importlib
import os
import tempfile
from collections.abc import Iterator
from typing import Any

from survey_row import Row

WORKERS = 2
# The rows of a table of 12 floats, the floats in the result of each, and what the model returns.
TABLES = [
    (1_000, 1, "array"),
    (6_000_000, 1, "array"),
    (600_000, 32, "array"),
    (200_000, 4, "frame"),
]

numpy, pandas = map(importlib.import_module, ["numpy", "pandas"])


def square(value: int) -> int:
    return value * value


def predict_array(frame: Any, width: int) -> Any:
    return frame.to_numpy() @ numpy.ones((frame.shape[1], width), "float32").squeeze()


def predict_frame(frame: Any, width: int) -> Any:
    names = [f"y{number}" for number in range(width)]
    return pandas.DataFrame(predict_array(frame, width), frame.index, names)


def rows() -> Iterator[Row]:
    yard, frames, distributed = map(
        importlib.import_module, ["yardwork", "dask.dataframe", "distributed"]
    )

    def dask_map(count: int) -> object:
        return client.gather(client.map(square, range(count), pure=False))

    def futures(count: int) -> object:
        with yard.Executor(max_workers=WORKERS) as executor:
            return list(executor.map(square, range(count)))

    def score(path: str, width: int, kind: str) -> object:
        predict = predict_array if kind == "array" else predict_frame
        function = functools.partial(predict, width=width)
        return yard.score(function, path, columns=True, upload=False, workers=WORKERS).to_pandas()

    def dask_score(path: str, width: int) -> object:
        with tempfile.TemporaryDirectory(dir=os.getcwd()) as results:
            frames.read_parquet(path).map_partitions(predict_frame, width).to_parquet(results)
            return pandas.read_parquet(results)

    settings = {"threads_per_worker": 1, "dashboard_address": None, "host": "127.0.0.1"}
    with (
        distributed.LocalCluster(n_workers=WORKERS, **settings) as cluster,
        distributed.Client(cluster) as client,
    ):
        for count in [10, 2_000]:
            baseline = functools.partial(dask_map, count)
            mapped = functools.partial(yard.map, square, range(count))
            yield Row(f"map_{count}", mapped, "dask", baseline)
            yield Row(f"executor_{count}", functools.partial(futures, count), "dask", baseline)
        for count, width, kind in TABLES:
            path = _write_shards(count)
            work = functools.partial(score, path, width, kind)
            baseline = functools.partial(dask_score, path, width)
            yield Row(f"score_{count}_by_{width}_{kind}", work, "dask", baseline)


def _write_shards(row_count: int) -> str:
    path = tempfile.mkdtemp(suffix=".parquet", dir=os.getcwd())
    for shard in range(4):
        values = numpy.random.default_rng(shard).random((row_count // 4, 12), dtype="float32")
        table = pandas.DataFrame(values, columns=[f"x{number}" for number in range(12)])
        table.to_parquet(f"{path}/{shard}.parquet")
    return path
