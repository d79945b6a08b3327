"""Submit a job through the gRPC API, watch it, print its logs, and list your jobs.

Usage: submit.py [--page-size N] COMMAND [ARGUMENT ...]

Uses the current `yard` context. docs/api.md shows how to generate the `yard.v1` stubs.
Exits with 0 if the job succeeded, 1 if it did not, and 2 if a call failed.
"""

import argparse
import json
import os
import sys
import time
import tomllib
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

import grpc
from yard.v1 import common_pb2, jobs_pb2, jobs_pb2_grpc

T = TypeVar("T")

CALL_TIMEOUT_S = 10
RETRY_FOR_S = 30
RETRY_DELAY_S = 0.2
RETRYABLE = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
FINISHED = (
    common_pb2.JOB_STATE_SUCCEEDED,
    common_pb2.JOB_STATE_FAILED,
    common_pb2.JOB_STATE_CANCELLED,
)


class Cluster:
    """A JobService stub for each coordinator of the current context."""

    def __init__(self) -> None:
        directory = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
        config = tomllib.loads((directory / "yard/config.toml").read_text())
        context = config["contexts"][os.environ.get("YARD_CONTEXT") or config["current"]]
        # One file holds both the certificate and the private key.
        identity = Path(context["identity"]).read_bytes()
        credentials = grpc.ssl_channel_credentials(
            root_certificates=Path(context["ca"]).read_bytes(),
            private_key=identity,
            certificate_chain=identity,
        )
        self.stubs = [
            jobs_pb2_grpc.JobServiceStub(grpc.secure_channel(address, credentials))
            for address in context["addresses"]
        ]

    def retry(self, operation: Callable[[Any], T]) -> T:
        """Run an idempotent operation, and move to the next coordinator if it is unavailable."""
        deadline = None
        while True:
            started = time.monotonic()
            try:
                return operation(self.stubs[0])
            except grpc.RpcError as error:
                now = time.monotonic()
                # A stream that ran for a long time before it broke starts a new retry period.
                if deadline is None or now - started > RETRY_FOR_S:
                    deadline = now + RETRY_FOR_S
                if error.code() not in RETRYABLE or now > deadline:
                    raise
            self.stubs.append(self.stubs.pop(0))
            time.sleep(RETRY_DELAY_S)

    def call(self, method: str, request: Any) -> Any:
        """Make a unary call with a deadline and retries."""

        def once(stub: Any) -> Any:
            return getattr(stub, method)(request, timeout=CALL_TIMEOUT_S)

        return self.retry(once)


def state_name(state: int) -> str:
    return str(common_pb2.JobState.Name(state)).removeprefix("JOB_STATE_")


def submit(cluster: Cluster, command: list[str]) -> int:
    """Submit a job and return its id."""
    spec = {"name": "api-example", "command": command}
    # Every retry sends the same request id, so the cluster creates only one job.
    request = jobs_pb2.SubmitRequest(
        request_id=uuid.uuid4().bytes,
        spec=json.dumps(spec),
        format=jobs_pb2.SPEC_FORMAT_JSON,
        submit_dir="/",  # The job's working directory, which must exist on the node.
    )
    return int(cluster.call("Submit", request).job_id)


def watch(stub: Any, job_id: int) -> int:
    """Print the job's state changes, and return its final state."""
    while True:
        current = stub.Get(jobs_pb2.GetJobRequest(job_id=job_id), timeout=CALL_TIMEOUT_S)
        print(f"job {job_id} is {state_name(current.job.state)}")
        if current.job.state in FINISHED:
            return int(current.job.state)
        # Starting right after the index of the read guarantees that no change is missed.
        request = jobs_pb2.WatchJobsRequest(job_ids=[job_id], from_index=current.applied_index + 1)
        stream = stub.Watch(request)
        for message in stream:
            if message.event.HasField("job"):
                state = int(message.event.job.state)
                print(f"job {job_id} is {state_name(state)}")
                if state in FINISHED:
                    stream.cancel()
                    return state
        # The stream closed, for example because its events were compacted: read the job again.


def read_logs(stub: Any, job_id: int) -> str:
    """Return the stdout and stderr of a finished job."""
    data = bytearray()
    for message in stub.Logs(jobs_pb2.LogsRequest(job_id=job_id)):
        if message.HasField("chunk"):
            data += message.chunk.data
        elif message.HasField("gap"):
            data += f"[logs missing: {message.gap.reason}]\n".encode()
    return data.decode(errors="replace")


def list_jobs(cluster: Cluster, page_size: int) -> Iterator[Any]:
    """Yield all of the caller's jobs, oldest first."""
    request = jobs_pb2.ListJobsRequest(mine=True, page=common_pb2.Page(size=page_size))
    while True:
        response = cluster.call("List", request)
        yield from response.jobs
        if not response.page.next_key:
            return
        request.page.after_key = response.page.next_key
        request.page.applied_index = response.page.applied_index


def main() -> int:
    parser = argparse.ArgumentParser(description="Run a job through the gRPC API.")
    parser.add_argument("--page-size", type=int, default=100, help="jobs per List call")
    parser.add_argument("command", nargs=argparse.REMAINDER, help="the program and its arguments")
    args = parser.parse_args()

    cluster = Cluster()
    try:
        job_id = submit(cluster, args.command)
        state = cluster.retry(lambda stub: watch(stub, job_id))
        print(cluster.retry(lambda stub: read_logs(stub, job_id)), end="")
        for job in list_jobs(cluster, args.page_size):
            print(job.id, job.name, state_name(job.state), sep="\t")
    except grpc.RpcError as error:
        print(f"{error.code().name}: {error.details()}", file=sys.stderr)
        return 2
    return 0 if state == common_pb2.JOB_STATE_SUCCEEDED else 1


if __name__ == "__main__":
    sys.exit(main())
