"""An item has the value that it had when it was yielded, as with the built-in `map`."""

import itertools
import threading

import numpy as np
import pytest
import yardwork as yard
from local_score import score
from yardwork._function._yielded import take


def reused(target, key):
    for target[key] in [1, 2, 3]:
        yield target


def test_map_takes_each_value_when_it_is_yielded():
    configs, buffers = reused({}, "lr"), reused(np.zeros(1), 0)
    closures = (lambda: number for number in [1, 2, 3])  # noqa: B023
    results = yard.map(lambda c, b, f: (c["lr"], b[0], f()), configs, buffers, closures, batch=3)
    assert results == [(1, 1, 1), (2, 2, 2), (3, 3, 3)]
    assert yard.map(lambda config: config["lr"], reused({}, "lr"), batch=3) == [1, 2, 3]


def test_the_chunks_of_an_executor_do_so():
    with yard.Executor(1) as executor:
        assert list(executor.map(sum, reused([0], 0), chunksize=2)) == [1, 2, 3]


def test_a_search_does_so():
    space = {"config": reused({}, "lr")}
    search = yard.search(lambda config: config["lr"], space, goal="min").wait()
    assert search.best.params == {"config": {"lr": 1}}


def test_score_does_so_for_items_and_for_results():
    class Dataset:
        buffer = np.zeros(1)

        def __len__(self):
            return 3

        def __getitem__(self, index):
            self.buffer[0] = [1, 2, 3][index]
            return self.buffer

    for items in [reused(np.zeros(1), 0), Dataset()]:
        assert score(lambda rows: [row[0] for row in rows], items, batch=3) == [1, 2, 3]
    assert score(list, reused({}, "lr"), column="lr", batch=3) == [1, 2, 3]
    assert score(lambda _: reused({}, "n"), [0, 0, 0], batch=3) == [{"n": n} for n in [1, 2, 3]]


def test_only_the_items_that_change_are_copied():
    class Config(dict):
        pass

    shared, lock, marker = np.zeros(100_000), threading.Lock(), object()
    assert all(item[0] is shared for item in take(zip(itertools.repeat(shared), range(3))))
    configs = take(reused(Config(lock=lock, marker=marker), "lr"))
    assert configs == [{"lock": lock, "marker": marker, "lr": lr} for lr in [1, 2, 3]]
    assert {type(config) for config in configs} == {Config}


@pytest.mark.slow
def test_a_tensor_is_copied_without_the_other_rows():
    import torch

    rows = take(torch.utils.data.TensorDataset(torch.arange(1000.0)))
    assert rows[7][0] == 7 and rows[7][0].untyped_storage().nbytes() == 4
    assert [it.item() for it in take(reused(torch.zeros(1), 0))] == [1, 2, 3]
