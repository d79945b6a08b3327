import fractions
import json
import math

import numpy as np
import pytest
import yardwork as yard
from yardwork._search import _choices, _space


def space_of(params):
    search = yard.search(
        "echo $YARD_PARAMS", params, metric="m", goal="min", samples=1, hold=True, name="spaces"
    )
    search.cancel()
    return search.info()["spec"]["search"]["params"]


def test_a_function_gets_typed_parameters_and_returns_the_metric(run):
    constants = {"none": None, "flag": True, "lr": 1e-5, "sizes": [64, "a"], "whole": 1.0}

    def objective(version, shape, kind, limit, **others):
        assert others.pop("weights") == {0: 1, 1: 2}
        assert json.dumps(others) == json.dumps(constants)
        assert (shape, kind, limit) == ((2, 3), fractions.Fraction, math.inf)
        return {str: 1, int: 2}[type(version)]

    params = {name: [value] for name, value in constants.items()}
    params |= {"shape": [(2, 3)], "kind": [fractions.Fraction], "limit": math.inf}
    params["weights"] = [{0: 1, 1: 2}]
    search = yard.search(objective, {"version": ["10", 10], **params}, goal="min").wait()
    assert [(row["version"], row["value"]) for row in search.results()] == [("10", 1), (10, 2)]
    assert search.results()[0]["kind"] == "Fraction"
    assert objective(**search.best.params) == 1
    assert list(search.best.params) == ["version", *params]
    line = f"import yardwork; print(yardwork.job({search.id}).best.params)"
    assert run(f"python -c '{line}'") == f"{search.best.params}\n"
    assert search.info()["name"] == "objective"


@pytest.mark.slow
def test_a_function_may_take_a_dict_and_report_or_yield_its_metrics(capsys):
    def reports(config):
        yard.report(loss=9, step=1)
        return {"loss": config["model.lr"], "other": 3}

    def yields(config):
        yield from [9, config["model.lr"]]

    searches = [
        yard.search(function, {"model.lr": [0.5]}, metric="loss", goal="min")
        for function in [reports, yields]
    ]
    assert [search.wait().best.value for search in searches] == [0.5, 0.5]
    assert searches[0].results()[0]["other"] == 3
    assert [row["step"] for row in searches[1].metrics("loss")] == [1, 2]
    assert "warning" not in capsys.readouterr().err


def test_a_dict_has_the_declared_order_and_a_generator_may_return_nested_metrics():
    def train(config=None):
        width, depth = config.values()
        yield {"val": {"loss": 99}}
        return {"val": {"loss": width - depth}}

    search = yard.search(train, {"width": [8], "depth": [2]}, metric="val/loss", goal="min")
    assert search.wait().best.value == 6


@pytest.mark.slow
def test_a_result_that_is_no_metric_fails_the_trial_with_the_fix():
    with pytest.raises(yard.JobFailedError, match="returned a tuple; return the value of 'value'"):
        yard.search(lambda a: (a, a), {"a": [1]}, goal="min").wait()


def test_a_function_that_cannot_take_the_parameters_is_rejected():
    for function, fields, message in [
        (lambda lr, size, depth: 0, {}, "missing a required argument: 'depth'"),
        (lambda lr, epochs=3: 0, {}, "no argument 'size'"),
        (lambda seed=None, lr=0.1, sizes=3: 0, {}, "no argument 'size'"),
        (lambda seed, lr=0.1: 0, {}, "no argument 'size'"),
        (lambda seed=None, rate=0.1: 0, {}, "no argument 'lr', 'size'"),
        (lambda rate=0.1: 0, {}, "no argument 'lr', 'size'"),
        (lambda trial: trial.suggest_float("lr", 0, 1), {}, "space in advance"),
        (lambda config: 0, {"pass_": "flags"}, "does not take pass"),
    ]:
        with pytest.raises(yard.InvalidError, match=message):
            yard.search(function, {"lr": [1], "size": [1]}, goal="min", **fields)


@pytest.mark.slow
@pytest.mark.usefixtures("shared_directory")
def test_a_sweep_keeps_the_types_of_its_parameters():
    values = ["10", None, 1e-5, False]
    job = yard.submit("echo $YARD_PARAMS", sweep={"x": values}).wait()
    assert repr([row["x"] for row in job.results()]) == repr(values)


def test_python_spellings_of_a_space_equal_those_of_a_job_file():
    pairs = [
        (range(16, 129, 16), "16..128 by 16"),
        (range(1, 10**6), "1..999999"),
        (("a", "b"), ["a", "b"]),
        ({2, 1}, [1, 2]),
        ((1e-5, 0.1, "log-uniform"), "log 1e-5..0.1"),
        ({"min": 1e-5, "max": 0.1, "log": True}, "log 1e-5..0.1"),
        ({"values": range(3)}, [0, 1, 2]),
        ((0.1, 0.5, 0.9), [0.1, 0.5, 0.9]),
        (7, [7]),
    ]
    python, file = ({f"p{at}": pair[side] for at, pair in enumerate(pairs)} for side in [0, 1])
    assert space_of(python) == space_of(file)
    with pytest.raises(yard.InvalidError, match="write '0.1..0.5' for a range"):
        space_of({"lr": (0.1, 0.5)})


def test_a_numpy_function_is_labeled_by_its_name():
    assert _space.label_choices([np.tanh, np.float32(0.5)])[0] == ["tanh", 0.5]


def test_parameters_whose_objects_are_unavailable_are_not_returned_as_text(monkeypatch):
    monkeypatch.setattr(_choices, "_BYTES_MAX", 0)
    search = yard.search(lambda kind: 1, {"kind": [fractions.Fraction]}, goal="min").wait()
    _choices._remembered.clear()
    assert search.best.value == 1 and "Fraction" in repr(search.best)
    with pytest.raises(yard.Error, match="cannot load the choices"):
        _ = search.best.params


@pytest.mark.slow
def test_distributions_of_optuna_and_scipy_are_translated():
    from optuna import distributions
    from scipy import stats

    pairs = [
        (distributions.FloatDistribution(1e-5, 1, log=True), "log 1e-5..1.0"),
        (distributions.FloatDistribution(0, 1), "0.0..1.0"),
        (distributions.FloatDistribution(0, 1, step=0.5), [0.0, 0.5, 1.0]),
        (distributions.IntDistribution(2, 8), "2..8"),
        (distributions.IntDistribution(2, 8, step=3), [2, 5, 8]),
        (distributions.IntDistribution(2, 8, log=True), "log 2..8"),
        (distributions.CategoricalDistribution([None, "a"]), [None, "a"]),
        (stats.uniform(1, 2), "1.0..3.0"),
        (stats.randint(2, 9), "2..8"),
        (stats.loguniform(1, 100), "log 1.0..100.0"),
    ]
    python, file = ({f"p{at}": pair[side] for at, pair in enumerate(pairs)} for side in [0, 1])
    assert space_of(python) == space_of(file)
    with pytest.raises(yard.InvalidError, match="search.params.a: cannot use scipy.stats.norm"):
        space_of({"a": stats.norm()})
