//! Launch specs: the instructions for one assignment, independent of the job file's format.
//!
//! Fields are only ever added, with a default. An agent rejects an assignment with an enum variant
//! that it does not know. So a job may use a new variant only once all of its nodes know it.

use super::data::{InputSpec, MountSpec, OutputSpec, SecretSpec};
use super::image::ImageSpec;
use crate::job::CodeRef;
use crate::locality::LocalityKeys;
use crate::retry::CausePattern;
use minicbor::{Decode, Encode};
use yard_common::spec::placeholder::{Piece, expand, pieces};
use yard_common::spec::python::PythonOptions;

/// The instructions that an agent executes for one assignment. The gang's nodes and the allocated
/// GPUs, CPUs and memory are sent separately.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LaunchSpec {
    /// Which process starts the ranks.
    #[n(0)]
    pub start_mode: StartMode,
    /// The program that each rank runs.
    #[n(1)]
    pub program: Program,
    /// The job's `prepare` command, which runs on the node before the ranks start.
    #[n(2)]
    pub prepare: Option<PrepareCommand>,
    /// The launcher's environment variables, as templates. The variables in `env` take precedence.
    #[n(3)]
    pub launcher_variables: Vec<Variable>,
    /// The job's own environment variables, which are not expanded.
    #[n(4)]
    pub env: Vec<Variable>,
    /// The ranks' working directory. The default is the directory of the job's code, or for a job
    /// without code, the directory from which it was submitted. A relative path is resolved against
    /// that default.
    #[n(5)]
    pub workdir: Option<Box<str>>,
    /// The permission bits that are cleared on new files.
    #[n(6)]
    pub umask: u16,
    /// The resource limits of the ranks.
    #[n(7)]
    pub limits: ResourceLimits,
    /// How ranks are stopped.
    #[n(8)]
    pub stop: StopSettings,
    /// The checkpoint settings; `None` if the job has none.
    #[n(9)]
    pub checkpoint: Option<CheckpointSettings>,
    /// How the ranks' logs are stored.
    #[n(10)]
    pub logs: LogSettings,
    /// How ranks see their GPUs.
    #[n(11)]
    pub gpu_visibility: GpuVisibility,
    /// Present if the first rank listens on a rendezvous port, `YARD_MASTER_PORT`.
    #[n(12)]
    pub rendezvous_port: Option<RendezvousPort>,
    /// The process exits that count as expected, because the job has a retry rule for them.
    #[n(13)]
    pub exits_with_retry_rule: Vec<CausePattern>,
    /// How long the ranks may be inactive before a stall is reported; `None` if stalls are not
    /// reported.
    #[n(14)]
    pub stall_threshold_ms: Option<u64>,
    /// The shell of an exec session, if the user has no login shell.
    #[n(15)]
    pub exec_shell: Box<str>,
    /// Scripts that shadow programs of the same name on the job's `PATH`.
    #[n(16)]
    #[cbor(default)]
    pub wrappers: Vec<Wrapper>,
    /// Whether the nodes check that they can reach each other before the ranks start.
    #[n(19)]
    #[cbor(default)]
    pub has_preflight_check: bool,
    /// The job's code bundle.
    #[n(20)]
    pub code: Option<CodeRef>,
    /// The file in `code` that lists the job's Python packages.
    #[n(21)]
    pub package_file: Option<Box<str>>,
    /// The options for installing those packages, if any.
    #[n(29)]
    pub python_options: Option<Box<PythonOptions>>,
    /// Volumes, sorted so that parent directories come first.
    #[n(22)]
    #[cbor(default)]
    pub mounts: Vec<MountSpec>,
    /// The job's inputs.
    #[n(23)]
    #[cbor(default)]
    pub inputs: Vec<InputSpec>,
    /// The job's outputs.
    #[n(24)]
    #[cbor(default)]
    pub outputs: Vec<OutputSpec>,
    /// References to the job's secrets, without their values.
    #[n(25)]
    #[cbor(default)]
    pub secrets: Vec<SecretSpec>,
    /// How long a node may take to prepare, in milliseconds; `None` only in specs that agents
    /// stored under older coordinators.
    #[n(26)]
    pub prepare_timeout_ms: Option<u64>,
    /// The keys under which the node reports the job's cache entries to the leader.
    #[n(27)]
    pub locality: Option<Box<LocalityKeys>>,
    /// The root file system of the ranks; `None` means the node's own.
    #[n(28)]
    pub image: Option<Box<ImageSpec>>,
    /// The network interface that the job file names. The node checks that it is usable.
    #[n(30)]
    pub interface: Option<Box<str>>,
    /// The network devices of the whole gang, named as in UCX, the communication library that MPI
    /// uses. Present only for a gang of several nodes with [`StartMode::FirstRank`].
    #[n(31)]
    pub gang_devices: Option<Vec<Box<str>>>,
    /// The logs and files from which the job's metrics are read.
    #[n(32)]
    pub metrics: Option<Box<super::MetricSources>>,
    /// The job's external experiment tracker.
    #[n(33)]
    pub tracker: Option<Box<super::Tracker>>,
    /// Present for a trial of a search.
    #[n(34)]
    pub trial: Option<Box<super::TrialSpec>>,
    /// Present for a worker of a batch scoring job.
    #[n(35)]
    pub worker: Option<Box<super::WorkerSpec>>,
    /// `Some(true)` if the job has `auto_resume`. Never `Some(false)`.
    #[n(36)]
    pub auto_resume_marker: Option<bool>,
    /// `Some(true)` if the job's command may start steps. Never `Some(false)`.
    #[n(37)]
    pub steps_marker: Option<bool>,
    /// Present on a VM whose disks are deleted with it: the pool's volumes and required mounts,
    /// which outlive the VM.
    #[n(38)]
    pub vm_shared_paths: Option<Vec<Box<str>>>,
}

