//! The top-level fields of a job, with their types and defaults. They are serialized in the order
//! of their declaration.

use super::array::RetryOf;
use super::array::{Array, Sweep};
use super::batch::Batch;
use super::checks::Check;
use super::declare::record;
use super::gang::{Alternative, NodeSelector, Nodes, RanksPerNode, Resources, Role};
use super::json::Json;
use super::metrics::{Metrics, Tracker};
use super::policy::{After, Checkpoint, Isolation, Notify, Priority, Stall, Stop};
use super::python::Python;
use super::retry::Retry;
use super::rules::check_job;
use super::run::{Command, Image, InheritEnv, Launch, LaunchOptions, Limits, SecretRef};
use super::scalar::{Auto, Count};
use super::search::Search;
use super::storage::{Input, Logs, Mount, Outputs};
use super::text::Word;
use super::text::{AnyPath, EnvName, Ident, LabelKey, LabelValue, LocalPath, Name, Text, Umask};
use super::time::{DurationMs, NotBefore};
use super::tree::Node;
use super::walk::{JsonDetail, SpecValue, Walk};
use crate::limits::GANG_NODES_MAX;
use std::collections::BTreeMap;

/// The default of `regrow_after`.
pub(crate) const REGROW_AFTER_DEFAULT: DurationMs = DurationMs::minutes(10);

