"""The REST API, and the checks of every request."""

import json
import os
import re
import socket
import subprocess
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import requests
from support import HERE, TARGET, Api, shown, submit, yard


def test_reads_equal_the_json_of_the_cli(ui, scene):
    job = scene.finished
    assert ui(f"jobs/{scene.failed}") == shown(f"show {scene.failed}")
    assert ui(f"jobs/{job}/why") == shown(f"why {job}")
    assert ui("user") == shown("user show")
    for path, command in {
        "jobs?q=BASELINE": f"ls {job}",
        f"jobs/{job}/attempts": f"show {job} --attempts",
        f"jobs/{job}/metrics": f"metrics {job}",
        f"jobs/{scene.search}/trials": f"results {scene.search}",
        "experiments": "experiment ls",
    }.items():
        assert ui(path) == shown(command) | {"next": "", "warnings": []}
    assert "step 300/300" in ui(f"jobs/{job}/logs?tail=1").text
    first = ui("jobs?limit=1")
    assert (
        ui(f"jobs?limit=1&after={first['next']}")["items"][0]["id"] == first["items"][0]["id"] - 1
    )


def test_submission_is_idempotent_and_errors_name_the_field(ui):
    body = {"spec": {"command": "true", "hold": True}, "request_id": "once"}
    [job] = ui("jobs", body)["job_ids"]
    assert ui("jobs", body)["job_ids"] == [job]
    ui(f"jobs/{job}/cancel", {})
    assert ui("jobs", {"spec": "command: a\ncode: ."}, 400)["problems"][0]["line"] == 2
    assert (
        "array.each" in ui("jobs", {"spec": "command: a\narray: {each: train.py}"}, 400)["message"]
    )
    assert "dry_run" in ui("jobs?dry_run=true", body, 400)["message"]
    assert "limit" in ui("jobs?limit=many", status=400)["message"]
    ui("jobs/999999", status=404)


def test_one_task_is_not_presented_as_the_whole_array(ui):
    job = yard("submit --array 3,7 --outputs m -- 'echo $YARD_TASK_INDEX >$YARD_OUTPUT_M/f'")
    yard(f"wait {job}")
    for path in "download", "files", "logs":
        assert "task=" in ui(f"jobs/{job}/{path}", status=400)["fix"]
    assert ui(f"jobs/{job}/download?task=7&path=m/f").text == "7\n"
    ui(f"jobs/{job}/metrics?task=5", status=404)
    headers = {"Authorization": f"Bearer {ui.token}"}
    page = requests.get(f"{ui.url}jobs/{job}/outputs", headers=headers, timeout=60).text
    assert "Task 3" in page and "download?task=3" in page


@pytest.mark.parametrize("expectation", ["", "Expect: 100-continue\r\n"])
def test_a_huge_request_is_refused_from_its_header(ui, expectation):
    url = urlsplit(ui.url)
    with socket.create_connection((url.hostname, url.port), timeout=10) as connection:
        connection.sendall(
            f"POST /api/v1/jobs HTTP/1.1\r\nHost: {url.netloc}\r\n{expectation}"
            f"Authorization: Bearer {ui.token}\r\nContent-Length: 5000000000\r\n\r\n".encode()
        )
        response = connection.makefile().read()
    assert response.startswith("HTTP/1.1 413") and "up to 1MiB" in response


def test_foreign_requests_are_refused(ui, ui_home):
    Api(ui.url, "wrong")("jobs", status=401)
    job, browser = submit("protected", "true", hold=True), requests.Session()
    assert browser.get(ui.url).status_code == 401
    assert (
        "script-src 'self'"
        in browser.get(f"{ui.url}?token={ui.token}").headers["content-security-policy"]
    )
    for headers in {}, {"Origin": "http://127.0.0.1:1"}, {"Sec-Fetch-Site": "same-site"}:
        for path in f"jobs/{job}/cancel", f"api/v1/jobs/{job}/cancel", "logout":
            assert browser.post(ui_home + path, headers=headers).status_code == 403
    assert shown(f"show {job}")["state"] == "Queued"
    for host, status in ("rebound.example", 421), ("localhost:9999", 200):
        headers = {"Host": host, "Authorization": f"Bearer {ui.token}"}
        assert browser.get(ui.url, headers=headers).status_code == status
    yard(f"cancel {job}")


