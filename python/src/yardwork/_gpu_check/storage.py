"""Checks of a private registry and a bucket. Each returns what it has verified."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from .cluster import Failed, Json, require
from .fleet import Fleet

# A private image needs no more than a POSIX shell.
SHELL = ["/bin/sh", "-c"]
# The first attempt runs until it is requeued.
TWO_ATTEMPTS = "echo digest $YARD_IMAGE_DIGEST; [ $YARD_ATTEMPT -gt 1 ] || exec sleep 86400"
# A node reports a new key within 30 seconds.
ROTATION_S = 75


def registry(fleet: Fleet) -> str:
    cluster, node = fleet.cluster, fleet.nodes[:1]
    reference = fleet.option("private_image")
    with cluster.secret(Path(fleet.option("registry_login")).read_text()) as secret:
        fields: Json = {"image": {"ref": reference, "login": secret}, "shell": SHELL}
        job = cluster.submit(node, TWO_ATTEMPTS, **fields)
        cluster.await_job(job, "the first attempt", lambda: "digest sha256:" in cluster.logs(job))
        # To the node, an expired password is one that the registry rejects.
        cluster.yard("secret", "set", secret, stdin="gpu-check:expired")
        cluster.yard("requeue", job)
        if not cluster.wait(job):
            raise Failed(f"after its password expired, {cluster.failure(job)}")
        other = cluster.submit(node, "true", **fields)
        require(not cluster.wait(other), "a new job ran without valid credentials; is it public?")
        require("ImageRefused" in cluster.failure(other), cluster.failure(other))
    return "a job restarted after its password had expired, and a new job was refused"


def credential_helper(fleet: Fleet, node: str) -> str:
    cluster = fleet.cluster
    image = {"ref": fleet.option("helper_image"), "pull": "always"}
    job = cluster.submit([node], "true", image=image, shell=SHELL)
    if not cluster.wait(job):
        raise Failed(cluster.failure(job))
    return "a job without credentials of its own pulled the image"


@contextmanager
def volume(fleet: Fleet) -> Iterator[tuple[Json, str]]:
    """A temporary volume for the bucket: the job's fields, and the name of its secret."""
    cluster, options = fleet.cluster, fleet.options
    name = f"gpu-check-{secrets.token_hex(4)}"
    words = ["mount", "create", name, options.bucket_kind, fleet.option("bucket")]
    words += [word for option in options.bucket_option for word in ("-O", option)]
    with ExitStack() as stack:
        secret = stack.enter_context(cluster.secret(Path(fleet.option("bucket_key")).read_text()))
        cluster.yard(*words, "--secret", secret)
        stack.callback(cluster.yard, "mount", "rm", name)
        stack.callback(cluster.cancel_jobs)
        yield {"mounts": [{"name": name, "path": "bucket"}]}, secret


def bucket(fleet: Fleet, node: str) -> str:
    with volume(fleet) as (fields, _):
        found = fleet.cluster.probe([node], "bucket", **fields)[0]
    return f"wrote {found['files']} files and read them concurrently in {found['read_s']:.1f} s"


def bucket_copy(fleet: Fleet) -> str:
    with volume(fleet) as (fields, _):
        error = fleet.cluster.probe(fleet.nodes[:1], "copy", **fields)[0]["error"]
    require(not error, f"shutil.copy2 fails with {error}; install a current rclone")
    return "shutil.copy2 works"


def bucket_large_file(fleet: Fleet) -> str:
    gib = fleet.option("bucket_file_gib")
    with volume(fleet) as (fields, _):
        fleet.cluster.probe(fleet.nodes[:1], f"large {gib}", **fields)
    return f"wrote a file of {gib} GiB"


def bucket_rotation(fleet: Fleet) -> str:
    cluster, new_key = fleet.cluster, Path(fleet.option("bucket_new_key")).read_text()
    with volume(fleet) as (fields, secret):
        job = cluster.submit(fleet.nodes[:1], f"python3 probe.py write {ROTATION_S}", **fields)
        cluster.await_job(job, "the first write", lambda: "writing" in cluster.logs(job))
        cluster.yard("secret", "set", secret, stdin=new_key)
        cluster.results(job)
        notes = [line for line in cluster.logs(job).splitlines() if "secret has changed" in line]
    require(notes, "the job's logs do not mention the new key")
    require(not any("previous key" in note for note in notes), notes[-1])
    return f"no write failed; {notes[-1]}"
