"""The MLflow backend. Most tests run one project with MLflow's local backend and with this one."""

import hashlib
import json
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest
import yardwork as yard

pytestmark = [pytest.mark.slow, pytest.mark.dev]

# Prints its arguments, with the content in place of each existing path that follows `--read`.
PROBE = """
import json, os, pathlib, sys
def read(path):
    assert path.is_absolute(), path
    if path.is_dir():
        return {entry.name: read(entry) for entry in path.iterdir()}
    return path.read_text()
pairs = zip(sys.argv, sys.argv[1:])
values = [read(pathlib.Path(value)) if flag == "--read" else value for flag, value in pairs]
print("probe:", json.dumps(values))
"""


@pytest.fixture(scope="module")
def empty_store(tmp_path_factory):
    """Creating the tables takes seconds."""
    import mlflow

    path = tmp_path_factory.mktemp("store") / "runs.db"
    mlflow.MlflowClient(f"sqlite:///{path}").search_experiments()
    return path


@pytest.fixture
def mlflow(empty_store, monkeypatch):
    import mlflow

    Path("store").mkdir()
    shutil.copy(empty_store, "store/runs.db")
    monkeypatch.setenv("MLFLOW_TRACKING_URI", f"sqlite:///{Path('store/runs.db').absolute()}")
    experiment = mlflow.create_experiment("test", str(Path("artifacts").absolute()))
    monkeypatch.setenv("MLFLOW_EXPERIMENT_ID", experiment)
    return mlflow


@pytest.fixture
def launch(mlflow, capfd):
    """Runs the project, and returns the run and the values that the project has printed."""

    def launch(backend, parameters=None, config=None, **options):
        options.setdefault("env_manager", "local")
        config = {"cpus": 1, **(config or {})} if backend == "yard" else None
        submitted = mlflow.run(
            "project", parameters=parameters, backend=backend, backend_config=config, **options
        )
        lines = capfd.readouterr().out.splitlines()
        printed = [line.removeprefix("probe: ") for line in lines if line.startswith("probe: ")]
        return mlflow.get_run(submitted.run_id), printed

    return launch


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def project(command, parameters=None, **settings):
    main = {"command": command, "parameters": parameters or {}}
    description = {"name": "test", "entry_points": {"main": main}, **settings}
    write({"project/MLproject": json.dumps(description), "project/probe.py": PROBE})


def hide(*paths):
    """Job fields with which the node does not find the paths, as if they were not shared."""
    moves = [["mv", os.path.abspath(path), os.path.abspath(path) + ".hidden"] for path in paths]
    return {"prepare": " && ".join(map(shlex.join, moves))}


def summary(run):
    tags = {key: value for key, value in run.data.tags.items() if key != "yard.job"}
    assert tags.pop("mlflow.project.backend") in ("local", "yard")
    return run.info.status, run.info.run_name, run.data.params, run.data.metrics, tags


def test_values_arrive_unchanged(launch):
    parameters = {
        "text": "string",
        "rate": {"type": "float", "default": 1e-5},
        "source": "uri",
        "out": "string",
        "file": "path",
    }
    project("python probe.py {text} {rate} {source} --out={out} --read {file}", parameters)
    values = {
        "text": """it's "a" $HOME ${YARD_RANK} `id` \\ {x} é\nb""",
        "source": "s3://bucket/a b?x=1&y",
        "out": f"{Path('project').absolute()}/results",
        "extra": "two words",
        "empty": "",
        "count": 10,
    }
    for file in ["project/MLproject", f"file://{Path('project/MLproject').absolute()}"]:
        runs = [launch(name, {**values, "file": file}, run_name="n") for name in ["local", "yard"]]
        assert runs[1][1] == runs[0][1] != []
        assert summary(runs[1][0]) == summary(runs[0][0])


@pytest.mark.parametrize("is_shared", [True, False])
def test_paths_have_the_same_content(launch, mlflow, is_shared):
    paths = {
        "inside": "project/data.txt",
        "ignored": "project/ignored",
        "outside": "outside/it's a $file",
        "directory": "outside/tree",
        "link": "project/link",
        "empty": "outside/empty",
    }
    write({"project/data.txt": "1", "project/ignored/a": "2", "project/.yardignore": "ignored/"})
    write({paths["outside"]: "3", "outside/tree/a/.b": "4", "model/weights": "5"})
    Path("outside/empty").mkdir()
    Path("project/link").symlink_to("../outside/tree")
    with mlflow.start_run() as earlier:
        mlflow.log_artifacts("model", "model")
    paths["remote"] = f"runs:/{earlier.info.run_id}/model"
    reads = " ".join(f"--read {{{name}}}" for name in paths)
    project(f"python probe.py {reads} --read '{{inside}}'", dict.fromkeys(paths, "path"))
    local_run, local = launch("local", paths)
    config = {} if is_shared else hide("outside", "project")
    run, cluster = launch("yard", paths, config)
    assert json.loads(cluster[0]) == json.loads(local[0])
    assert run.data.params == local_run.data.params


