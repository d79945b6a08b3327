"""A batch scoring worker: loads the model once, and reads the digit in each image file."""

from __future__ import annotations

import json
import sys

import digits
import numpy as np


def main() -> None:
    with np.load(sys.argv[1]) as file:
        parts = {name: file[name] for name in digits.SHAPES}
    for line in sys.stdin:
        batch = json.loads(line)
        try:
            pixels = np.stack([np.loadtxt(path, skiprows=1).reshape(64) for path in batch["items"]])
            reply = {"results": digits.layers(parts, pixels / 16)[-1].argmax(axis=1).tolist()}
        except (OSError, ValueError) as error:
            reply = {"error": str(error)}
        print(json.dumps({"id": batch["id"], **reply}), flush=True)


if __name__ == "__main__":
    main()
