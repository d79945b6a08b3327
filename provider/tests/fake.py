"""What the fake clouds share: a server on loopback, injected faults, and delayed effects."""

import json
import platform
import random
import re
import secrets
import threading
import time
import traceback
from collections import Counter
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
# In seconds: how long an operation takes, or a new VM is invisible.
LAG = 0.2
# "lost" is a reply that is lost after the call has taken effect. "proxy" is the page of a proxy.
FAULTS = "throttle", "server", "lost", "proxy"
CREATE_FAULTS = "lost", "capacity", "late capacity", "quota"


class Reply(Exception):
    def __init__(self, body="", status=200, **headers):
        is_text = isinstance(body, str)
        self.body = (body if is_text else json.dumps(body)).encode(errors="surrogateescape")
        self.status = status
        self.headers = {"Content_Type": "text/xml" if is_text else "application/json"} | headers


class Handler(BaseHTTPRequestHandler):
    def serve(self):
        url, size = urlsplit(self.path), int(self.headers.get("Content-Length", 0))
        self.route, self.query = url.path, dict(parse_qsl(url.query))
        data = self.rfile.read(size)
        self.body, self.fault = data.decode(errors="surrogateescape"), None
        if len(data) < size or not self.headers:
            return
        self.form = dict(parse_qsl(self.body, keep_blank_values=True))
        reply = self.server.cloud.respond(self)
        if self.fault != "lost":
            with suppress(ConnectionError):
                self.send_response(reply.status)
                for name, value in (reply.headers | {"Content_Length": len(reply.body)}).items():
                    self.send_header(name.replace("_", "-"), str(value))
                self.end_headers()
                self.wfile.write(reply.body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve

    def log_message(self, *_):
        pass


class Server(ThreadingHTTPServer):
    request_queue_size = 128


class Fake:
    """A failed assertion in a subclass is a request that violates the cloud's specification."""

    def __init__(self, directory):
        self.directory, self.lock, self.timers = directory, threading.RLock(), []
        self.violations, self.requests, self.create_times, self.tokens = [], [], [], set()
        self.created, self.injected = Counter(), Counter()
        # Faults for the next create calls, and the share of all calls that get a random one.
        self.planned, self.fault_rate, self.random = [], 0, random.Random(1)
        self.retry_after, self.quota, self.is_behind_proxy = 1, 10_000, False
        self.boots = True
        # A free or trial account.
        self.is_trial = False
        # What the VM of `yard provider test` reports.
        self.report = {
            "python": "3.10.12",
            "glibc": "2.99",
            "architecture": platform.machine(),
            "has_useradd": True,
            "gpus": {"pci_count": 8, "usable_count": 8, "model": "H100", "driver": "570.1"},
            "local_disks": "local disks are not used: this VM has none",
            "outbound": [],
            "coordinators": [],
        }
        self.server = Server(("127.0.0.1", 0), Handler)
        self.server.cloud, self.url = self, f"http://127.0.0.1:{self.server.server_port}"
        threading.Thread(target=self.server.serve_forever, args=[0.05], daemon=True).start()

    def stop(self):
        self.server.shutdown()
        self.server.server_close()

    def config(self, metadata=False, **settings):
        base = {"endpoint": self.url, "visibility_ms": 400, "list_interval_ms": 3000}
        role = {"credentials": self.role, "metadata_endpoint": self.url}
        settings = base | (role if metadata else self.keys) | self.settings | settings
        lines = "".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items())
        # The agent of a VM in QEMU asks this server for eviction notices.
        agent = f'cloud_endpoint = "10.0.2.2:{self.server.server_port}"'
        return f'driver = "{self.name}"\nfirst_boot.agent_toml = {agent!r}\n[{self.name}]\n{lines}'

    def secret_file(self, text):
        path = self.directory / "secret"
        path.touch(0o600)
        path.write_text(text)
        return str(path)

    def token(self, lifetime=3600):
        self.tokens.add(f"Bearer {(token := secrets.token_hex())}")
        return {"access_token": token, "expires_in": lifetime, "token_type": "Bearer"}

    def console(self) -> str:
        """The console of the newest VM. If it boots, it prints its marker and its report."""
        data = self.user_data(self.requests[-1]) if self.boots else ""
        lines = ["console output", *re.findall(r"final_message: (.*)", data)]
        if "report.py" in data and self.report:
            lines.append(f"yard: report {json.dumps(self.report)}")
        return "\n".join(lines)

    def later(self, effect):
        self.timers.append((time.monotonic() + LAG, effect))

    def settle(self):
        while self.timers and self.timers[0][0] <= time.monotonic():
            self.timers.pop(0)[1]()

    def respond(self, request):
        with self.lock:
            try:
                self.settle()
                return Reply(self.handle(request))
            except Reply as reply:
                return reply
            except Exception:  # noqa: BLE001 - the test fails at its end
                self.violations.append(f"{request.requestline}\n{traceback.format_exc()}")
                print(self.violations[-1])
                return Reply("", 400)

    def inject(self, request, is_create):
        self.create_times += [time.monotonic()] * is_create
        if self.is_behind_proxy:
            request.fault = "proxy"
        elif is_create and self.planned:
            request.fault = self.planned.pop(0)
        elif self.random.random() < self.fault_rate * (1 + 4 * is_create):
            request.fault = self.random.choice(FAULTS + CREATE_FAULTS * is_create)
        self.injected[request.fault] += 1
        if request.fault == "proxy":
            raise Reply("<html><body>Hello</body></html>", (200, 404)[self.injected["proxy"] % 2])
        if request.fault in ("throttle", "server"):
            reply = self.error(*self.errors[request.fault])
            reply.headers |= (
                {"Retry_After": self.retry_after} if request.fault == "throttle" else {}
            )
            raise reply

    def running(self):
        """The names of the VMs that run."""
        with self.lock:
            self.settle()
            return sorted(self.list_running())

    def resources(self):
        """Every VM, disk, NIC and address that exists."""
        with self.lock:
            return sorted(self.list_resources())
