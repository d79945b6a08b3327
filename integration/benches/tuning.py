"""Compares a search of the digits example with Optuna's TPE and successive halving.

Run by `scripts/bench search`: tuning.py PROGRAM. Both run one trial at a time per seed. Each
trial counts its own epochs, so an epoch that a stopped trial finishes is included.
"""

from __future__ import annotations

import importlib
import json
import math
import os
import statistics
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
from dev_cluster import dev_cluster, figure

EXAMPLE = Path(__file__).resolve().parents[2] / "examples/digits"
SEEDS = range(20)
TRIALS = 60
sys.path.append(str(EXAMPLE))
digits, tune = importlib.import_module("digits"), importlib.import_module("tune")


def accuracies(**parameters: float) -> Iterator[tuple[int, float]]:
    """Trains from a cached copy of the images, which saves each trial a slow import."""
    np.seterr(all="ignore")
    with np.load("images.npz") as file:
        images = digits.Images(**file)
    return enumerate((accuracy for _, accuracy in tune.train(images, **parameters)), start=1)


def run_trial() -> None:
    names = ["lr", "momentum", "batch"]
    parameters = {name: json.loads(os.environ[f"YARD_PARAM_{name.upper()}"]) for name in names}
    with open(f"epochs-{os.environ['YARD_JOB_ID']}", "ab", buffering=0) as epochs:
        for epoch, value in accuracies(**parameters):
            epochs.write(b".")
            subprocess.run(["yard", "report", f"accuracy={value}", f"--step={epoch}"], check=True)


def run_optuna(seed: int) -> tuple[float, int]:
    optuna = importlib.import_module("optuna")
    optuna.logging.set_verbosity(optuna.logging.WARNING)

    def objective(trial: Any) -> float:
        for epoch, value in accuracies(
            lr=trial.suggest_float("lr", 1e-4, 1.0, log=True),
            momentum=trial.suggest_float("momentum", 0.0, 0.99),
            batch=trial.suggest_categorical("batch", [32, 64, 128]),
        ):
            trial.report(value, epoch)
            if trial.should_prune():
                raise optuna.TrialPruned
        return value

    study = optuna.create_study(
        direction="maximize",
        sampler=optuna.samplers.TPESampler(seed=seed),
        pruner=optuna.pruners.SuccessiveHalvingPruner(min_resource=1, reduction_factor=3),
    )
    study.optimize(objective, n_trials=TRIALS)
    return study.best_value, sum(len(trial.intermediate_values) for trial in study.trials)


def compare(unit: str, yard_values: list[float], optuna_values: list[float]) -> None:
    """Prints the distribution of each side, and the difference between their means."""
    sides = {"yard": yard_values, "optuna": optuna_values}
    for name, values in sides.items():
        figure(f"{name}_mean", statistics.mean(values), unit)
        figure(f"{name}_standard_deviation", statistics.stdev(values), unit)
        figure(f"{name}_min", min(values), unit)
        figure(f"{name}_max", max(values), unit)
    figure("difference", statistics.mean(yard_values) - statistics.mean(optuna_values), unit)
    variance = sum(statistics.variance(values) / len(values) for values in sides.values())
    figure("difference_standard_error", math.sqrt(variance), unit)


def main() -> None:
    with dev_cluster(sys.argv[1], nodes=2) as yard:
        np.savez("images.npz", **digits.read()[0]._asdict())
        # The example's search, with this file as its command.
        _, search = (EXAMPLE / "job-search.yaml").read_text().split("\nsearch:")
        command = json.dumps([sys.executable, "-B", __file__])
        Path("job.yaml").write_text(f"command: {command}\nsearch:{search}  max_running: 1\n")
        jobs = [yard("submit", "job.yaml", f"--set=search.seed={seed}") for seed in SEEDS]
        yard("wait", *jobs)
        best = {job: json.loads(yard("show", job, "-o", "json"))["search"]["best"] for job in jobs}
        yard_runs = [(best[job]["value"], os.path.getsize(f"epochs-{job}")) for job in jobs]
        sides = [yard_runs, [run_optuna(seed) for seed in SEEDS]]
    compare("percent", *([100 * accuracy for accuracy, _ in runs] for runs in sides))
    compare("epochs", *([float(epochs) for _, epochs in runs] for runs in sides))
    figure("without_early_stopping", TRIALS * digits.EPOCHS, "epochs")


if __name__ == "__main__":
    run_trial() if "YARD_PARAM_LR" in os.environ else main()
