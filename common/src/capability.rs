//! The capabilities of nodes: what a host can do for jobs.
//!
//! Agents report capabilities by name, some with a value. A job runs only on nodes that report all
//! the capabilities that it requires. A capability describes the host, never the agent's version.

// The capabilities that an agent reports only if a probe shows that its host has them.

/// Connections to the other agents of a gang, as preflight checks require. The reported value is
/// the port on which the agent listens for them, if it listens.
pub const GANG_CONNECTIONS: &str = "gang";
/// A shared directory. The reported value is its path.
pub const SHARED_DIRECTORY: &str = "shared";
/// Python packages.
pub const PACKAGES: &str = "packages";
/// Python packages from a `uv.lock`.
pub const PACKAGES_LOCKED: &str = "packages.locked";
/// Conda environments.
pub const PACKAGES_CONDA: &str = "packages.conda";
/// The options of the job field `python`.
pub const PACKAGES_OPTIONS: &str = "packages.options";
/// Secrets.
pub const SECRETS: &str = "secrets";
/// Container images.
pub const IMAGE: &str = "images";
/// The job field `image.root`.
pub const IMAGE_ROOT: &str = "images.root";
/// Squashfs images.
pub const IMAGE_SQUASHFS: &str = "images.squashfs";
/// A file server. The reported value is its port, unless all nodes are on one host.
pub const SERVE: &str = "serve";
/// Network restrictions.
pub const EGRESS: &str = "egress";

/// The names that every agent reports, because stored jobs and the leaders of 0.26.0 require them.
/// [`NAMED_DATA`] is the one exception to this closed list.
pub const ALWAYS_REPORTED: [&str; 36] = [
    "batch",
    "batch.managed",
    "batch.manifests",
    "batch.retry",
    "buckets.options",
    "checkpoint",
    "checkpoint.args",
    "checkpoint.chunks",
    "checkpoint.index",
    "checkpoint.managed",
    "checkpoint.own",
    "checkpoint.path",
    "checkpoint.restore",
    "checkpoint.resume",
    "checkpoint.tasks",
    "code",
    "fencing",
    "files",
    "files.batches",
    "images.user",
    "inputs",
    NAMED_DATA,
    "inputs.jobs",
    "launch",
    "launch.frameworks",
    "launch.pmi",
    "metrics",
    "outputs.path",
    "params.variable",
    "probe",
    "save",
    "search",
    "search.best",
    "secrets.mask",
    "spare.prefetch",
    "steps",
];

// Those of `ALWAYS_REPORTED` that select a behavior of the job that requires them.

/// The job's results are saved before its exit is reported.
pub const SAVE: &str = "save";
/// The job reads named data. An agent of 0.26.0, which a raise of the feature level does not
/// exclude, would use a directory of the job's code with that name instead.
pub const NAMED_DATA: &str = "inputs.data";
/// The job starts steps.
pub const STEPS: &str = "steps";
/// The job has `metrics` or `tracker`.
pub const METRICS: &str = "metrics";
/// The job reports checkpoints.
pub const CHECKPOINT: &str = "checkpoint";
/// The job has `checkpoint.format`, `resume_flag` or `per_task`.
pub const CHECKPOINT_RESUME: &str = "checkpoint.resume";
/// Each task of the job has its own directory below `checkpoint.dir`.
pub const CHECKPOINT_DIR_PER_TASK: &str = "checkpoint.tasks";
/// The job has managed checkpoints.
pub const MANAGED_CHECKPOINTS: &str = "checkpoint.managed";
/// The large files of the job's checkpoints are hashed in chunks.
pub const CHECKPOINT_CHUNKS: &str = "checkpoint.chunks";
/// The job has `checkpoint.path`.
pub const SNAPSHOTS: &str = "checkpoint.path";
/// The job has `checkpoint.restore: own`.
pub const RESTORE_OWN_PART: &str = "checkpoint.own";

// Those of `ALWAYS_REPORTED` that `State::apply` uses otherwise.

/// Only nodes that have reported this are arbiters.
pub const FENCING: &str = "fencing";
/// Required by a pool or a job that has a bucket with tuning options.
pub const BUCKET_OPTIONS: &str = "buckets.options";

/// The capability to keep jobs from connecting to each other's loopback servers. A node reports it
/// only if it lacks it.
pub const PRIVATE_LOOPBACK: &str = "loopback.private";
