"""An S3 server over TLS for one bucket, which ignores signatures. Usage: fake_s3.py CERT KEY"""

import re
import ssl
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, unquote, urlsplit

objects: dict[str, bytes] = {}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def key(self) -> str:
        return "/".join(unquote(urlsplit(self.path).path).split("/")[2:])

    def body(self) -> bytes:
        return self.rfile.read(int(self.headers.get("Content-Length", 0)))

    def respond(self, data: bytes, status: int = 200) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        self.send_header("ETag", '"1"')
        self.send_header("Last-Modified", self.date_time_string())
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(data)

    def do_PUT(self) -> None:
        objects[self.key()] = self.body()
        self.respond(b"")

    def do_GET(self) -> None:
        if self.key():
            self.respond(objects.get(self.key(), b""), 200 if self.key() in objects else 404)
            return
        (prefix,) = parse_qs(urlsplit(self.path).query).get("prefix", [""])
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        entries = "".join(
            f"<Contents><Key>{key}</Key><Size>{len(data)}</Size>"
            f"<LastModified>{now}</LastModified></Contents>"
            for key, data in sorted(objects.items())
            if key.startswith(prefix)
        )
        self.respond(f"<ListBucketResult>{entries}</ListBucketResult>".encode())

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_POST(self) -> None:
        """Deletes objects."""
        keys = re.findall("<Key>(.*?)</Key>", self.body().decode())
        for key in keys:
            objects.pop(key, None)
        entries = "".join(f"<Deleted><Key>{key}</Key></Deleted>" for key in keys)
        self.respond(f"<DeleteResult>{entries}</DeleteResult>".encode())


if __name__ == "__main__":
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(sys.argv[1], sys.argv[2])
    server = ThreadingHTTPServer(("", 9000), Handler)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    server.serve_forever()
