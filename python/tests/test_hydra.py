"""The Hydra launcher. Most tests run one script with Hydra's basic launcher and with this one."""

import json
import os
import re
import signal
import subprocess
from pathlib import Path

import pytest
import yardwork as yard
from hydra.test_utils import launcher_common_tests as suites

# The tests compare shared directories with those that `hide` renames on the node.
pytestmark = pytest.mark.dev

YARD = "hydra/launcher=yard hydra.launcher.cpus=0.5"
HEADER = """
import hydra, json, logging, os, random, sys, time
from hydra.core.hydra_config import HydraConfig
from omegaconf import OmegaConf
def save(**facts):
    with open(HydraConfig.get().runtime.output_dir + "/facts.json", "w") as file:
        json.dump(facts, file)
"""


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def application(config, body, top="", directory="."):
    main = '@hydra.main(config_path=".", config_name="config", version_base=None)\ndef main(cfg):'
    lines = "".join(f"\n    {line}" for line in body.strip().splitlines())
    script = f"{HEADER}{top}\n{main}{lines}\nmain()\n"
    write({f"{directory}/config.yaml": config, f"{directory}/train.py": script})


def facts(directory):
    return [json.loads(file.read_text()) for file in sorted(Path(directory).rglob("facts.json"))]


def files(directory):
    return {str(path.relative_to(directory)) for path in Path(directory).glob("*/**/*")}


def hide(directory):
    """An override after which the node no longer finds a directory, as if it were not shared."""
    path = Path(directory).absolute()
    return f"""'+hydra.launcher.job.prepare="mv {path} {path}-$YARD_TASK_INDEX || true"'"""


def test_a_run_gets_the_values_and_the_files_of_a_local_run(run, monkeypatch):
    monkeypatch.setenv("RUN_TAG", "007")
    config = """
lr: 1
tag: ${oc.env:RUN_TAG,default}
unset: ${oc.env:RUN_UNSET,null}
decoded: ${oc.decode:${oc.env:RUN_TAG}.5}
custom: ${variable:RUN_TAG}
double: ${twice:${lr}}
sibling: ${sibling:lr}
counted: ${count:}
number: ${twice:${hydra:job.num}}
values: ['10', 10, 1e-3, true, 'true', null, [1, [2]], {a: '1'}]
net: {_target_: models.net.Net, width: '${lr}'}
"""
    top = """
random.seed(0)
counter = [2, 1]
OmegaConf.register_new_resolver("count", lambda: counter.pop())
OmegaConf.register_new_resolver("variable", lambda name: os.environ[name])
OmegaConf.register_new_resolver("twice", lambda value: 2 * value)
OmegaConf.register_new_resolver("sibling", lambda key, _parent_: _parent_[key])
"""
    body = """
values = repr(OmegaConf.to_container(cfg, resolve=True))
cfg.lr = 50
save(values=values, changed=[cfg.double, cfg.sibling], data=open("data.txt").read(),
     net=hydra.utils.instantiate(cfg.net).size, random=random.random())
"""
    application(config, body, top, directory="src")
    net = (
        "from sizes import FACTOR\nclass Net:\n  def __init__(net, width): net.size = width*FACTOR"
    )
    write({"src/models/net.py": net, "src/sizes.py": "FACTOR = 3", "sizes.py": "FACTOR = 0"})
    write({"data.txt": "relative"})
    command = """python src/train.py -m lr=1,2 "+text='10'" """
    run(f"{command} hydra.sweep.dir=local")
    output = run(f"{command} hydra.sweep.dir=cluster {YARD}")
    assert re.search(rf"job {yard.job('hydra').id}\b", output)
    assert output.count("${variable:...} is resolved on this machine") == 1
    local, cluster = facts("local"), facts("cluster")
    # Only the first run can continue the script's random numbers.
    assert cluster[1].pop("random") != cluster[0]["random"]
    del local[1]["random"]
    assert cluster == local
    assert files("cluster") == files("local")
    for name in ["config.yaml", "overrides.yaml"]:
        assert (
            Path("cluster/1/.hydra", name).read_text() == Path("local/1/.hydra", name).read_text()
        )


def test_a_failed_run_stops_no_other_and_all_directories_are_downloaded(run):
    application("lr: 1", 'logging.info("%s has %s", os.environ["YARD_TASK_INDEX"], 1 / cfg.lr)')
    command = f"python train.py -m {YARD} hydra.sweep.dir=out {hide('out')}"
    output = run(f"{command} hydra.launcher.max_running=1 lr=0,0.1", code=1)
    assert "ZeroDivisionError" in output and re.search(r"line \d+, in main", output)
    assert [row["state"] for row in yard.job("hydra").results()] == ["Failed", "Succeeded"]
    assert Path("out/0/.hydra/config.yaml").exists()
    assert "1 has 10.0" in Path("out/1/train.log").read_text()


