"""The Python SDK of Trainyard: `import yardwork as yard`. The guide is docs/python-sdk.md."""

from ._cluster import Cluster
from ._errors import (
    Error,
    InvalidError,
    JobFailedError,
    NotFoundError,
    PermissionDeniedError,
    RemoteError,
    UnreachableError,
)
from ._executor._executor import Executor
from ._job import Job, Search, Trial
from ._map._job import MapJob
from ._score._job import ScoreJob
from ._score._scores import FailedItem, Scores
from .runtime import (
    attempt,
    checkpoint_dir,
    checkpoint_requested,
    rank,
    report,
    report_checkpoint,
    resume_from,
)

# The cluster that the `yard` command would use at the time of each call.
_current = Cluster()
submit = _current.submit
search = _current.search
map = _current.map
score = _current.score
job = _current.job
jobs = _current.jobs
data = _current.data
pools = _current.pools
queues = _current.queues
volumes = _current.volumes
secrets = _current.secrets

# Without `map`, so that `import *` hides no built-in.
__all__ = [
    "Cluster",
    "Error",
    "Executor",
    "FailedItem",
    "InvalidError",
    "Job",
    "JobFailedError",
    "MapJob",
    "NotFoundError",
    "PermissionDeniedError",
    "RemoteError",
    "ScoreJob",
    "Scores",
    "Search",
    "Trial",
    "UnreachableError",
    "attempt",
    "checkpoint_dir",
    "checkpoint_requested",
    "data",
    "job",
    "jobs",
    "pools",
    "queues",
    "rank",
    "report",
    "report_checkpoint",
    "resume_from",
    "score",
    "search",
    "secrets",
    "submit",
    "volumes",
]
