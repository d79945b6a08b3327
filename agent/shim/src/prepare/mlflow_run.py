"""Prints the id of this task's MLflow run. The first attempt creates the run."""

import os
import sys
from contextlib import redirect_stdout


def run_id() -> str:
    import mlflow

    name = os.environ.get("MLFLOW_EXPERIMENT_NAME")
    experiment = os.environ.get("MLFLOW_EXPERIMENT_ID")
    if name or not experiment:
        name = name or os.environ["YARD_EXPERIMENT"] or "Default"
        experiment = mlflow.set_experiment(name).experiment_id
    client, key = mlflow.MlflowClient(), os.environ["YARD_RUN_ID"]
    runs = client.search_runs([experiment], f"tags.yard_run = '{key}'", max_results=1)
    tags = {"yard_run": key, "mlflow.runName": os.environ["YARD_RUN_NAME"]}
    return str((runs[0] if runs else client.create_run(experiment, tags=tags)).info.run_id)


with redirect_stdout(sys.stderr):
    found = run_id()
print(found)
