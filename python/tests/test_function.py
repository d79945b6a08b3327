"""A function computes on a node what it computes locally, or the call raises."""

import random
import shutil
import subprocess
import sys
import textwrap
import zipfile
from pathlib import Path

import pytest
import yardwork as yard

COMPARE = """
import yardwork as yard
def compare(function, item=1, **fields):
    remote, local = yard.map(function, [item], **fields)[0], function(item)
    assert remote == local, (remote, local)
    return remote
"""


@pytest.fixture
def script(run):
    """Writes the modules, runs a main script, and returns its output."""

    def script(main, variables="", **modules):
        for name, source in {"main": COMPARE + textwrap.dedent(main), **modules}.items():
            path = Path(name.replace("__", "/") + ".py")
            path.parent.mkdir(exist_ok=True)
            path.write_text(textwrap.dedent(source))
        return run(f"{variables} {sys.executable} -B main.py")

    return script


def uploaded():
    with zipfile.ZipFile(yard.job("last").download("code") / ".yard-attached/map.zip") as bundle:
        return b"".join(map(bundle.read, bundle.namelist()))


def test_changed_settings_reach_the_nodes(script):
    settings = """
        import argparse, collections, dataclasses, enum, logging, os, threading, typing
        @dataclasses.dataclass
        class Config:
            lr: float = 1.0
            batch: int = int(os.environ.get("BATCH", 1))
            tags: list = dataclasses.field(default_factory=list)
        @dataclasses.dataclass(frozen=True, slots=True)
        class Frozen:
            size: int = 1
        class CFG:
            lr = 1.0
            class Inner:
                depth = 1
        class Mode(enum.Enum):
            A = 1
            B = 2
        class Point(typing.NamedTuple):
            x: int
        class Sizes(tuple):
            def __new__(cls, *sizes): return super().__new__(cls, sizes)
        class Store:
            def __init__(self):
                self.lock, self.values = threading.Lock(), {}
        DEFAULT = cfg = Config()
        frozen, mode, point, store, args = Frozen(), Mode.A, Point(1), Store(), argparse.Namespace()
        LR, REQUIRED = float(os.environ.get("LR", 1)), os.environ["REQUIRED"]
        TABLE, COUNTS, SEEN = {"a": {"b": 1}, "gone": 1}, collections.Counter(), set()
        LOCK, log, MISSING, _private = threading.RLock(), logging.getLogger("x"), object(), 1
        def read(x, missing=MISSING):
            with LOCK, store.lock:
                log.debug("reading")
                return [cfg, DEFAULT, Config(), frozen, mode, list(point.x), store.values, args,
                    CFG.lr, CFG.Inner.depth, LR, REQUIRED, TABLE, COUNTS, SEEN, _private,
                    missing is MISSING]
    """
    main = """
        import settings as s
        s.DEFAULT.tags.append("t")
        s.cfg = s.Config(lr=10)
        s.frozen, s.mode, s.point, s._private = s.Frozen(2), s.Mode.B, s.Point(s.Sizes(2, 3)), "10"
        s.CFG.lr, s.CFG.Inner.depth, s.args.epochs, s.store.values[1] = 3, 4, 5, 6
        s.TABLE["a"]["b"] = 7
        del s.TABLE["gone"]
        s.COUNTS.update("aab"), s.SEEN.add(8)
        assert compare(s.read)[0].lr == 10
    """
    assert script(main, "LR=0.5 BATCH=9 REQUIRED=r", settings=settings) == ""


@pytest.mark.slow
def test_values_are_found_through_modules_methods_decorators_and_imports(script):
    model = """
        import abc, contextlib, functools
        from pkg import config
        from pkg.config import OPTIONS
        A = B = C = D = E = 1
        def logged(function):
            def wrapper(*args):
                return function(*args)
            return wrapper
        @functools.cache
        def cached(): return A
        @contextlib.contextmanager
        def managed(): yield B
        class Base(abc.ABC):
            def __len__(self): return C
            @property
            def size(self): return D
            @staticmethod
            def static(): return E
        class Model(Base):
            @logged
            def __call__(self, name):
                from . import late
                with managed() as value:
                    return [value, cached(), len(self), self.size, self.static(), late.N, OPTIONS,
                        getattr(config, name), super().__len__()]
    """
    main = """
        from pkg import config, late, model
        model.A, model.B, model.C, model.D, model.E, late.N, config.HIDDEN = range(2, 9)
        config.OPTIONS.append(9)
        assert compare(model.Model(), "HIDDEN") == [3, 2, 4, 5, 6, 7, [9], 8, 4]
    """
    modules = {"pkg__config": "OPTIONS = []\nHIDDEN = 1", "pkg__late": "N = 1", "pkg__model": model}
    assert script(main, **modules) == ""


