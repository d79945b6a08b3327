"""Runs a job with the package `trainyard_client`, which openapi-python-client has generated.

Usage: generated_client.py URL, with the token on stdin. See test_rest.py.
"""

import sys
import time

from trainyard_client import AuthenticatedClient
from trainyard_client.api.default import (
    download_log_of_rank,
    download_output_file_or_directory,
    explain_job,
    get_job,
    list_jobs,
    list_output_files,
    submit_job,
)
from trainyard_client.models import Error, JobSpec, ResourcesSpec, Submission

with AuthenticatedClient(sys.argv[1], token=sys.stdin.read()) as client:
    spec = JobSpec(
        name="generated",
        command="echo trained; printf weights >$YARD_OUTPUT_MODEL/model.pt",
        resources=ResourcesSpec(cpus=0.1, memory="256MiB"),
        pool="default",
        outputs=["model"],
    )
    [job] = submit_job.sync(client=client, body=Submission(spec=spec)).job_ids
    deadline = time.monotonic() + 60
    while (state := get_job.sync(job, client=client).state) != "Succeeded":
        assert time.monotonic() < deadline, state
        time.sleep(0.05)
    assert explain_job.sync(job, client=client).state == "Succeeded"
    assert list_jobs.sync(client=client, q="generated").items[0].id == job
    assert download_log_of_rank.sync(job, client=client).payload.read() == b"trained\n"
    [file] = list_output_files.sync(job, client=client, path="model").items
    for header, content in ({}, b"weights"), ({"range_": "bytes=3-"}, b"ghts"):
        download = download_output_file_or_directory.sync(
            job, client=client, path=f"model/{file.name}", **header
        )
        assert download.payload.read() == content

    error = submit_job.sync(client=client, body=Submission(spec="command: a\nnodes: many"))
    assert isinstance(error, Error) and error.problems[0].field == "nodes"
