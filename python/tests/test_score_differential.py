"""`score` gives the result of one local call, or an error, at every awkward batch size."""

import local_score
import numpy as np
import pandas as pd
import pytest
import yardwork as yard

COUNT = 13
# With 13 items, these leave a last batch of one, or equal the number of outputs or of columns.
BATCHES = [1, 2, 3, 4, 12, 13, 100]
RANDOM = np.random.default_rng(0)
FRAME = pd.DataFrame(
    {
        "id": [f"k{number:02}" for number in reversed(range(COUNT))],
        "number": RANDOM.permutation(COUNT),
        "x": RANDOM.normal(size=COUNT).astype("float32"),
        "y": RANDOM.normal(size=COUNT),
        "group": pd.Categorical(RANDOM.choice(list("abc"), COUNT)),
    }
)
INDEXES = {
    "default": FRAME.index,
    "shuffled": pd.Index(RANDOM.permutation(COUNT)),
    "repeated": pd.Index([7, 7, 3] * 4 + [3]),
    "levels": pd.MultiIndex.from_arrays([list("ba") * 6 + ["c"], range(COUNT, 0, -1)]),
}
NAMES = pd.Series([f"name {number}" for number in range(COUNT)])
GROUPS = pd.DataFrame({"group": list("cba"), "weight": [3, 2, 1]})


def same(function):
    return function, function


def sort_in_place(items):
    items.sort()
    return pd.Series(items, index=items)


# Each is a function of a batch, and one that returns the results of all rows in their order.
OF_FRAMES = {
    "arithmetic": same(lambda f: f.x * 2),
    "assign": same(lambda f: f.assign(z=f.x + f.y).drop(columns="group")),
    "dummies": same(lambda f: pd.get_dummies(f.group)),
    "new frame": same(lambda f: pd.DataFrame({"z": f.y.to_numpy() * 2})),
    "columns": same(lambda f: {"label": np.where(f.x > 0, "a", "b"), "p": f.y.abs()}),
    "matrix": same(lambda f: f[["x", "y"]].to_numpy() * 2),
    "squeeze": same(lambda f: f[["y"]].to_numpy().squeeze()),
    "lookup": same(lambda f: NAMES.iloc[f.number]),
    "lookup by parity": same(lambda f: NAMES.iloc[f.number % 2]),
    "sort": (lambda f: f.y.sort_values(), lambda f: f.y),
    "sort by index": (lambda f: f.y.sort_index(), lambda f: f.y),
    "reverse": (lambda f: f.y[::-1], lambda f: f.y),
    "sorted column": (
        lambda f: {"x": f.x.sort_values(), "y": f.y},
        lambda f: {"x": f.x, "y": f.y},
    ),
    "group by text": (lambda f: f.groupby("id").y.sum(), lambda f: f.y),
    "group by number": (lambda f: f.groupby("number").y.sum(), lambda f: f.y),
    "group by two": (lambda f: f.groupby(["id", "number"]).y.sum(), lambda f: f.y),
    "group flat": (lambda f: f.groupby("id", as_index=False).y.sum(), lambda f: f[["id", "y"]]),
    "join": (
        lambda f: GROUPS.merge(f.astype({"group": str}))[["id", "weight"]],
        lambda f: f.astype({"group": str}).merge(GROUPS, how="left")[["id", "weight"]],
    ),
}
OF_NUMBERS = {
    "list": same(lambda items: [max(0, item - 5.5) for item in items]),
    "pairs": same(lambda items: [[item, -item] for item in items]),
    "triples": same(lambda items: np.outer(items, [1, 2, 3])),
    "squeeze": same(lambda items: list(np.array(items)[:, None].squeeze())),
    "lookup": same(lambda items: NAMES.loc[items]),
    "concat": same(lambda items: pd.concat([pd.Series([item]) for item in items])),
    "sort": (lambda items: pd.Series(items).sort_values(), list),
    "sort in place": (sort_in_place, list),
    "group": (lambda items: pd.Series(items).groupby(items).sum(), list),
}
# These return no result per item, so no batch size may make them pass.
INVALID = {
    "columns": lambda items: [[item > 5 for item in items], [item / 2 for item in items]],
    "three columns": lambda items: [np.array(items)] * 3,
    "column and name": lambda items: ["model", list(items)],
    "transposed": lambda items: np.array([items, items]),
    "transposed frame": lambda items: pd.DataFrame([items, items]),
    "nested": lambda items: {"a": [items, items]},
    "tuple": lambda items: (items, items),
}


def per_item(returned):
    if isinstance(returned, dict):
        returned = pd.DataFrame({name: np.asarray(column) for name, column in returned.items()})
    return returned.to_dict("records") if isinstance(returned, pd.DataFrame) else list(returned)


def check(scores, expected, batch):
    assert not scores.errors, batch
    np.testing.assert_equal(list(scores), per_item(expected), f"batch={batch}")