def test_the_cookie_of_yard_ui_is_useless_elsewhere(ui: Api) -> None:
    browser = requests.Session()
    home = browser.get(f"{ui.url}?token={ui.token}").url
    [cookie] = browser.cookies
    other_port = browser.prepare_request(requests.Request("GET", "http://127.0.0.1:1/lab"))
    assert "Cookie" not in other_port.headers
    for base in ui.url, home:
        Api(base, cookie.value)("user", status=401)
    Api(ui.url, ui.token)("user")
    assert requests.get(home, cookies={cookie.name: ui.token}, timeout=60).status_code == 401

    # Without the path, the cookie is not accepted, and no response reveals the path.
    headers = {"Cookie": f"{cookie.name}={cookie.value}", "Sec-Fetch-Site": "same-origin"}
    for method, path, status in [
        ("GET", "", 401),
        ("GET", "?token=wrong", 401),
        ("GET", "ui-0123/jobs", 401),
        ("GET", "home/jobs", 404),
        ("GET", "api/v1/openapi.json", 200),
        ("POST", "login", 401),
        ("POST", "logout", 303),
    ]:
        response = requests.request(
            method, ui.url + path, headers=headers, allow_redirects=False, timeout=60
        )
        assert response.status_code == status, path
        assert cookie.path not in f"{response.headers}{response.text}", path
    assert browser.get(home).headers["referrer-policy"] == "same-origin"
    bookmark = browser.post(
        f"{ui.url}login", {"token": ui.token, "next": "nodes"}, headers=headers | {"Cookie": None}
    )
    assert (bookmark.url, bookmark.status_code) == (f"{home}nodes", 200)


@pytest.mark.slow
def test_a_generated_client_has_our_type_names_and_runs_a_job(ui, tmp_path):
    tools, package = TARGET / "generator/bin", tmp_path / "trainyard_client"
    generate = [tools / "openapi-python-client", "generate", "--fail-on-warning", "--meta=none"]
    subprocess.run(
        [*generate, f"--url={ui.url}api/v1/openapi.json", f"--output-path={package}"],
        env=os.environ | {"PATH": f"{tools}:{os.environ['PATH']}"},
        check=True,
    )
    sources = "".join(path.read_text() for path in package.glob("models/*.py"))
    class_names = set(re.findall(r"^class (\w+)", sources, re.MULTILINE))
    assert not class_names - set(ui("openapi.json")["components"]["schemas"])
    subprocess.run(
        [tools / "python", HERE / "generated_client.py", f"{ui.url}api/v1"],
        env=os.environ | {"PYTHONPATH": str(tmp_path)},
        input=ui.token.encode(),
        check=True,
    )


@pytest.mark.slow
def test_schemathesis_finds_no_server_error_and_no_undocumented_response(ui, scene):
    checks = "not_a_server_error,content_type_conformance,response_schema_conformance,ignored_auth"
    # With the schema of a job, the fuzzer would submit valid jobs with random commands and images.
    document = ui("openapi.json")
    document["components"]["schemas"]["JobSpec"] = {"type": "object"}
    Path("openapi.json").write_text(json.dumps(document))

    def run(parameters, *options):
        # A followed log of a running job does not end.
        Path("schemathesis.toml").write_text(f'[parameters]\n"query.follow" = false\n{parameters}')
        words = [
            "schemathesis",
            "run",
            "openapi.json",
            f"--url={ui.url}api/v1",
            "--checks",
            checks,
            "--seed=1",
        ]
        subprocess.run([*words, "-H", f"Authorization: Bearer {ui.token}", *options], check=True)

    for job in vars(scene).values():
        run(
            f'"path.id" = {job}\n"path.name" = "n1"',
            "--include-method=GET",
            "--phases=fuzzing",
            "--max-examples=10",
        )
    run('"path.name" = "n6"', "--max-examples=100", "--phases=examples,coverage,fuzzing")
