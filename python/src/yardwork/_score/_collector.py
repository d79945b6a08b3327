"""The worker of the job that `partial_results` submits. It scores nothing."""

from __future__ import annotations

import json
import sys

# The result of an item that no earlier job has finished. No stored result has this form.
MISSING = {"$notes": None}


def main() -> None:
    for line in sys.stdin.buffer:
        request = json.loads(line)
        results = [MISSING] * len(request["items"])
        print(json.dumps({"id": request["id"], "results": results}), flush=True)