def test_a_node_writes_to_a_shared_directory_but_ignores_another_at_its_path(launch):
    project("echo probe: $(cat {out}/a); echo new > {out}/b", {"out": "path"})
    write({"out/a": "mine"})
    launch("yard", {"out": "out"})
    assert Path("out/b").read_text() == "new\n"
    replace = f"{hide('out')['prepare']} && mkdir {Path('out').absolute()}"
    assert launch("yard", {"out": "out"}, {"prepare": replace})[1] == ["mine"]


def test_a_large_path_is_read_from_shared_storage(launch, mlflow, capfd):
    project("echo probe: $(wc -c < {data})", {"data": "path"})
    with open("large", "wb") as file:
        file.truncate(200 << 20)
    assert launch("yard", {"data": "large"})[1] == [str(200 << 20)]
    with mlflow.start_run() as earlier:
        mlflow.log_artifact("large")
    remote = {"data": f"runs:/{earlier.info.run_id}/large"}
    with pytest.raises(mlflow.exceptions.ExecutionException, match="--storage-dir"):
        launch("yard", remote)
    assert launch("yard", remote, storage_dir="downloads")[1] == [str(200 << 20)]
    with pytest.raises(mlflow.exceptions.ExecutionException, match="failed"):
        launch("yard", {"data": "large"}, hide("large"))
    assert "large for the parameter data on this node" in capfd.readouterr().err


@pytest.mark.parametrize(
    "parameters", [{"data": "missing"}, {"data": "/missing"}, {"source": "no-uri"}], ids=str
)
def test_an_invalid_parameter_fails_with_both_backends(launch, mlflow, parameters):
    project("true {data} {source}", {"data": "path", "source": "uri"})
    for backend in ["local", "yard"]:
        with pytest.raises(mlflow.exceptions.ExecutionException):
            launch(backend, {"data": "project", "source": "s3://a", **parameters})


@pytest.mark.parametrize("x, code", [(4, 0), (0, 1)])
def test_the_command_line_names_the_run_and_exits_as_the_run_does(mlflow, run, x, code):
    project("python train.py {x}", {"x": "float"})
    script = "import mlflow, sys\nmlflow.log_text('a', 'a.txt')\n"
    write({"project/train.py": script + "mlflow.log_metric('y', 1 / float(sys.argv[1]))"})
    command = f"mlflow run project --env-manager local --run-name 'my run' -P x={x}"
    run(command, code)
    output = run(f"""{command} --backend yard --backend-config '{{"cpus": 1}}'""", code)
    assert ("ZeroDivisionError" in output) == bool(code) and "warning:" not in output
    cluster, local = mlflow.search_runs(output_format="list")
    assert summary(cluster) == summary(local)
    assert Path(cluster.info.artifact_uri, "a.txt").exists()
    assert yard.job(cluster.data.tags["yard.job"]).state == ["Succeeded", "Failed"][code]


def test_the_command_line_continues_a_run_and_cancels_it_on_an_interrupt(mlflow):
    project("echo started; sleep 600")
    client = mlflow.MlflowClient()
    run_id = client.create_run(os.environ["MLFLOW_EXPERIMENT_ID"]).info.run_id
    command = f"mlflow run project --backend yard --run-name stopped --run-id {run_id}".split()
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as process:
        assert process.stdout.readline() == b"started\n"
        os.killpg(process.pid, signal.SIGINT)
    run = client.get_run(run_id)
    assert (process.returncode, run.info.status, run.info.run_name) == (1, "KILLED", "stopped")
    assert yard.job(run.data.tags["yard.job"]).state == "Cancelled"


def test_an_asynchronous_run_gets_its_status_without_a_wait(mlflow, run, until):
    project("sleep {seconds}; exit {code}", {"seconds": "float", "code": "float"})

    def start(seconds, code):
        parameters = {"seconds": seconds, "code": code}
        return mlflow.run("project", parameters=parameters, backend="yard", synchronous=False)

    def stored_status(run_id):
        return mlflow.get_run(run_id).info.status

    canceled = start(600, 0)
    until(lambda: canceled.get_status() == "RUNNING")
    canceled.cancel()
    assert canceled.get_status() == stored_status(canceled.run_id) == "KILLED"
    polled = start(0, 3)
    until(lambda: polled.get_status() == "FAILED")
    assert stored_status(polled.run_id) == "FAILED" and not polled.wait()
    call = (
        "mlflow.run('project', parameters=dict(seconds=1, code=0), backend='yard', synchronous=0)"
    )
    run(f'python -c "import mlflow; {call}"')
    abandoned = mlflow.search_runs(output_format="list")[0].info.run_id
    until(lambda: stored_status(abandoned) == "FINISHED")


