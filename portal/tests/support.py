"""Processes and servers for the tests. Everything listens on loopback."""

import json
import os
import shlex
import socket
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

import requests

HERE = Path(__file__).parent
TARGET = HERE.parents[1] / "target"
YARD = os.environ["YARD_BIN"]


def environment(user):
    """Each user other than the admin has a configuration directory of their own."""
    return os.environ | ({"XDG_CONFIG_HOME": str(Path.home() / user)} if user else {})


def yard(line, user=None, code=0, stdin=None, env=None):
    ran = subprocess.run(
        [YARD, *shlex.split(line)],
        env=environment(user) | (env or {}),
        input=stdin,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert ran.returncode == code, ran.stdout + ran.stderr
    return (ran.stderr if code else ran.stdout).strip()


def shown(line):
    return json.loads(yard(f"{line} -o json"))


def submit(name, command, user=None, gpus=0, **fields):
    resources = {"cpus": 0.1, "memory": "256MiB", "gpus": gpus}
    spec = {"name": name, "command": command, "resources": resources, "pool": "default"}
    return yard("submit -", user, stdin=json.dumps(spec | fields))


def coordinator():
    return shown("cluster status")["members"][0]["address"]


def add_user(name, role):
    yard(f"user add {name} {role}")
    yard(f"login {coordinator()} -", name, stdin=yard(f"user invite {name}"))


def until(condition):
    deadline = time.monotonic() + 60
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return result


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def listens(port):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def secret_file(name, text):
    path = Path.home() / name
    path.touch(0o600)
    path.write_text(text + "\n")
    return path


@contextmanager
def running(*words, **options):
    with subprocess.Popen(words, text=True, **options) as process:
        try:
            yield process
        finally:
            process.kill()


class Api:
    def __init__(self, url, token, verify=True):
        self.url, self.token, self.verify = url, token, verify

    def __call__(self, path, body=None, status=200):
        headers = {"Authorization": f"Bearer {self.token}"}
        method, url = "GET" if body is None else "POST", f"{self.url}api/v1/{path}"
        response = requests.request(
            method, url, json=body, headers=headers, verify=self.verify, timeout=60
        )
        assert response.status_code == status, response.text
        return response.json() if "json" in response.headers["content-type"] else response


@contextmanager
def shared_portal(settings="", port=None, url=None, log=None):
    """Runs an instance of the service until it is killed. Yields its URL and its certificate."""
    port = port or free_port()
    url, directory = url or f"https://127.0.0.1:{port}/", Path.home() / f"portal-{port}"
    config, token = Path(f"{directory}.toml"), f"{directory}.token"
    config.write_text(
        f'url = "{url}"\nlisten = "127.0.0.1:{port}"\ndirectory = "{directory}"\n{settings}'
    )
    yard(f"service token web --token-file {token}")
    with running(
        YARD,
        "portal",
        "--config",
        config,
        "--server",
        coordinator(),
        "--token-file",
        token,
        stderr=log,
    ):
        until(lambda: url in yard("service ls -o json"))
        yield url, str(directory / "127.0.0.1.crt")


def sign_in(page, user=None):
    link = yard("portal link", user)
    page.goto(link)
    page.get_by_role("button", name="Sign in").click()
    page.get_by_role("heading", name="Overview").wait_for()
    return link