def test_patched_and_edited_functions_run_as_in_the_caller(script):
    own = """
        REGISTRY = {}
        def edited(): return 1
        def patched(): return 1
        def wrapped(): return 1
        def swapped(): return 1
        def scaler(factor): return lambda x: x * factor
        scale = scaler(1)
        class Model:
            def run(self): return 1
        def call(x):
            return [edited(), patched(), wrapped(), swapped(), scale(x), Model().run(),
                REGISTRY["p"]()]
    """
    main = """
        import functools, pathlib, own, plugin
        (file := pathlib.Path("own.py")).write_text(file.read_text().replace("1", "100", 1))
        original = own.wrapped
        own.patched, own.wrapped = lambda: 2, functools.wraps(original)(lambda: original() + 2)
        own.swapped, own.scale, own.Model.run = plugin.four, own.scaler(5), lambda self: 6
        assert compare(own.call) == [1, 2, 3, 4, 5, 6, 7]
    """
    plugin = "import own\ndef four(): return 4\nown.REGISTRY['p'] = lambda: 7"
    assert script(main, own=own, plugin=plugin) == ""


@pytest.mark.slow
def test_code_that_a_module_generates_on_first_use_is_generated_again(script):
    own = """
        import os
        def lazy(function):
            def wrapper(x):
                name = f"wrapped_{os.getpid()}"
                globals()[name] = function
                body = f"lambda x: {name}(x) or (function, wrapper)"
                exec(f"def outer(function, wrapper): return {body}", globals())
                wrapper.__code__ = outer(0, 0).__code__
                return wrapper(x)
            wrapper.__wrapped__ = function
            return wrapper
        K = 1
        scale = lazy(lambda x: x * K)
        def call(x): return scale(x)
    """
    main = "import own\nown.K = own.call(3)\nassert compare(own.call, 2) == 6"
    assert script(main, own=own) == ""


@pytest.mark.slow
def test_the_script_and_its_modules_share_their_objects(script):
    main = """
        from own import LOCK, cfg, train
        cfg["new"] = __import__("threading").Lock()
        def run(lr):
            with LOCK, cfg["new"]:
                cfg["lr"] = lr
            return train()
        assert compare(run, 5) == 5
    """
    own = "import threading\nLOCK, cfg = threading.Lock(), {'lr': 1}\ndef train(): return cfg['lr']"
    assert script(main, own=own) == ""


@pytest.mark.slow
def test_values_that_describe_the_machine_are_those_of_the_node(script):
    own = """
        import dataclasses, os, pathlib
        def is_available(): return "YARD_JOB_ID" in os.environ
        DEVICE = "cuda" if is_available() else "cpu"
        WORKERS = os.cpu_count()
        DATA = pathlib.Path(__file__).parent / "data"
        LR = float(os.environ.get("LR", 1))
        @dataclasses.dataclass
        class Config:
            lr: float = 1
            device: str = DEVICE
        cfg = Config()
        def read(x):
            is_here = DATA.parent.samefile(".")
            return DEVICE, cfg.device, Config().device, cfg.lr, WORKERS, is_here, LR
    """
    main = """
        import own
        own.cfg.lr, own.WORKERS = 2, 999
        result = yard.map(own.read, [1, 2], code=".", env={"LR": 3})
        assert result == [("cuda", "cuda", "cuda", 2, 999, True, 3)] * 2, result
    """
    Path("data").touch()
    output = script(main, "LR=7", own=own)
    assert output.count("note: on a node, own.DEVICE") == 1


def test_secrets_in_modules_are_not_uploaded(script):
    own = """
        import os, pathlib
        HEADERS = {"Authorization": "Bearer " + os.environ.get("HUB_TOKEN", "")}
        API_KEY = None
        def read(x): return HEADERS["Authorization"], API_KEY
    """
    main = """
        import own
        own.API_KEY = "".join(reversed("1-elif-a-morf-yek-eht"))
        try:
            yard.map(own.read, [1])
        except yard.InvalidError as error:
            print(error)
        yard.secrets.set("function-hub", "stored")
        secrets = {"HUB_TOKEN": {"secret": "function-hub", "as": "env"}}
        results = yard.map(own.read, [1], secrets=secrets, may_differ=["own.API_KEY"])
        assert results == [("Bearer stored", None)]
    """
    output = script(main, "HUB_TOKEN=the-callers-token", own=own)
    assert "secrets={'HUB_TOKEN'" in output and "may_differ=['HUB_TOKEN', 'own.API_KEY']" in output
    assert b"the-callers-token" not in (bundle := uploaded()) and b"key-from-a-file" not in bundle


