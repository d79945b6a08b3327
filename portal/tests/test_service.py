"""`yard portal`: links, tokens, permissions, notifications, and a reverse proxy."""

import base64
import json
import queue
import socket
import threading
import time
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from playwright.sync_api import expect
from standardwebhooks import Webhook
from support import (
    Api,
    add_user,
    free_port,
    listens,
    running,
    secret_file,
    shared_portal,
    sign_in,
    submit,
    until,
    yard,
)

SECRET = base64.b64encode(b"a signing secret for these tests").decode()


def test_each_user_has_only_their_own_permissions(guest):
    own, foreign = (submit(f"of-{user}", "true", user, hold=True) for user in ("ann", "ben"))
    add_user("vic", "--role viewer --workspace vision")
    with shared_portal() as (url, certificate):
        link = sign_in(guest, "vic")
        assert guest.goto(f"{url}jobs/{foreign}").status == 404
        guest.goto(f"{url}jobs/{own}")
        expect(guest.locator("h1")).to_have_text("of-ann")
        expect(guest.locator("main button")).to_have_count(0)
        api = Api(url, yard("portal token", "vic"), certificate)
        assert {job["workspace"] for job in api("jobs")["items"]} == {"vision"}
        for action in f"jobs/{own}/cancel", "nodes/n1/drain":
            api(action, {}, 403)
        assert "cannot create a session" in yard(
            "portal link", code=77, env={"YARD_CREDENTIAL": api.token}
        )
        guest.goto(link)
        guest.get_by_role("button", name="Sign in").click()
        expect(guest.locator("main")).to_contain_text("already used")

        guest.goto(url)
        expect(guest.locator("h1")).to_have_text("Overview")
        yard("user disable vic")
        expect(guest.locator("h1")).to_have_text("Sign in to Trainyard")
        yard("user enable vic")
        api("jobs", status=401)

        sign_in(guest, "ann")
        cookies = guest.context.cookies()
        guest.get_by_role("button", name="Sign out").click()
        # A live update may find the session gone and reload the page before the redirect arrives.
        expect(guest.locator("h1")).to_have_text("Sign in to Trainyard")
        guest.context.add_cookies(cookies)
        assert guest.goto(url).status == 401


@pytest.fixture
def receiver():
    received, statuses = queue.Queue(), {"/flaky": [503], "/moved": [307]}

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["content-length"]))
            received.put((self.path, dict(self.headers), body, time.monotonic()))
            self.send_response((statuses.get(self.path) or [200]).pop())
            self.send_header("Location", "/elsewhere")
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}", received
        server.shutdown()


def test_notifications_are_signed_retried_limited_and_survive_the_portal(receiver):
    address, received = receiver
    settings = f"""[webhooks]
        flaky = {{ url = "{address}/flaky", secret_file = "{secret_file("hook", SECRET)}" }}
        moved = {{ url = "{address}/moved", format = "slack" }}
        chat = {{ url = "{address}/chat", format = "slack", workspaces = ["vision"] }}"""
    with shared_portal(settings) as (url, _):
        to_chat = "submit --set 'notify=[{on: [ended], webhook: chat}]' -- true"
        until(lambda: "use one of: flaky, moved" in yard(to_chat, "ben", code=1))
        job = submit(
            "fails", "exit 3", retry="none", notify=[{"on": ["failed"], "webhook": "flaky"}]
        )
        (_, first, _, _), (_, headers, body, _) = received.get(timeout=60), received.get(timeout=60)
        event = Webhook(SECRET).verify(body, headers)
        assert (event["type"], event["data"]["url"]) == ("job.failed", f"{url}jobs/{job}")
        failure = event["data"]["failure"]
        assert failure["logs_url"] == f"{url}jobs/{job}/logs" and "stderr" in failure["hint"]
        assert first["webhook-id"] == headers["webhook-id"]

        job = submit("moved", "true", notify=[{"on": ["ended"], "webhook": "moved"}])
        until(
            lambda: "did not receive the event `succeeded`: HTTP status 307" in yard(f"show {job}")
        )
        assert received.get(timeout=60)[0] == "/moved" and received.empty()

    job = submit("late", "true", "ann", notify=[{"on": ["started", "ended"], "webhook": "chat"}])
    yard(f"wait {job}")
    until(lambda: "the portal service is not connected" in yard(f"why {job}"))
    with shared_portal(settings) as (url, _):
        started, ended = received.get(timeout=60), received.get(timeout=60)
        assert json.loads(ended[2]) == {
            "text": f"<{url}jobs/{job}|Job {job} (late)> of ann succeeded"
        }
        assert ended[3] - started[3] >= 1

        # One start for each job, however short its tasks are.
        notify = [{"on": ["started", "ended"], "webhook": "chat"}]
        submit("short", "true", "ann", notify=notify, array="0-5%1")
        events = [json.loads(received.get(timeout=60)[2])["text"].split()[-1] for _ in range(2)]
        assert events == ["started", "succeeded"]


