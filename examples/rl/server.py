"""An inference server: samples actions from a policy, whose weights the trainer replaces."""

import json
import math
import os
import random
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import ClassVar


class Handler(BaseHTTPRequestHandler):
    logits: ClassVar[list[float]] = []

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == "/weights":
            Handler.logits = request["logits"]
            self.reply([])
        else:
            weights = [math.exp(logit) for logit in Handler.logits]
            self.reply(random.choices(range(len(weights)), weights, k=request["count"]))

    def reply(self, actions: list[int]) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(actions).encode())

    def log_message(self, format: str, *args: object) -> None:
        """Logs no requests."""


def main() -> None:
    random.seed(0)
    # Each step gets the address of its first node, and a port that is free there.
    host, port = os.environ["YARD_MASTER_ADDR"], int(os.environ["YARD_MASTER_PORT"])
    server = HTTPServer((host, port), Handler)
    print(f"http://{host}:{port}", flush=True)
    server.serve_forever()


if __name__ == "__main__":
    main()