@pytest.mark.slow
def test_later_runs_are_reproducible_only_if_the_script_sets_a_seed(run):
    top = "import numpy\nif 'SEED' in os.environ: numpy.random.seed(0)"
    application("draw: {_target_: numpy.random.rand}", "save(x=hydra.utils.call(cfg.draw))", top)
    for name, variable in [("a", "SEED=1"), ("b", "SEED=1"), ("unseeded", "")]:
        run(f"{variable} python train.py -m +repeat=0,1,2 hydra.sweep.dir={name} {YARD}")
    assert facts("a") == facts("b") and facts("a")[0]["x"] == pytest.approx(0.5488135)
    assert len({fact["x"] for fact in facts("a") + facts("unseeded")}) == 6


@pytest.mark.slow
def test_now_is_the_time_in_the_name_of_the_directory(run):
    config = "time: ${now:%H-%M-%S}\nrun: ${now:%H%M%f}\nhydra: {sweep: {subdir: '${run}'}}"
    application(config, "save(time=cfg.time, run=cfg.run)")
    run(f"TZ=TEST-11 python train.py -m +x=0,1 {YARD}")
    outputs = list(Path("multirun").rglob("facts.json"))
    assert len(outputs) == 2
    for file in outputs:
        assert json.loads(file.read_text()) == {"time": file.parts[-3], "run": file.parts[-2]}


@pytest.mark.slow
def test_the_node_resolves_credentials_its_own_variables_and_node_resolvers(run, monkeypatch):
    for name in ["HUB_TOKEN", "DB_PASSWORD", "OWN", "SET"]:
        monkeypatch.setenv(name, "from-the-caller")
    config = """
hydra: {job: {env_set: {SET: by hydra}}}
values:
  - ${oc.env:HUB_TOKEN,none}
  - ${oc.env:DB_PASSWORD}
  - ${oc.env:OWN}
  - ${oc.env:SET}
  - ${oc.env:YARD_TASK_INDEX,none}
  - ${on_node:}
  - ${header:}
"""
    top = 'OmegaConf.register_new_resolver("on_node", lambda: "YARD_JOB_ID" in os.environ)'
    top += (
        '\nOmegaConf.register_new_resolver("header", lambda: os.getenv("HUB_" + "token".upper()))'
    )
    application(config, "save(values=list(cfg['values']))", top)
    yard.secrets.set("db-password", "stored")
    command = (
        f"python train.py -m {YARD} hydra.sweep.dir=out +hydra.launcher.job.env.OWN=job "
        "'+hydra.launcher.job.secrets.DB_PASSWORD={secret:db-password,as:env}' "
        "'hydra.launcher.node_resolvers=[on_node]'"
    )
    output = run(command, code=1)
    assert "job.secrets.HUB_TOKEN" in output and "send DB_PASSWORD" not in output
    run(f"{command} '+hydra.launcher.job.may_differ=[HUB_TOKEN]'")
    assert facts("out") == [{"values": ["none", "stored", "job", "by hydra", "0", True, None]}]


@pytest.mark.slow
@pytest.mark.parametrize("case", ["large", "elsewhere"])
def test_target_modules_are_sent_without_the_project(run, case):
    body = "save(x=hydra.utils.call(cfg.net))"
    application("net: {_target_: src.net.make}", body, directory="project")
    write(
        {"project/src/net.py": "from src.b import B\nmake = lambda: B", "project/src/b.py": "B=7"}
    )
    arguments = f"-m {YARD} hydra.sweep.dir={Path('out').absolute()}"
    if case == "large":
        with open("project/data", "wb") as file:
            file.truncate(300 << 20)
        assert "is larger than 64 MiB" in run(f"cd project; python train.py {arguments}")
    else:
        run(f"mkdir other; cd other; python ../project/train.py {arguments}")
    assert facts("out") == [{"x": 7}]


@pytest.mark.slow
def test_a_node_without_the_project_finds_its_files_in_the_upload(run):
    body = """
paths = [cfg.root + "/data", hydra.utils.to_absolute_path("data")]
save(data=[open(path).read() for path in paths], earlier=os.path.exists(cfg.root + "/old/0"))
"""
    application("root: ${oc.env:PROJECT_ROOT}", body, directory="project")
    write({"project/data": "x"})
    command = f"cd project; PROJECT_ROOT=$PWD python train.py -m {YARD} hydra.job.chdir=true"
    run(f"{command} hydra.sweep.dir=old")
    run(f"{command} hydra.sweep.dir={Path('out').absolute()} {hide('project')}")
    assert facts("out") == [{"data": ["x", "x"], "earlier": False}]


