"""`map` and `Executor` against local execution, with pandas, NumPy, scikit-learn and Dask."""

import numpy as np
import pandas as pd
import pytest
import yardwork as yard

ITEMS = range(7)
# One item per task, a last task with one item, an even split, and all items in one task.
BATCHES = [1, 2, 3, 6, 7, 8, None]


@pytest.fixture(scope="module")
def executor():
    with yard.Executor(2, cpus=0.1, memory="1GiB") as executor:
        yield executor


def table(rows=60):
    random = np.random.default_rng(0)
    columns = {
        "key": pd.Categorical(random.choice(list("zyxw"), rows)),
        "group": random.integers(0, 9, rows),
        "unique": random.permutation(rows),
        "x": random.normal(size=rows).astype("float32"),
        "count": pd.array([None, *range(rows - 1)], dtype="Int64"),
        "time": pd.date_range("2020-03-28", periods=rows, freq="h", tz="Europe/Berlin"),
    }
    return pd.DataFrame(columns, index=[f"row{number}" for number in range(rows, 0, -1)])


def pandas_and_numpy():
    frame, matrix = table(), np.asfortranarray(np.arange(24.0).reshape(4, 6))

    def function(n):
        with np.errstate(all="ignore"):
            return {
                "rows": frame.iloc[:n],
                "grouped": frame.iloc[n:].groupby(["key", "group"], observed=True).x.sum(),
                "merged": frame.merge(frame.head(n), on="group"),
                "rolling": frame.set_index("time").x.rolling(n + 1).mean(),
                "scalars": (frame.x.iloc[n], frame["count"].iloc[n], frame.time.iloc[n]),
                "squeezed": matrix[:, :n].squeeze(),
                "strided": matrix[::-1, n::2] / n,
                "layout": (matrix.flags.f_contiguous, matrix.flags.writeable),
                "masked": np.ma.masked_less(matrix, n).sum(axis=0).filled(-1),
                "records": np.array([(n, "a")], dtype=[("n", "i2"), ("text", "U1")]),
            }

    return function


def scikit_learn():
    from sklearn.ensemble import RandomForestClassifier
    from sklearn.model_selection import cross_val_score
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import StandardScaler

    frame = table()
    features, target = frame[["x", "unique"]], frame.group > 4
    forest = RandomForestClassifier(3, random_state=0)
    model = make_pipeline(StandardScaler(), forest).fit(features, target)

    def function(n):
        rows = features.iloc[: n + 1]
        scores = cross_val_score(model, features, target, cv=n + 2)
        return model.predict_proba(rows), model[0].transform(rows), scores

    return function


def assert_same(remote, local):
    assert type(remote) is type(local)
    if isinstance(local, pd.DataFrame):
        pd.testing.assert_frame_equal(remote, local, check_exact=True)
    elif isinstance(local, pd.Series):
        pd.testing.assert_series_equal(remote, local, check_exact=True)
    elif isinstance(local, np.ndarray):
        np.testing.assert_array_equal(remote, local, strict=True)
    elif isinstance(local, dict):
        assert_same(list(remote.items()), list(local.items()))
    elif isinstance(local, (list, tuple)):
        for pair in zip(remote, local, strict=True):
            assert_same(*pair)
    else:
        assert repr(remote) == repr(local)


@pytest.mark.slow
@pytest.mark.parametrize("batch", BATCHES)
def test_every_batch_size(executor, batch, capsys):
    import sklearn

    with sklearn.config_context(transform_output="pandas"):
        parts = pandas_and_numpy(), scikit_learn()
        function = lambda n: [part(n) for part in parts]
        local = list(map(function, ITEMS))
        assert_same(yard.map(function, ITEMS, batch=batch, max_running=2), local)
        assert_same(list(executor.map(function, ITEMS, chunksize=batch or 1)), local)
    assert capsys.readouterr().err == ""


def test_a_call_may_change_its_function_and_its_arguments(executor):
    total, frame = np.zeros(2), table()

    def change(n, rows):
        total[:] += n + 1
        rows.drop(index=rows.index[n], inplace=True)
        return total.tolist(), len(rows)

    calls = [executor.submit(change, n, frame) for n in ITEMS]
    assert [call.result() for call in calls] == [([n + 1] * 2, 59) for n in ITEMS]


@pytest.mark.slow
def test_incremental_training_starts_from_the_submitted_model(executor):
    from sklearn.linear_model import SGDRegressor

    features, target = table()[["x", "group"]], table().unique

    def factory():
        model = SGDRegressor(random_state=0)
        return lambda rate: model.set_params(eta0=rate).partial_fit(features, target).coef_

    rates = [0.01, 0.001, 0.0001]
    calls = [executor.submit(factory(), rate) for rate in rates]
    assert_same([call.result() for call in calls], [factory()(rate) for rate in rates])


@pytest.mark.slow
def test_dask():
    import dask.array
    import dask.bag
    import dask.dataframe

    def compute(scheduler):
        frame = dask.dataframe.from_pandas(table(1000).reset_index(drop=True), npartitions=8)
        array = dask.array.arange(60, chunks=7).reshape(6, 10)
        bag = dask.bag.from_sequence(map(str, range(100)), npartitions=5)
        tables = [
            frame.merge(frame, on="unique"),
            frame.groupby("group").x.median().reset_index(),
            frame.set_index("unique").reset_index(),
            frame[["group", "key"]].drop_duplicates(split_out=3),
        ]
        tables = [it.compute(scheduler=scheduler) for it in tables]
        return (
            [it.sort_values(list(it.columns)).reset_index(drop=True) for it in tables],
            frame.sort_values("unique").compute(scheduler=scheduler),
            (array @ array.T).rechunk(4).cumsum(axis=0).compute(scheduler=scheduler),
            sorted((k, sorted(v)) for k, v in bag.groupby(min).compute(scheduler=scheduler)),
        )

    local = compute("sync")
    on_disk = [
        dask.bag.range(9, npartitions=3).groupby(bool),
        dask.dataframe.from_pandas(table(), npartitions=3).shuffle("x", shuffle_method="disk"),
    ]
    with yard.Executor(2, cpus=0.1, memory="1GiB") as executor:
        assert_same(compute(executor), local)
        for collection in on_disk:
            with pytest.raises(yard.InvalidError, match="'dataframe.shuffle.method': 'tasks'"):
                collection.compute(scheduler=executor)
    assert not dask.config.get("dataframe.shuffle.method", None)