impl LaunchSpec {
    /// Whether the job's command may start steps.
    #[must_use]
    pub fn has_steps(&self) -> bool {
        self.steps_marker.is_some()
    }

    /// The settings of the job's checkpoints, if the cluster manages them.
    #[must_use]
    pub fn managed_checkpoints(&self) -> Option<ManagedCheckpointSettings> {
        self.checkpoint.as_ref()?.managed
    }

    /// The settings of snapshots; `None` unless the job has `checkpoint.path`.
    #[must_use]
    pub fn snapshots(&self) -> Option<&SnapshotSettings> {
        self.checkpoint.as_ref()?.snapshots.as_ref()
    }
}

/// A script that shadows a program: it runs the next program of the same name on `PATH`, with
/// additional arguments.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Wrapper {
    /// The name of the program.
    #[n(0)]
    pub name: Box<str>,
    /// The text of the script, including its `#!` line.
    #[n(1)]
    pub text: Box<str>,
}

/// Which process starts the ranks of a gang.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum StartMode {
    /// Each node starts its own ranks.
    #[n(0)]
    Ranks,
    /// The first node starts the first rank, which starts all other processes.
    #[n(1)]
    FirstRank,
    /// The first node starts a program, which starts the ranks of all nodes.
    #[n(2)]
    Program(#[n(0)] StarterProgram),
}

/// A program that starts the ranks of all nodes, such as `mpirun`.
///
/// The program reaches the other nodes through the command in `YARD_RSH`, which replaces `ssh`.
///
/// The directory [`RANK_PIPES_DIR`] is next to the file `YARD_HOSTFILE`. For each rank of the node,
/// it has the pipes `RANK.out` and `RANK.err` for the logs, and `RANK.end` for the exit code of a
/// failure.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StarterProgram {
    /// The command line, to which the job's program is appended.
    #[n(0)]
    pub arguments: Vec<Argument>,
    /// Environment variables for the program and its children, as templates. They override the
    /// job's variables.
    #[n(1)]
    pub variables: Vec<Variable>,
    /// Present if the ranks use MPI, and the program is Open MPI's `mpirun`. An agent that detects
    /// another MPI starts the ranks directly.
    #[n(2)]
    #[cbor(default)]
    pub mpi: Option<MpiOptions>,
}

