//! The capabilities of agents: what each allows, and the version that introduced it.
//!
//! Agents report capabilities by name, some with a value. A job runs only on nodes that report all
//! the capabilities that it needs. `yard doctor` uses this table to list what an old agent cannot
//! do.

/// The description of one capability: a row of [`KNOWN_CAPABILITIES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CapabilityInfo {
    /// The name of the capability.
    pub name: &'static str,
    /// The version that introduced the capability. If that is 0.3.0 or later, a job can use the
    /// capability only once the cluster has reached that version's feature level.
    pub since_version: &'static str,
    /// Whether the capability is always available, or depends on the node.
    pub support: Support,
    /// What the capability allows, worded to complete "this agent does not support ...".
    pub description: &'static str,
}

/// How an agent decides whether to report a capability.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    /// Every agent whose version has the capability reports it.
    Always,
    /// The agent reports the capability only if a probe shows that its node supports it.
    Probed,
}

/// Defines a constant per capability, and the table of all of them.
macro_rules! capabilities {
    ($($(#[$doc:meta])* $constant:ident $name:literal $since:literal $support:ident
        $description:literal,)*) => {
        $(#[doc = concat!("The capability for ", $description, ".")]
        $(#[$doc])*
        pub const $constant: &str = $name;)*

        /// All capabilities with a fixed name, oldest first.
        pub const KNOWN_CAPABILITIES: &[CapabilityInfo] = &[$(CapabilityInfo {
            name: $constant,
            since_version: $since,
            support: Support::$support,
            description: $description,
        }),*];
    };
}

// The columns are: the constant, and then the fields of `CapabilityInfo` in their order.
capabilities! {
    /// The agent executes launch specs. Older agents parse the job spec themselves.
    LAUNCH "launch" "0.2.0" Always "launchers and job fields added after 0.1.0",
    /// The agent puts wrapper scripts for the launchers of these frameworks at the front of the
    /// `PATH`, and numbers the ranks of each role.
    FRAMEWORKS "launch.frameworks" "0.2.0" Always "Accelerate, DeepSpeed and TensorFlow",
    /// The agent starts MPI ranks, and connects the ranks of several nodes.
    PMI "launch.pmi" "0.2.0" Always "multi-node MPI and MPICH",
    /// The agent connects to the other agents of a gang, as preflight checks require. The reported
    /// value is the port on which it listens for them, if it listens.
    GANG_CONNECTIONS "gang" "0.2.0" Probed "preflight checks",
    /// The reported value is the directory's path.
    SHARED_DIRECTORY "shared" "0.2.0" Probed "a shared directory",
    CODE "code" "0.2.0" Always "uploaded code",
    PACKAGES "packages" "0.2.0" Probed "Python packages",
    PACKAGES_LOCKED "packages.locked" "0.2.0" Probed "uv.lock",
    SECRETS "secrets" "0.2.0" Probed "secrets",
    INPUTS "inputs" "0.2.0" Always "inputs",
    /// The agent saves a job's outputs before it reports that the job has finished.
    SAVE "save" "0.2.0" Always "outputs and volumes",
    FILES "files" "0.2.0" Always "file downloads",
    /// The agent also requests a checkpoint before it stops a job.
    CHECKPOINT "checkpoint" "0.2.0" Always "checkpoint reports",
    IMAGE "images" "0.2.0" Probed "images",
    IMAGE_ROOT "images.root" "0.2.0" Probed "image.root",
    IMAGE_SQUASHFS "images.squashfs" "0.2.0" Probed "squashfs images",
    /// The agent acts as an arbiter for other nodes, and honors a job's `isolation.lease`. In
    /// addition, if its own node loses its lease, the ranks get the stop signal first, and are
    /// killed when the fence time expires.
    FENCING "fencing" "0.2.0" Always "isolation.lease",
    /// The reported value is the file server's port, unless all nodes are on one host.
    SERVE "serve" "0.2.0" Probed "file servers",

    JOB_INPUTS "inputs.jobs" "0.3.0" Always "inputs from other jobs",
    PATH_OUTPUTS "outputs.path" "0.3.0" Always "outputs in the working directory",
    PACKAGES_CONDA "packages.conda" "0.3.0" Probed "conda environments",
    PACKAGES_OPTIONS "packages.options" "0.3.0" Probed "the options of python",
    MASK_SECRETS "secrets.mask" "0.3.0" Always "logs.mask_secrets",
    /// The agent also checks that the nodes of a gang share `checkpoint.dir`.
    CHECKPOINT_RESUME "checkpoint.resume" "0.3.0" Always "checkpoint.format and resume_flag",
    /// A job gets per-task checkpoint directories only if it requires this capability. A job that
    /// was submitted below feature level 10 does not require it, and so keeps its single directory.
    CHECKPOINT_DIR_PER_TASK "checkpoint.tasks" "0.3.0" Always "per-task checkpoint directories",

    /// This capability is informational: no job requires it.
    CHECKPOINT_RESTORE "checkpoint.restore" "0.5.0" Always
        "resuming from the newest checkpoint after a restore",
    BUCKET_OPTIONS "buckets.options" "0.5.0" Always
        "the volume options cache_time, client and part_size",
    /// Keeps jobs with an image away from older agents where possible. Such a job requires this
    /// capability only if the cluster has older agents, and the other nodes could run the job.
    IMAGE_USER "images.user" "0.5.0" Always "access to the files of an image's USER",

    /// Only jobs with `metrics` or `tracker` require this capability.
    METRICS "metrics" "0.6.0" Always "training metrics and trackers",
    SEARCH "search" "0.7.0" Always "hyperparameter searches",
    BATCH "batch" "0.7.0" Always "batch scoring",
    EGRESS "egress" "0.8.0" Probed "network restrictions",
    /// This capability is informational: without it, each file costs the coordinator a request.
    FILE_BATCHES "files.batches" "0.13.0" Always "fast downloads of many small files",
    /// The agent also holds replicas of other nodes' checkpoints.
    MANAGED_CHECKPOINTS "checkpoint.managed" "0.13.0" Always "checkpoints without checkpoint.dir",
    MANAGED_BATCH "batch.managed" "0.13.0" Always
        "batch scoring without batch.output, or with items from an input",
    /// No job requires this capability: a spare without it fetches the data once it joins the gang.
    SPARE_PREFETCH "spare.prefetch" "0.13.0" Always "prefetching on spare nodes",

    /// A job requires this capability if its manifest has a CSV, TSV or JSON extension. A job with
    /// any other manifest avoids older agents if it can: they do not read UTF-16, or lines that end
    /// with CR alone.
    BATCH_MANIFESTS "batch.manifests" "0.14.0" Always "CSV, TSV, JSON and UTF-16 manifests",
    BATCH_RETRY "batch.retry" "0.14.0" Always "continuing a batch scoring job",
    PARAMS_VARIABLE "params.variable" "0.14.0" Always "YARD_PARAMS in sweeps and arrays",
    SEARCH_BEST_VALUE "search.best" "0.14.0" Always "searches with rank_by: best",

    /// Without this capability, the node's ranks are missing from an attempt's stacks. Jobs with
    /// `auto_resume` require the capability if enough nodes have it.
    PROBE "probe" "0.15.0" Always "yard stacks and hang detection",
    STEPS "steps" "0.18.0" Always "job steps and Slurm's commands",
    /// No job requires this capability. After a restore, the leader waits for the nodes that have
    /// it.
    CHECKPOINT_INDEX "checkpoint.index" "0.21.0" Always
        "keeping managed checkpoints that are newer than a restored backup",
    SNAPSHOTS "checkpoint.path" "0.22.0" Always "checkpoint.path",
    RESUME_ARGUMENTS "checkpoint.args" "0.22.0" Always "checkpoint.resume_args and from_step",
    /// A job with managed checkpoints requires this capability if all nodes have it at submission.
    /// Its large files are then hashed in chunks, which older agents cannot verify.
    CHECKPOINT_CHUNKS "checkpoint.chunks" "0.24.0" Always "checkpoints that are hashed in chunks",
    RESTORE_OWN_PART "checkpoint.own" "0.24.0" Always "checkpoint.restore: own",
}

/// The capability to keep jobs from connecting to each other's loopback servers. A node reports it
/// only if it lacks it.
pub const PRIVATE_LOOPBACK: &str = "loopback.private";

/// The major, minor and patch number of a version such as `0.5.0` or `0.5.0-rc1`.
#[must_use]
pub fn parse_version(version: &str) -> Option<[u32; 3]> {
    let mut numbers = version.split(['.', '-', '+']).map(|number| number.parse().ok());
    Some([numbers.next()??, numbers.next()??, numbers.next()??])
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn names_are_unique_and_versions_ascend() {
        let names: BTreeSet<&str> =
            KNOWN_CAPABILITIES.iter().map(|capability| capability.name).collect();
        assert_eq!(names.len(), KNOWN_CAPABILITIES.len());
        assert!(
            KNOWN_CAPABILITIES
                .is_sorted_by_key(|capability| parse_version(capability.since_version).unwrap())
        );
    }

    #[test]
    fn versions_compare_by_number() {
        assert!(parse_version("0.10.0") > parse_version("0.9.3-rc1"));
        assert_eq!(parse_version("0.9.3-rc1"), Some([0, 9, 3]));
        assert_eq!([parse_version(""), parse_version("0.5")], [None, None]);
    }
}
