"""A small OpenID provider on loopback, which signs any claims with RS256."""

import base64
import json
import subprocess
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def openssl(*words: str | Path, stdin: bytes = b"") -> bytes:
    return subprocess.run(["openssl", *words], input=stdin, capture_output=True, check=True).stdout


class MockProvider(ThreadingHTTPServer):
    """An authorization code is the JSON of the claims that its ID token will have."""

    def __init__(self, key: Path) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        # Like Auth0, it has a final slash that configurations omit.
        self.issuer = f"{self.url}/"
        self.key = key
        openssl("genrsa", "-out", key, "2048")
        modulus = openssl("rsa", "-in", key, "-noout", "-modulus").decode().split("=")[1]
        self.public_key = {"kty": "RSA", "n": encode(bytes.fromhex(modulus)), "e": "AQAB"}
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def id_token(self, claims: dict) -> str:
        now = int(time.time())
        claims = {"iss": self.issuer, "aud": "yard", "iat": now, "exp": now + 300} | claims
        text = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": "RS256"}, claims))
        return (
            f"{text}.{encode(openssl('dgst', '-sha256', '-sign', self.key, stdin=text.encode()))}"
        )


class Handler(BaseHTTPRequestHandler):
    server: MockProvider

    def do_GET(self) -> None:
        url = self.server.url
        discovery = {
            "issuer": self.server.issuer,
            "authorization_endpoint": f"{url}/authorize",
            "token_endpoint": f"{url}/token",
            "jwks_uri": f"{url}/keys",
        }
        self.answer({"keys": [self.server.public_key]} if self.path == "/keys" else discovery)

    def do_POST(self) -> None:
        form = dict(parse_qsl(self.rfile.read(int(self.headers["content-length"])).decode()))
        self.answer(
            {"access_token": "a", "id_token": self.server.id_token(json.loads(form["code"]))}
        )

    def answer(self, body: dict) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_: object) -> None:
        pass
