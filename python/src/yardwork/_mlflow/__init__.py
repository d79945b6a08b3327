"""The MLflow project backend: `mlflow run . --backend yard`.

This file imports nothing, so that `status` can wait for a job without loading MLflow.
"""