@pytest.mark.slow
@pytest.mark.parametrize(
    "layout",
    [
        "hydra.sweep.dir=NAME/all hydra.sweep.subdir=same",
        "'hydra.sweep.dir=NAME/${model}' 'hydra.sweep.subdir=${hydra:job.num}'",
        "hydra.sweep.dir=NAME/all 'hydra.sweep.subdir=../${hydra.job.override_dirname}'",
    ],
    ids=["one directory", "per run", "outside"],
)
def test_downloaded_directories_have_the_local_layout(run, layout):
    body = """
logging.info("model %s", cfg.model)
open("model", "w").write(cfg.model)
os.path.lexists("last") or os.symlink("model", "last")
"""
    application("model: a", body)
    command = "python train.py -m model=a,b hydra.job.chdir=true"
    run(f"{command} {layout.replace('NAME', 'local')}")
    run(f"{command} {layout.replace('NAME', 'cluster')} {YARD} {hide('cluster')}")

    def contents(directory):
        paths = [path for name in ["last", "train.log"] for path in Path(directory).rglob(name)]
        return {
            path.relative_to(directory): re.sub(r"\[.*\]", "", path.read_text()) for path in paths
        }

    assert contents("cluster") == contents("local") != {}


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [True, False])
def test_an_interrupt_keeps_the_directories_of_finished_runs(until, is_shared):
    started = Path("started").absolute()
    body = f"if cfg.x == 2: open('{started}', 'w'); time.sleep(600)\nsave(x=cfg.x)"
    application("x: 0", body)
    command = f"exec python train.py -m x=0,1,2 {YARD} hydra.launcher.max_running=1"
    command += f" hydra.sweep.dir=out {'' if is_shared else hide('out')}"
    with subprocess.Popen(command, shell=True, start_new_session=True) as process:
        until(lambda: started.exists() or process.poll() is not None)
        os.killpg(process.pid, signal.SIGINT)
    assert process.returncode != 0
    assert facts("out") == [{"x": 0}, {"x": 1}]
    assert yard.job("hydra").wait(check=False).state == "Cancelled"


@pytest.mark.slow
def test_optuna_continues_after_failed_and_killed_runs(run):
    """The sweeper needs Optuna 2, so it has an environment of its own."""
    packages = "hydra-core==1.3.* hydra-optuna-sweeper==1.3.* cloudpickle"
    run(f"python -m venv optuna; optuna/bin/pip install --quiet {packages}")
    package = Path(yard.__file__).parent
    Path("packages/hydra_plugins").mkdir(parents=True)
    for name in ["yardwork", "hydra_plugins/yard_launcher"]:
        Path("packages", name).symlink_to(package.parent / name)
    body = """
if cfg.x == 1 and "YARD_JOB_ID" in os.environ: os.kill(os.getpid(), 9)
if cfg.x in (1, 2): raise ValueError("diverged")
return (cfg.x - 3.25) ** 2
"""
    config = """
defaults: [_self_, {override hydra/sweeper: optuna}, {override hydra/sweeper/sampler: random}]
x: 0
hydra:
  sweeper:
    {n_trials: 8, n_jobs: 4, max_failure_rate: 1.0, sampler: {seed: 1}, params: {x: 'range(1,4)'}}
"""
    application(config, body, directory="project")
    command = "cd project; PYTHONPATH=../packages ../optuna/bin/python train.py -m"
    local = run(f"{command} hydra.sweep.dir=../local")
    cluster = run(f"{command} hydra.sweep.dir=../cluster {YARD}")
    assert ": x=1" in cluster and "Failed experiment: diverged" in cluster
    assert cluster.count("Failed experiment") == local.count("Failed experiment")
    results = [Path(name, "optimization_results.yaml").read_text() for name in ["local", "cluster"]]
    assert results[0] == results[1]


@pytest.mark.slow
@pytest.mark.parametrize("launcher_name, overrides", [("yard", [])])
class TestHydrasLauncherSuite(suites.LauncherTestSuite):
    pass


@pytest.mark.slow
@pytest.mark.parametrize("launcher_name, overrides", [("yard", ["hydra.sweeper.max_batch_size=2"])])
class TestHydrasBatchedSweeperSuite(suites.BatchedSweeperTestSuite):
    pass


@pytest.mark.slow
@pytest.mark.parametrize("task_launcher_cfg, extra_flags", [({}, ["-m", "hydra/launcher=yard"])])
class TestHydrasIntegrationSuite(suites.IntegrationTestSuite):
    pass