@pytest.mark.slow
def test_a_seed_gives_each_item_its_own_reproducible_numbers(capsys):
    draw = random.random

    def numbers(batch):
        return yard.map(lambda _: draw(), range(2), batch=batch)

    random.seed(0)
    first, second = numbers(1), numbers(2)
    random.seed(0)
    assert numbers(2) == first and len({*first, *second}) == 4
    assert "warning" not in capsys.readouterr().err


def test_classes_and_exceptions_keep_their_identity(script):
    main = """
        import threading
        FACTOR = 1
        class Result:
            def scaled(self): return FACTOR
        class Diverged(Exception):
            def __init__(self, step, loss):
                super().__init__(f"loss {loss} at step {step}")
                self.step, self.lock = step, threading.Lock()
        def fail(step):
            raise Diverged(step, "nan")
        (result,) = yard.map(lambda _: Result(), [1])
        FACTOR = 2
        assert isinstance(result, Result) and result.scaled() == Result().scaled() == 2
        try:
            yard.map(fail, [3])
        except Diverged as error:
            assert (str(error), error.step) == ("loss nan at step 3", 3)
            print(error.__cause__)
    """
    assert 'raise Diverged(step, "nan")' in script(main)


@pytest.mark.slow
def test_tracebacks_show_the_lines_of_a_notebook_cell():
    cell = """import yardwork
def divide(x):
    return 1 / x  # the line
try:
    yardwork.map(divide, [0])
except ZeroDivisionError as error:
    print(error.__cause__)"""
    command = [sys.executable, "-m", "IPython", "-c", cell]
    assert "1 / x  # the line" in subprocess.check_output(command, text=True)


@pytest.mark.usefixtures("shared_directory")
def test_every_job_gets_the_environment_of_the_calling_interpreter(monkeypatch):
    monkeypatch.setenv("VIRTUAL_ENV", "/another")
    command = "python3 -c 'import sys; print(sys.prefix)'"
    assert list(yard.submit(command).wait().logs()) == [sys.prefix]
    assert yard.map(lambda _: sys.prefix, [1]) == [sys.prefix]
    without = {"VIRTUAL_ENV": "", "CONDA_PREFIX": ""}
    assert list(yard.submit(command, env=without).wait().logs()) != [sys.prefix]


@pytest.mark.slow
def test_a_trained_model_keeps_its_weights_and_its_optimizer(script):
    own = """
        import numpy as np, torch
        DEVICE = torch.device("cuda" if torch.cuda.is_available() else "cpu")
        class Net(torch.nn.Module):
            def __init__(self):
                super().__init__()
                self.layers = torch.nn.Sequential(torch.nn.Linear(1, 2), torch.nn.BatchNorm1d(2))
            def forward(self, x): return self.layers(x) * SCALE
        SCALE, OFFSETS = 1, np.zeros(2)
        model = Net().to(DEVICE)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        @torch.no_grad()
        def predict(x): return model(torch.tensor([[x], [2.0]])).sum().item() + OFFSETS.sum()
        def step(x):
            optimizer.zero_grad()
            model(torch.tensor([[x], [2.0]])).exp().sum().backward()
            optimizer.step()
            return predict(x)
    """
    main = """
        import numpy, own, torch
        own.step(1.0)
        own.SCALE, own.OFFSETS[0], own.optimizer.param_groups[0]["lr"] = 2, 5, 0.01
        compare(own.step, 1.0)
        def draw(_):
            import numpy, torch
            return numpy.random.rand(), torch.rand(1).item()
        runs = []
        for batch in [1, 2]:
            numpy.random.seed(0), torch.manual_seed(0)
            runs.append(yard.map(draw, range(2), batch=batch))
        assert runs[0] == runs[1] and len({*runs[0][0], *runs[0][1]}) == 4
    """
    assert script(main, own=own) == ""


