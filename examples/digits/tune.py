"""One trial of a hyperparameter search: trains the network, and reports its accuracy per epoch."""

from __future__ import annotations

import argparse
import subprocess
from collections.abc import Iterator
from pathlib import Path

import digits
import numpy as np
from digits import Floats, Images


def train(images: Images, lr: float, momentum: float, batch: int) -> Iterator[tuple[Floats, float]]:
    """Yields the model and its accuracy on every fourth image, which it does not train on."""
    validation = images.shard(0, 4)
    rows = np.flatnonzero(np.arange(len(images.labels)) % 4)
    flat, gradient, velocity = digits.initial(), np.zeros(digits.SIZE), np.zeros(digits.SIZE)
    parts, gradient_parts = digits.views(flat), digits.views(gradient)
    rng = np.random.default_rng(digits.SEED)
    for _ in range(digits.EPOCHS):
        for own in np.array_split(rng.permutation(rows), len(rows) // batch):
            digits.add_gradient(parts, gradient_parts, images.pixels[own], images.labels[own])
            velocity = momentum * velocity + gradient / len(own)
            flat -= lr * velocity
        yield flat, accuracy(flat, validation)


def accuracy(flat: Floats, images: Images) -> float:
    answers = digits.layers(digits.views(flat), images.pixels)[-1].argmax(axis=1)
    return float((answers == images.labels).mean())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lr", type=float, default=digits.LEARNING_RATE)
    parser.add_argument("--momentum", type=float, default=digits.MOMENTUM)
    parser.add_argument("--batch", type=int, default=digits.BATCH)
    training, test = digits.read()
    for epoch, (flat, value) in enumerate(train(training, **vars(parser.parse_args())), start=1):
        subprocess.run(["yard", "report", f"accuracy={value}", f"--step={epoch}"], check=True)
        if epoch == digits.EPOCHS:
            digits.save(Path("model"), flat, accuracy(flat, test))


if __name__ == "__main__":
    main()