// Options of `record!`: with `manual`, `SpecValue` is implemented by hand. `check` names the
// function that validates the rules that involve several fields. `Count<MIN, MAX>` is an integer in
// that range.
record! {
    /// The fields of a job. Plain data: only a [`super::JobSpec`] is known to be valid.
    pub struct JobFields manual check check_job {
        /// Version of the job file format.
        version: Count<1, 1> = Count::SMALLEST,
        /// Job name, which need not be unique. Defaults to the name of the job file, or else of the
        /// program.
        name: Option<Name> = None,
        /// Workspace that owns the job. Workspaces separate teams. If you cannot submit to
        /// `default` and have only one workspace, that one is used.
        workspace: Name = Name::default_name(),
        /// Experiment that groups related jobs. It is created on first use.
        experiment: Option<Name> = None,
        /// Up to 64 labels that are stored with the job.
        labels: BTreeMap<LabelKey, LabelValue> = BTreeMap::new(),
        /// Up to 64 texts that tools store with the job, 16 KiB in total. Unlike labels, they
        /// cannot select jobs.
        annotations: BTreeMap<LabelKey, Text> = BTreeMap::new(),
        /// Queue in which the job waits.
        queue: Name = Name::default_name(),
        /// Pool in which the job runs. Defaults to any pool that the queue allows.
        pool: Option<Name> = None,
        /// Order within the queue; higher runs first. `low` is -500, `normal` is 0 and `high` is
        /// 500.
        priority: Priority = Priority::NORMAL,
        /// Wall-clock limit per attempt, from the start of its ranks. Defaults to the queue's
        /// default, or else no limit.
        time_limit: Option<DurationMs> = None,
        /// Earliest start time. `+2h` counts from submission, and `mon 09:00` or `9am` is in the
        /// submitter's time zone.
        not_before: Option<NotBefore> = None,
        /// Up to 64 jobs that must finish first. `after: 812` is short for `after.ok`.
        after: After = After::NONE,
        /// Whether the job waits for your other jobs with the same name: for all earlier ones, and
        /// for later ones that start before it is queued.
        singleton: bool = false,
        /// Whether the job is held until you run `yard release`.
        hold: bool = false,
        /// Whether other jobs may preempt this job. If it is not set, the queue decides.
        preemptible: Option<bool> = None,
        /// Number of nodes, from 1 to 10,000, which all start together. A range makes the job
        /// elastic.
        nodes: Nodes = Nodes::ONE,
        /// Processes per node. `auto` is one per whole GPU with launchers such as `torch` and
        /// `mpi`, and otherwise 1.
        ranks_per_node: RanksPerNode = Auto::Auto,
        /// Per-node resources, shared by the ranks on that node.
        resources: Resources = Resources::defaults(),
        /// Whether the job gets whole nodes, with no other jobs on them.
        exclusive: bool = false,
        /// `true` runs the job only on spot VMs, and `false` never. By default it may use any node,
        /// in its queue's capacity order.
        spot: Option<bool> = None,
        /// Constraints on the nodes that the job may use.
        place: NodeSelector = NodeSelector::anywhere(),
        /// Number of spare nodes that are reserved to replace lost ones. Nodes and spares together
        /// are at most 10,000.
        spares: Count<0, GANG_NODES_MAX> = Count::SMALLEST,
        /// How long an elastic job waits for a replacement node before it shrinks, and how long an
        /// attempt runs before it may restart to grow. At most `1h`.
        regrow_after: DurationMs = REGROW_AFTER_DEFAULT,
        /// Alternatives to `nodes` and `resources`, in order of preference.
        any_of: Vec<Alternative> = Vec::new(),
        /// Launcher that starts the ranks and sets the framework's environment variables.
        launch: Launch = Launch::Plain,
        /// Options of the launcher.
        launch_options: LaunchOptions = LaunchOptions::NONE,
        /// Command that each rank runs: a shell command line, or an argument list that runs without
        /// a shell. Required without `roles`.
        command: Option<Command> = None,
        /// Arguments that are appended to the command. `yard run job.yaml -- ARGS` sets them.
        args: Vec<Text> = Vec::new(),
        /// Shell that runs a `command` or `prepare` given as a string. The first item is an
        /// absolute path. Defaults to Bash, which stops at the first command that fails.
        shell: Option<Vec<Word>> = None,
        /// Up to 16 groups of nodes, each with its own command and resources. They replace `nodes`,
        /// `ranks_per_node`, `resources` and `command`.
        roles: Vec<Role> = Vec::new(),
        /// Command that runs once on each node before the ranks start.
        prepare: Option<Command> = None,
        /// Time limit for `prepare` on each node. Within this limit plus one minute, all nodes must
        /// be ready, with the job's files and volumes.
        prepare_timeout: DurationMs = DurationMs::minutes(15),
        /// Whether the nodes test their connections to each other before the ranks start.
        preflight: bool = false,
        /// Python environment that each node installs. A single path is short for `python.file`.
        python: Option<Python> = None,
        /// Local directory that is uploaded with the job. A relative path starts at the job file.
        code: Option<LocalPath> = None,
        /// Working directory, which must exist on each node. Defaults to the root of `code`, or
        /// else the submission directory; a relative path starts there too.
        workdir: Option<AnyPath> = None,
        /// Environment variables of every rank. Names that start with `YARD_` or `AZ_BATCHAI_` are
        /// reserved.
        env: BTreeMap<EnvName, Text> = BTreeMap::new(),
        /// Environment variables that are copied from your shell at submission: names, patterns
        /// such as `NCCL_*`, or `all`.
        inherit_env: InheritEnv = InheritEnv::NONE,
        /// Secrets, by environment variable. `NAME: secret` sets the variable to the path of a file
        /// that holds the secret.
        secrets: BTreeMap<EnvName, SecretRef> = BTreeMap::new(),
        /// Permission bits that are cleared on new files, as a quoted octal number. `yard`
        /// sets it to the umask of your shell.
        umask: Umask = Umask::DEFAULT,
        /// Process resource limits, as with `ulimit`.
        limits: Limits = Limits::DEFAULT,
        /// Container image to use as the root file system. Defaults to the pool's image, if any; a
        /// single value is short for `image.ref`.
        image: Option<Image> = None,
        /// Volumes that are mounted on the job's nodes.
        mounts: Vec<Mount> = Vec::new(),
        /// Files that the job reads, which are checked before it starts: `ID: path`, or `ID:
        /// JOB:OUTPUT` for another job's output.
        inputs: BTreeMap<Ident, Input> = BTreeMap::new(),
        /// Files and directories that are kept after the job: a list of names, or a mapping such as
        /// `{model: {path: out}}`.
        outputs: Outputs = Outputs::default(),
        /// Size limit, retention and export of stdout and stderr.
        logs: Logs = Logs::DEFAULT,
        /// Logs and files from which training metrics are read. `yard report` needs no setting. A
        /// single value is short for `metrics.format`.
        metrics: Option<Metrics> = None,
        /// External experiment tracker in which all attempts of a task continue one run.
        tracker: Option<Tracker> = None,
        /// Where the job stores checkpoints, and how they are requested. `true` preserves the
        /// working directory, and is the default with `code` and `auto_resume`. A relative path is
        /// short for `checkpoint.path`, and an absolute one for `checkpoint.dir`.
        checkpoint: Option<Checkpoint> = None,
        /// What happens to ranks on an unreachable node. A single value is short for
        /// `isolation.class`.
        isolation: Isolation = Isolation::DEFAULT,
        /// Retry budgets for failed attempts. `none` disables retries.
        retry: Retry = Retry::defaults(),
        /// How ranks are stopped. A single duration is short for `stop.grace`.
        stop: Stop = Stop::DEFAULT,
        /// Whether the job restarts from its checkpoint after a hang or an error that is probably
        /// transient, for as long as it makes progress. Defaults to the queue's setting.
        auto_resume: Option<bool> = None,
        /// Detection of hung jobs.
        stall: Stall = Stall::DEFAULT,
        /// Runs one task per index. `0-199%16` is short for 200 tasks, at most 16 at a time.
        array: Option<Array> = None,
        /// Runs one task per combination of parameters. Each parameter is a list, or an inclusive
        /// integer range such as `0..9`.
        sweep: Option<Sweep> = None,
        /// Hyperparameter search: runs one task per trial, and ranks the trials by a metric.
        search: Option<Search> = None,
        /// Batch scoring: runs the command as workers that receive batches of items on stdin.
        batch: Option<Batch> = None,
        /// Job events to send to webhooks that an operator has defined in the portal.
        notify: Vec<Notify> = Vec::new(),
        /// Checks at submission that do not apply to this job. A refusal names its check.
        skip_checks: Vec<Check> = Vec::new(),
        /// Finished array or sweep that this job completes. `yard retry --failed` sets this.
        retry_of: Option<RetryOf> = None,
    }
}

impl JobFields {
    /// Whether the job has indexed tasks: it is an array, a sweep, a search or a batch scoring job.
    #[must_use]
    pub fn is_array(&self) -> bool {
        self.array.is_some()
            || self.sweep.is_some()
            || self.search.is_some()
            || self.batch.is_some()
    }

    /// Whether this is a batch scoring job whose results the cluster stores.
    #[must_use]
    pub fn has_managed_batch(&self) -> bool {
        self.batch.as_ref().is_some_and(|batch| batch.is_managed())
    }
}