/// The MPI options of a job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MpiOptions {
    /// The MPI implementation; `None` if the node must detect it.
    #[n(0)]
    pub kind: Option<MpiKind>,
    /// Whether each rank is bound to CPUs of its own.
    #[n(1)]
    pub binds_to_cores: bool,
    /// If present, each rank is bound to one socket or NUMA node, which other ranks may share.
    #[n(2)]
    #[cbor(default)]
    pub binding_level: Option<CpuTopologyLevel>,
}

/// A level of the CPU topology.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum CpuTopologyLevel {
    /// The CPUs of a socket.
    #[n(0)]
    Socket,
    /// The CPUs of a NUMA node.
    #[n(1)]
    Numa,
}

/// A family of MPI libraries. The `mpirun` of one family cannot start the ranks of the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum MpiKind {
    /// Open MPI.
    #[n(0)]
    Openmpi,
    /// MPICH and its relatives, such as Intel MPI.
    #[n(1)]
    Mpich,
}

/// The name of the directory with the ranks' pipes; see [`StarterProgram`].
pub const RANK_PIPES_DIR: &str = "output";

/// An environment variable.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Variable {
    /// Its name.
    #[n(0)]
    pub name: Box<str>,
    /// Its value, or a template for it.
    #[n(1)]
    pub value: Box<str>,
}

impl Variable {
    /// Creates a variable with a value or a template.
    #[must_use]
    pub fn new(name: &str, value: impl Into<Box<str>>) -> Variable {
        Variable { name: name.into(), value: value.into() }
    }

    /// Expands the template. `value_of` returns the value of a variable that is already set. The
    /// result is `None` if the template refers to an unset variable. For example, a process that is
    /// not a rank has no `YARD_RANK`, and so gets no `RANK`.
    #[must_use]
    pub fn expand<'v>(&self, value_of: impl Fn(&str) -> Option<&'v str>) -> Option<String> {
        let is_set = |piece: Piece<'_>| match piece {
            Piece::Text(_) => true,
            Piece::Placeholder(name) => value_of(name).is_some(),
        };
        pieces(&self.value).all(is_set).then(|| expand(&self.value, value_of))
    }
}

/// A command that is ready to run.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Program {
    /// The command line, starting with the executable.
    #[n(0)]
    pub arguments: Vec<Argument>,
    /// The script to write to a file before the program starts, if any.
    #[n(1)]
    pub script: Option<Script>,
}

/// One element of a command line.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Argument {
    /// Literal text.
    #[n(0)]
    Text(#[n(0)] Box<str>),
    /// Text in which `${NAME}` is expanded. An unset variable expands to the empty string.
    #[n(1)]
    Template(#[n(0)] Box<str>),
    /// The path of the file that holds [`Program::script`].
    #[n(2)]
    Script,
}

impl Argument {
    /// Expands the argument. `value_of` returns the value of an environment variable.
    #[must_use]
    pub fn expand<'v>(
        &self,
        script_path: &str,
        value_of: impl Fn(&str) -> Option<&'v str>,
    ) -> String {
        match self {
            Argument::Text(text) => text.to_string(),
            Argument::Template(text) => expand(text, value_of),
            Argument::Script => script_path.to_string(),
        }
    }
}

/// A script that runs from a file. Unlike inline code, it has a path, may be as long as a job file,
/// and can re-execute itself.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Script {
    /// The content of the file.
    #[n(0)]
    pub text: Box<str>,
    /// The file name extension, without a dot. It may be empty.
    #[n(1)]
    pub extension: Box<str>,
    /// The kind of interpreter that runs it.
    #[n(2)]
    pub interpreter_kind: InterpreterKind,
}