@pytest.mark.parametrize(
    "index",
    [it if it == "shuffled" else pytest.param(it, marks=pytest.mark.slow) for it in INDEXES],
)
@pytest.mark.parametrize("name", OF_FRAMES)
def test_a_function_of_dataframes(name, index):
    function, local = OF_FRAMES[name]
    frame = FRAME.set_axis(INDEXES[index])
    for batch in BATCHES:
        scores = local_score.score(function, frame, columns=True, batch=batch)
        check(scores, local(frame), batch)
    assert scores.to_pandas().index.equals(frame.index)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(OF_FRAMES.keys() - {"dummies"}))
def test_a_function_that_builds_a_dataframe_from_rows(name):
    function, local = OF_FRAMES[name]
    for batch in BATCHES:
        scores = local_score.score(lambda rows: function(pd.DataFrame(rows)), FRAME, batch=batch)
        check(scores, local(pd.DataFrame(FRAME.to_dict("records"))), batch)


@pytest.mark.parametrize("shape", [lambda f: f.y, lambda f: pd.DataFrame({"z": f.y})])
def test_sort_index_does_not_restore_the_order_of_repeated_labels(shape):
    frame = FRAME.set_axis(np.arange(COUNT) // 4)
    for batch in BATCHES:
        scores = local_score.score(
            lambda f: shape(f.sort_values("x").sort_index()), frame, columns=True, batch=batch
        )
        check(scores, shape(frame), batch)


def test_a_batch_in_order_proves_nothing_about_the_next_one():
    frame = pd.DataFrame({"x": [*range(40), *range(80, 40, -1)]}, index=np.arange(80) // 2)
    scores = local_score.score(
        lambda f: f.sort_values("x").sort_index(kind="stable").x, frame, columns=True, batch=40
    )
    assert list(scores) == list(frame.x)


def test_a_function_that_uses_repeated_labels_keeps_its_batches():
    def share(frame):
        return frame.y / frame.groupby(level=0).y.transform("sum")

    frame = FRAME.set_axis(np.arange(COUNT) // 4)
    check(local_score.score(share, frame, columns=True, batch=4), share(frame), 4)


@pytest.mark.parametrize("name", OF_NUMBERS)
def test_a_function_of_a_list(name):
    function, local = OF_NUMBERS[name]
    for items in [[1, 0, *range(2, COUNT)], FRAME.number.tolist()]:
        for batch in BATCHES:
            check(local_score.score(function, items, batch=batch), local(items), batch)


@pytest.mark.parametrize("name", INVALID)
def test_columns_never_pass_for_results(name):
    for batch in BATCHES:
        scores = local_score.score(INVALID[name], range(COUNT), batch=batch)
        assert len(scores.errors) == COUNT, batch


def test_only_an_unknown_order_or_a_wrong_count_gives_a_warning():
    def notes(function):
        rows = FRAME[["id", "y"]]
        return "".join(
            local_score.score(lambda it: function(pd.DataFrame(it)), rows, batch=5).notes
        )

    assert not notes(lambda frame: frame.groupby("id").y.sum())
    assert not notes(lambda frame: frame.sort_values("y").sort_index())
    assert not notes(lambda frame: frame.y.set_axis(list(frame.id)))
    assert not notes(lambda frame: frame.y.sort_values())
    assert "sort_index()" in notes(lambda frame: frame.sort_values("y", ignore_index=True))
    assert "another number of results" in notes(lambda frame: frame[frame.y > 0])


@pytest.mark.slow
@pytest.mark.parametrize("batch", BATCHES)
def test_scikit_learn_models_on_a_cluster(batch):
    from sklearn import compose, ensemble, pipeline, preprocessing

    frame = FRAME.set_axis(INDEXES["shuffled"])
    columns = ["y", "group", "x"]
    steps = [
        (preprocessing.OneHotEncoder(), ["group"]),
        (preprocessing.StandardScaler(), ["x", "y"]),
    ]
    model = pipeline.make_pipeline(
        compose.make_column_transformer(*steps), ensemble.RandomForestClassifier(3, random_state=0)
    ).fit(frame[columns], np.where(frame.y > 0, "high", "low"))
    scaler = preprocessing.StandardScaler().set_output(transform="pandas").fit(frame[["y"]])

    def predict(batch):
        scaled = scaler.transform(batch[["y"]]).y.sort_values()
        return {"label": model.predict(batch), "p": model.predict_proba(batch), "scaled": scaled}

    scores = yard.score(predict, frame, columns=columns, batch=batch, workers=2).to_pandas()
    assert list(scores.label) == list(model.predict(frame[columns]))
    assert np.array_equal(np.stack(scores.p), model.predict_proba(frame[columns]))
    pd.testing.assert_series_equal(scores.scaled, scaler.transform(frame[["y"]]).y.rename("scaled"))
    outputs = ensemble.RandomForestClassifier(3).fit(frame[["y"]], frame[["x", "y"]] > 0)
    refused = local_score.score(outputs.predict_proba, frame, columns=["y"], batch=batch)
    assert len(refused.errors) == COUNT
