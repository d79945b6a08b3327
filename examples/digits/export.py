"""Writes the test images to a directory as PGM files, named NUMBER-is-DIGIT.pgm."""

from __future__ import annotations

import sys
from pathlib import Path

import digits
import numpy as np


def main() -> None:
    directory = Path(sys.argv[1])
    directory.mkdir(parents=True, exist_ok=True)
    _, test = digits.read()
    for number, (pixels, label) in enumerate(zip(test.pixels, test.labels, strict=True)):
        path = directory / f"{number:03}-is-{label}.pgm"
        np.savetxt(path, pixels.reshape(8, 8) * 16, fmt="%d", header="P2 8 8 16", comments="")


if __name__ == "__main__":
    main()