@pytest.mark.slow
@pytest.mark.dev
def test_a_notebook_finds_jupyter_on_the_callers_path_or_in_its_environment(run):
    for directory in ["tools", "environment/bin"]:
        Path(directory).mkdir(parents=True)
        Path(directory, "jupyter-lab").write_text(f"#!/bin/sh\necho from {directory} >&2; exit 3")
        Path(directory, "jupyter-lab").chmod(0o755)
    Path("environment/pyvenv.cfg").touch()
    Path("environment/bin/python3").touch()
    notebook = f"{shutil.which('yard')} notebook --no-browser"
    shell = "env -u VIRTUAL_ENV -u CONDA_PREFIX PATH=$PWD"
    assert "from tools" in run(f"{shell}/tools {notebook}", code=3)
    assert "from environment" in run(f"{shell}/tools:$PWD/environment/bin {notebook}", code=3)


def test_singledispatch_has_the_overloads_and_the_variables_of_the_caller(script):
    shapes = """
        import functools
        SCALE = 1
        @functools.singledispatch
        def size(x): return "unknown"
        @size.register
        def _(x: int): return x * SCALE
        @size.register
        def _(x: None): return 0
        @size.register
        def _(x: str): return "imported"
    """
    main = """
        import shapes
        class Box: pass
        shapes.SCALE = 10
        shapes.size.register(str, len)
        shapes.size.register(Box, lambda box: shapes.size(2))
        sizes = compare(lambda items: list(map(shapes.size, items)), [1, None, "abc", Box(), 1.5])
        assert sizes == [10, 0, 3, 20, "unknown"]
    """
    assert script(main, shapes=shapes) == ""


def test_a_process_pool_can_run_the_functions_and_classes_of_the_script(script):
    main = """
        import dataclasses, multiprocessing
        @dataclasses.dataclass
        class Point:
            x: int
        def double(point): return Point(2 * point.x)
        def double_all(count):
            with multiprocessing.get_context("fork").Pool(1) as pool:
                return pool.map(double, map(Point, range(count)))
        assert compare(double_all, 2) == [Point(0), Point(2)]
    """
    assert script(main) == ""


def test_the_error_of_a_failed_import_reaches_the_caller(script):
    Path("labels.txt").write_text("a")
    Path("site-packages").mkdir()
    Path("site-packages/only_here.py").touch()
    main = """
        import sys
        sys.path.append(__file__.replace("main.py", "site-packages"))
        import imports, reads
        for module, kind in [(imports, ModuleNotFoundError), (reads, FileNotFoundError)]:
            try:
                yard.map(module.f, [1])
            except kind as error:
                print("raised", error, error.__cause__)
    """
    reads = "LABELS = open(__file__.replace('reads.py', 'labels.txt')).read()\ndef f(x): return x"
    output = script(main, imports="import only_here\ndef f(x): return x", reads=reads)
    assert "raised No module named 'only_here'" in output and "raised [Errno 2]" in output
    assert output.count("fix: pass code='.'") == 2 and "is not on the node" not in output


def test_the_arguments_and_settings_of_the_process_reach_the_nodes(script):
    own = """
        import argparse
        parser = argparse.ArgumentParser()
        parser.add_argument("--scale", type=int, required=True)
        parser.add_argument("--api-key")
        parser.parse_args()
        def scale(x): return x * parser.parse_args().scale
    """
    main = """
        import decimal, logging, numpy, sys
        sys.argv += ["--scale", "10", "--api-key", "".join(reversed("1-elif-a-morf-yek-eht"))]
        import own
        logging.basicConfig(level=logging.INFO)
        decimal.getcontext().prec = 3
        numpy.seterr(divide="raise")
        def work(x):
            import numpy
            logging.getLogger("mine").info("working")
            return own.scale(x), decimal.Decimal(1) / 3, numpy.geterr()
        try:
            compare(work)
        except yard.InvalidError as error:
            print(error)
        assert compare(work, may_differ=["sys.argv"])[0] == 10
        assert "INFO:mine:working" in yard.job("work").logs()
    """
    assert "may_differ=['sys.argv']" in script(main, own=own)
    assert b"key-from-a-file" not in uploaded()


def test_the_order_of_a_set_is_refused_unless_it_may_differ_and_then_tasks_agree():
    vocabulary, stop_words = set("abcdefghijklmnop"), {"a", "the"}

    def order(word):
        return list(vocabulary), word in stop_words, sorted(stop_words)

    with pytest.raises(yard.InvalidError, match=r"may_differ=\['vocabulary'\]"):
        yard.map(order, "aa")
    first, second = yard.map(order, "aa", may_differ=["vocabulary"])
    assert first == second