HANGING_PROGRAM = """import os, threading
def load_batch(): os.read(os.pipe()[0], 1)
def exchange(): threading.Event().wait()
threading.Thread(target=exchange, name="<b>pin</b>", daemon=True).start()
load_batch() if os.environ["YARD_RANK"] == "1" else exchange()
"""


def test_a_hang_names_its_rank_in_pages_and_notifications(receiver, guest):
    address, received = receiver
    add_user("vera", "--role viewer --workspace vision")
    with shared_portal(f'[webhooks]\nhang = {{ url = "{address}/hang", format = "slack" }}') as (
        url,
        certificate,
    ):
        to_hook = "submit --set 'notify=[{on: [ended], webhook: unknown}]' -- true"
        until(lambda: "use one of: hang" in yard(to_hook, "ann", code=1))
        job = submit(
            "hangs",
            ["python3", "-c", HANGING_PROGRAM],
            "ann",
            ranks_per_node=3,
            stall={"warn": "2s"},
            notify=[{"on": ["stalled"], "webhook": "hang"}],
        )
        # The first notification may precede the probe that finds the rank.
        culprit = "rank 1 on n"
        while culprit not in (text := json.loads(received.get(timeout=60)[2])["text"]):
            assert text.endswith("stalled")
        assert "in load_batch at &lt;string&gt;:2" in text

        sign_in(guest, "ann")
        for path in "", "jobs", f"jobs/{job}":
            guest.goto(url + path)
            expect(guest.locator("main")).to_contain_text("in load_batch at <string>:2")
        expect(guest.locator("#stacks")).to_contain_text("thread <b>pin</b> of process")
        owner_api = Api(url, yard("portal token", "ann"), certificate)
        assert owner_api(f"jobs/{job}/stacks")["culprit"]["rank"] == 1

        sign_in(guest, "vera")
        guest.goto(f"{url}jobs/{job}")
        expect(guest.locator("main")).to_contain_text(culprit)
        expect(guest.locator("#stacks")).to_have_count(0)
        Api(url, yard("portal token", "vera"), certificate)(f"jobs/{job}/stacks", status=403)
        yard(f"cancel {job}")


def test_one_address_cannot_take_all_connections() -> None:
    port = free_port()

    def connect(source: str) -> socket.socket:
        return socket.create_connection(("127.0.0.1", port), 60, (source, 0))

    def is_served(client: socket.socket) -> bool:
        with suppress(ConnectionError):
            client.sendall(b"GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n")
            return client.recv(100).startswith(b"HTTP/1.1 200")
        return False

    with shared_portal("tls = false", port, f"http://127.0.0.1:{port}/"):
        # 127.0.0.1 is the reverse proxy.
        for source, served in ("127.0.0.2", 256), ("127.0.0.1", 257):
            with ExitStack() as clients:
                answers = [is_served(clients.enter_context(connect(source))) for _ in range(257)]
                assert sum(answers) == served
                assert is_served(clients.enter_context(connect("127.0.0.3")))


def test_the_installer_writes_a_unit_and_a_valid_configuration(tmp_path):
    (tmp_path / "etc").mkdir()
    for name in "passwd", "group":
        (tmp_path / "etc" / name).touch()
    yard(f"portal install --root {tmp_path} --url https://head:8443 --server head:7100")
    unit = (tmp_path / "etc/systemd/system/yard-portal.service").read_text()
    assert "portal --config /etc/yard/portal.toml" in unit and "User=yard-portal" in unit
    assert "conflicts" in yard(f"portal install --root {tmp_path} --url https://other", code=64)


@pytest.mark.slow
@pytest.mark.parametrize("strips_prefix", ["", "/"])
def test_behind_nginx_with_a_path_prefix(page, tmp_path, strips_prefix):
    front, back, config = free_port(), free_port(), tmp_path / "nginx.conf"
    config.write_text(f"""daemon off; master_process off; pid nginx.pid; events {{}}
        http {{ access_log off; server {{ listen 127.0.0.1:{front};
        location /ml/yard/ {{ proxy_pass http://127.0.0.1:{back}{strips_prefix}; }} }} }}""")
    url = f"http://127.0.0.1:{front}/ml/yard/"
    with (
        running("nginx", "-e", "stderr", "-p", tmp_path, "-c", config),
        shared_portal("tls = false", back, url),
    ):
        until(lambda: listens(front))
        sign_in(page)
        page.get_by_role("link", name="New job").click()
        page.get_by_label("Command").fill("sleep 1")
        page.get_by_role("button", name="Submit job").click()
        expect(page.locator("#title")).to_contain_text("Succeeded")
        assert page.url.startswith(f"{url}jobs/")
        page.close()