@pytest.mark.parametrize("uri", ["sqlite:///store/runs.db", "runs", "file:runs"])
def test_a_relative_store_is_that_of_the_caller(mlflow, launch, monkeypatch, uri):
    monkeypatch.setenv("MLFLOW_TRACKING_URI", uri)
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    monkeypatch.delenv("MLFLOW_EXPERIMENT_ID")
    project("""python -c 'import mlflow; mlflow.log_metric("y", 2)' """)
    assert launch("yard", experiment_name="test")[0].data.metrics == {"y": 2}


def test_a_job_fails_on_a_node_that_does_not_share_the_store(mlflow, capfd):
    project("true")
    with pytest.raises(mlflow.exceptions.ExecutionException, match="failed"):
        mlflow.run("project", backend="yard", backend_config=hide("artifacts"))
    assert "the job cannot write to the run's artifacts" in capfd.readouterr().err


def test_settings_that_the_job_would_lack_are_refused(mlflow, monkeypatch):
    write({"project/MLproject": "docker_env: {image: a}\nentry_points: {main: {command: 'true'}}"})
    with pytest.raises(mlflow.exceptions.ExecutionException, match="cannot apply --docker-args"):
        mlflow.run("project", backend="yard", docker_args={"gpus": "all"}, synchronous=False)
    monkeypatch.setenv("MLFLOW_TRACKING_TOKEN", "hunter2")
    with pytest.raises(mlflow.exceptions.ExecutionException, match="MLFLOW_TRACKING_TOKEN"):
        mlflow.run("project", backend="yard", synchronous=False)


def test_a_password_reaches_the_job_only_as_a_secret(mlflow, launch, monkeypatch, run, until):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    store = os.environ["MLFLOW_TRACKING_URI"]
    command = [sys.executable, "-m", "uvicorn", f"--port={port}", "mlflow.server.fastapi_app:app"]
    settings = {"_MLFLOW_SERVER_FILE_STORE": store, "_MLFLOW_SERVER_ARTIFACT_ROOT": "artifacts"}

    def is_listening():
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", port)) == 0

    project("""python -c 'import mlflow; mlflow.log_metric("y", 2)' """)
    with subprocess.Popen(command, env={**os.environ, **settings}) as server:
        try:
            until(lambda: is_listening() or server.poll() is not None)
            uri = f"http://ann:hunter2@127.0.0.1:{port}"
            monkeypatch.setenv("MLFLOW_TRACKING_URI", uri)
            monkeypatch.setenv("MLFLOW_TRACKING_TOKEN", "hunter2")
            with pytest.raises(mlflow.exceptions.ExecutionException) as refusal:
                launch("yard")
            assert "hunter2" not in str(refusal.value)
            assert mlflow.search_runs(output_format="list") == []
            yard.secrets.set("mlflow-tracking-uri", uri)
            monkeypatch.delenv("MLFLOW_TRACKING_TOKEN")
            suggestion = json.loads(str(refusal.value).split("'")[-2])
            assert launch("yard", config=suggestion)[0].data.metrics == {"y": 2}
            assert "hunter2" not in run("yard show mlflow -o json")
        finally:
            server.terminate()


@pytest.mark.parametrize(
    "value, expected",
    [
        ("postgresql://ann:secret@db/runs", True),
        ("mysql+pymysql://ann:a%2Fb@db:3306/runs", True),
        ("postgresql://db/runs?user=ann&password=secret", True),
        ("mssql+pyodbc:///?odbc_connect=UID%3Dann%3BPWD%3Dsecret", True),
        ("https://token@tracking.example", True),
        ("postgresql://ann@db:5432/runs", False),
        ("https://tracking.example:5000/team@lab", False),
        ("sqlite:////home/ann@lab/runs.db", False),
    ],
)
def test_credentials_in_a_uri_are_recognized(value, expected):
    from yardwork._credentials import is_credential

    assert is_credential("MLFLOW_TRACKING_URI", value) == expected