/// The kinds of script interpreter that an agent must distinguish.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum InterpreterKind {
    /// A shell. It stays the main process of its rank, and waits for the script's commands. This
    /// differs from `-c` text, whose last command replaces the shell by `exec`.
    #[n(0)]
    Shell,
    /// Python, which searches for modules next to the file.
    #[n(1)]
    Python,
    /// Any other interpreter.
    #[n(2)]
    Other,
}

/// A command that runs once per assignment, before its ranks start. In a chain of tasks, it runs
/// only before the first one, with the variables of that task.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PrepareCommand {
    /// The command.
    #[n(0)]
    pub program: Program,
    /// The time limit of the command.
    #[n(1)]
    pub timeout_ms: u64,
}

/// Resource limits. They apply per process, except for `pids`. An optional limit that is `None`
/// stays at the node's value.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ResourceLimits {
    /// The number of open files (`RLIMIT_NOFILE`).
    #[n(0)]
    pub nofile: LimitValue,
    /// Bytes of locked memory (`RLIMIT_MEMLOCK`).
    #[n(1)]
    pub memlock: LimitValue,
    /// Bytes of a core file (`RLIMIT_CORE`).
    #[n(2)]
    pub core: LimitValue,
    /// Bytes of the stack (`RLIMIT_STACK`).
    #[n(3)]
    pub stack: Option<LimitValue>,
    /// The number of processes and threads of the whole assignment (`pids.max` of its cgroup).
    #[n(4)]
    pub pids: Option<LimitValue>,
}

/// The value of a resource limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum LimitValue {
    /// As high as the node allows.
    #[n(0)]
    Max,
    /// Exactly this value.
    #[n(1)]
    Exactly(#[n(0)] u64),
}

/// How ranks are stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StopSettings {
    /// The Linux number of the signal that requests the stop.
    #[n(0)]
    pub signal: i32,
    /// The time from that signal to `SIGKILL`.
    #[n(1)]
    pub grace_ms: u64,
    /// Whether every process gets the signal. Otherwise only the main process of each rank does.
    #[n(2)]
    pub signals_all_processes: bool,
}

/// How ranks save checkpoints and resume from them. A checkpoint request always creates a file that
/// the ranks can poll, and may also send a signal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct CheckpointSettings {
    /// The directory for checkpoints.
    #[n(0)]
    pub dir: Box<str>,
    /// The Linux number of the signal that accompanies a request, if any.
    #[n(1)]
    pub signal: Option<i32>,
    /// How long before the time limit a checkpoint is requested, in milliseconds.
    #[n(2)]
    pub time_limit_lead_ms: u64,
    /// The interval of periodic requests, in milliseconds; `None` means only on demand.
    #[n(3)]
    pub interval_ms: Option<u64>,
    /// Whether `checkpoint.mode` is `published`, in which each attempt has its own directory below
    /// `dir`. The other mode is `simple`.
    #[n(4)]
    #[cbor(default)]
    pub is_published_mode: bool,
    /// Whether the cluster accepts the job's checkpoint reports. It does unless the job was
    /// submitted below the feature level `RECOVERY`.
    #[n(5)]
    #[cbor(default)]
    pub are_reports_accepted: bool,
    /// The location and step of the task's last checkpoint, from which it resumes; `None` if it has
    /// reported none.
    #[n(6)]
    pub last_checkpoint: Option<(Box<str>, u64)>,
    /// The location and step of the checkpoint before `last_checkpoint`.
    #[n(7)]
    pub previous_checkpoint: Option<(Box<str>, u64)>,
    /// The name of the node that reported the last checkpoint.
    #[n(8)]
    pub reporting_node: Option<Box<str>>,
    /// The format by which the node finds and verifies checkpoints (`checkpoint.format`); `None` if
    /// the job reports its checkpoints itself.
    #[n(9)]
    pub format: Option<Box<str>>,
    /// A flag that is appended to the ranks' command, with the checkpoint to resume from as its
    /// value.
    #[n(10)]
    pub resume_flag: Option<Box<str>>,
    /// Whether each task has its own directory below `dir`. Applies only in `simple` mode.
    #[n(11)]
    #[cbor(default)]
    pub has_task_directories: bool,
    /// Whether the nodes check that they all see the same `dir`. It is set if the attempt has
    /// several nodes, and all of them support the check.
    #[n(12)]
    #[cbor(default)]
    pub should_check_dir_is_shared: bool,
    /// Whether the cluster was restored from a backup, and has recorded no checkpoint of the task
    /// since. `dir` may then hold a newer checkpoint than `last_checkpoint`.
    #[n(13)]
    #[cbor(default)]
    pub is_after_cluster_restore: bool,
    /// Present if the cluster manages the checkpoints. `dir` is then only the path at which the
    /// job sees a directory on its node's own disk.
    #[n(14)]
    pub managed: Option<ManagedCheckpointSettings>,
    /// Present if the managed checkpoints are snapshots of `checkpoint.path`.
    #[n(15)]
    pub snapshots: Option<SnapshotSettings>,
    /// Arguments that are appended to the ranks' command if the attempt resumes from a checkpoint.
    #[n(16)]
    pub resume_args: Option<Vec<Box<str>>>,
}

