"""Loads downloaded checkpoints, and checks that all have the weights of the first.

usage: compare.py huggingface|lightning DIRECTORY...
"""

import sys
from pathlib import Path
from typing import Any

import torch


def load(example: str, directory: Path) -> dict[str, Any]:
    """Returns the weights of the checkpoint, loaded by the framework itself."""
    if example == "huggingface":
        from transformers import GPT2LMHeadModel

        return dict(GPT2LMHeadModel.from_pretrained(directory).state_dict())
    sys.path.insert(0, str(Path(__file__).parents[3] / "examples/lightning"))
    from train import Regression

    return dict(Regression.load_from_checkpoint(directory / "final.ckpt").state_dict())


def main() -> None:
    example, first, *others = sys.argv[1:]
    expected = load(example, Path(first))
    for other in others:
        weights = load(example, Path(other))
        torch.testing.assert_close(weights, expected, rtol=0, atol=0, msg=f"{other} differs")


if __name__ == "__main__":
    main()