VERSION = "{}.{}".format(*sys.version_info)
PRINT_VERSIONS = (
    "python -c 'import six, idna; print(\"probe:\", six.__version__, idna.__version__)'"
)
CONDA = {
    "channels": ["conda-forge"],
    "dependencies": [f"python={VERSION}", "pip", {"pip": ["six==1.15.0", "-r lists/more.txt"]}],
}
PYTHON = {
    "python": VERSION,
    "build_dependencies": ["wheel"],
    "dependencies": ["six==1.15.0", "-r lists/more.txt"],
}


@pytest.mark.parametrize(
    "settings, file, manager",
    [
        ({"python_env": "env/python.yaml"}, "env/python.yaml", None),
        ({}, "python_env.yaml", "uv"),
        ({"conda_env": "conda.yaml"}, "conda.yaml", None),
        ({}, "conda.yaml", "virtualenv"),
    ],
    ids=["python_env", "default python_env", "conda_env", "conda file without conda"],
)
def test_the_projects_packages_are_installed(launch, monkeypatch, settings, file, manager):
    project(PRINT_VERSIONS, **settings)
    environment = CONDA if "conda" in file else PYTHON
    write({f"project/{file}": json.dumps(environment), "project/lists/more.txt": "idna==3.4"})
    uses_conda = "conda_env" in settings
    run, printed = launch("yard", env_manager=manager)
    assert printed == ["1.15.0 3.4"]
    assert run.data.tags["mlflow.project.env"] == (
        "conda" if uses_conda else manager or "virtualenv"
    )
    # The local backend's other managers need pyenv or conda.
    if not uses_conda:
        monkeypatch.setenv("UV_PYTHON_DOWNLOADS", "never")
        monkeypatch.setenv("UV_SYSTEM_CERTS", "true")
        monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{sys.base_prefix}/bin")
        assert launch("local", env_manager="uv")[1] == printed


@pytest.mark.parametrize("manager", [None, "local"])
def test_without_an_environment_the_callers_applies(launch, manager):
    project("python -c 'import sys; print(\"probe:\", sys.prefix)'")
    if manager:
        write({"project/python_env.yaml": "dependencies: [./no-such-package]"})
    assert launch("yard", env_manager=manager)[1] == [sys.prefix]


def test_a_docker_env_has_its_image_variables_volumes_and_store(launch, mlflow, monkeypatch):
    image = build_image()
    volume = Path("volume").absolute()
    write({"volume/a": "mounted", "data": "uploaded"})
    monkeypatch.setenv("COPIED", "copied")
    docker = {"image": image, "environment": [["NEW", "new"], "COPIED"]}
    command = f"echo probe: $(cat /name {volume}/a {{data}}) $NEW $COPIED"
    command += ' && touch "$(echo $MLFLOW_TRACKING_URI | cut -c11-)-written"'
    project(command, {"data": "path"}, docker_env={**docker, "volumes": [f"{volume}:{volume}"]})
    run, printed = launch("yard", {"data": "data"}, {"shell": ["/bin/sh", "-c"]})
    assert printed == ["imagemounteduploaded new copied"]
    assert run.data.tags["mlflow.project.env"] == "docker"
    assert Path("store/runs.db-written").exists()
    project("true", docker_env={"image": image, "volumes": ["/a:/b"]})
    with pytest.raises(mlflow.exceptions.ExecutionException, match="cannot mount /a:/b"):
        launch("yard")


def build_image():
    """An image with BusyBox, in the format of `docker save`."""
    write({"root/name": "image"})
    busybox = shutil.which("busybox")
    libraries = subprocess.run(["ldd", busybox], capture_output=True, text=True, check=False)
    for library in [word for word in libraries.stdout.split() if word.startswith("/")]:
        Path(f"root{library}").parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(library, f"root{library}")
    Path("root/bin").mkdir()
    for name in ["sh", "cat", "cut", "tar", "touch"]:
        shutil.copy(busybox, f"root/bin/{name}")
    with tarfile.open("layer.tar", "w") as layer:
        layer.add("root", ".")
    digest = hashlib.sha256(Path("layer.tar").read_bytes()).hexdigest()
    architecture = {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine]
    layers = {"type": "layers", "diff_ids": [f"sha256:{digest}"]}
    config = {"architecture": architecture, "os": "linux", "rootfs": layers, "config": {}}
    config_file = hashlib.sha256(json.dumps(config).encode()).hexdigest() + ".json"
    manifest = [{"Config": config_file, "RepoTags": ["test:1"], "Layers": ["layer.tar"]}]
    write({config_file: json.dumps(config), "manifest.json": json.dumps(manifest)})
    with tarfile.open("image.tar", "w") as image:
        for name in ["manifest.json", config_file, "layer.tar"]:
            image.add(name)
    return f"docker-archive:{Path('image.tar').absolute()}"
