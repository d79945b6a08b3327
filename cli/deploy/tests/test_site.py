"""A site whose package index has a private CA, and is reachable only through a proxy."""

from pathlib import Path

import pytest
from lab import Lab, wait_until

UV = Path(__file__).parents[3] / "target/uv/bin/uv"

CREATE_CERTIFICATES = """\
cd /srv
new="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1"
$new -subj /CN=site -keyout ca.key -out ca.pem
$new -subj /CN=index -keyout index.key -out index.pem -CA ca.pem -CAkey ca.key \
    -addext subjectAltName=DNS:index.invalid -addext basicConstraints=CA:FALSE
cat ca.pem"""

# Answers each CONNECT itself, as an index with one package.
PROXY = """\
import http.server, os, ssl, zipfile
os.makedirs("simple/tiny")
with zipfile.ZipFile("simple/tiny/tiny-1-py3-none-any.whl", "w") as wheel:
    wheel.writestr("tiny.py", "print('tiny is installed')")
    wheel.writestr("tiny-1.dist-info/METADATA", "Metadata-Version: 2.1\\nName: tiny\\nVersion: 1")
    wheel.writestr("tiny-1.dist-info/WHEEL", "Wheel-Version: 1.0\\nRoot-Is-Purelib: true\\n")
    wheel.writestr("tiny-1.dist-info/RECORD", "")
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("index.pem", "index.key")
class Proxy(http.server.BaseHTTPRequestHandler):
    def do_CONNECT(self):
        self.send_response(200)
        self.end_headers()
        with context.wrap_socket(self.connection, server_side=True) as tunnel:
            http.server.SimpleHTTPRequestHandler(tunnel, self.client_address, self.server)
http.server.ThreadingHTTPServer(("", 3128), Proxy).serve_forever()
"""


@pytest.mark.slow
def test_a_proxy_and_a_ca_reach_package_installs_and_can_be_removed(lab: Lab) -> None:
    lab.up("n1")
    url = f"http://{lab.address('n1')}:3128"
    lab.put("n1", UV, "/usr/local/bin/uv")
    lab.write(lab.root("n1", CREATE_CERTIFICATES), "ca.pem")
    lab.root("n1", "cd /srv; cat >proxy.py; systemd-run --same-dir python3 proxy.py", PROXY)
    wait_until("the proxy listens", lambda: lab.root("n1", "ss -Hltn sport 3128"))
    lab.root("n1", f"echo https_proxy={url} >>/etc/environment")
    packages = "{ index: 'https://index.invalid/simple' }"
    hosts = f"hosts: [ubuntu@n1]\nagent: {{ config: {{ packages: {packages} }} }}\n"
    lab.write(hosts)
    assert "/etc/environment sets a proxy" in lab.deploy("--dry-run")

    site = f"proxy: {url}\nca_file: ca.pem"
    lab.write(hosts + site)
    assert "/etc/environment" not in lab.deploy()
    lab.laptop("mkdir job; echo tiny >job/requirements.txt")
    run = "timeout 120 yard run --code . --python requirements.txt -- python -c 'import tiny'"
    assert "tiny is installed" in lab.laptop(f"cd job; {run}")
    assert "nothing needs to change" in lab.deploy("--dry-run")

    def is_ca_trusted() -> bool:
        return "OK" in lab.root("n1", "openssl verify /srv/index.pem || true")

    assert is_ca_trusted()
    lab.write(hosts + "proxy: none")
    lab.deploy()
    assert not is_ca_trusted()
    for pid in lab.daemons("n1").values():
        assert "proxy" not in lab.root("n1", f"cat /proc/{pid}/environ")
    assert [line for line in lab.files("n1") if "site.env" in line or "service.d" in line] == []