/// The files of which nodes take snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SnapshotSettings {
    /// The job's `checkpoint.path`, which has at least one entry.
    #[n(0)]
    pub paths: Vec<Box<str>>,
    /// The job's `checkpoint.keep`.
    #[n(1)]
    pub keep_count: Option<u32>,
}

/// The settings of managed checkpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ManagedCheckpointSettings {
    /// How long a stopped attempt waits for the copy of its last checkpoint, in milliseconds.
    #[n(0)]
    pub copy_timeout_ms: u64,
    /// Whether large files are hashed in chunks. They are, except for some jobs that earlier
    /// versions accepted.
    #[n(1)]
    #[cbor(default)]
    pub may_use_chunks: bool,
    /// Whether `checkpoint.restore` is `own`.
    #[n(2)]
    #[cbor(default)]
    pub restores_own_part: bool,
    /// The job's `checkpoint.keep`.
    #[n(3)]
    pub keep_count: Option<u32>,
}

/// How the ranks' logs, their stdout and stderr, are stored.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LogSettings {
    /// The size limit of the logs of one rank.
    #[n(0)]
    pub rank_bytes_max: u64,
    /// The retention period of the logs, counted from the end of the attempt.
    #[n(1)]
    pub retention_ms: u64,
    /// The user's directory for the log export.
    #[n(2)]
    pub export_dir: Option<Box<str>>,
    /// Whether the job is an array. The export then has a directory per task.
    #[n(3)]
    pub is_array: bool,
}

/// How ranks see their GPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct GpuVisibility {
    /// Whether each rank sees only its own GPUs, rather than all GPUs of the assignment.
    #[n(0)]
    pub is_per_rank: bool,
    /// Whether GPUs are identified by index rather than by UUID.
    #[n(1)]
    pub uses_indices: bool,
    /// Whether the job leaves that choice to the node, which may then set `uses_indices`.
    #[n(2)]
    #[cbor(default)]
    pub is_automatic: bool,
}

/// The rendezvous port on which the first rank listens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RendezvousPort {
    /// The port that the job file names. `None` means the allocation's [`super::default_port`]; if
    /// that port is in use, a single-node job gets any free port.
    #[n(0)]
    pub fixed_port: Option<u16>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_template_expands_only_if_all_its_variables_are_set() {
        let value_of = |name: &str| (name == "YARD_RANK").then_some("${YARD_RANK}");
        let expand_template = |template: &str| Variable::new("X", template).expand(value_of);
        assert_eq!(
            expand_template("r${YARD_RANK}").unwrap(),
            "r${YARD_RANK}",
            "values are not expanded again"
        );
        assert_eq!(expand_template("1$2").unwrap(), "1$2");
        assert_eq!(expand_template("${YARD_RANK}${YARD_MASTER_PORT}"), None);
    }
}
