//! The reasons why an assignment cannot be prepared on this node. Where a user or an operator can
//! fix the cause, the message says how.

use std::path::PathBuf;
use thiserror::Error;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_runtime::reserved_space::is_disk_full;

/// Why an assignment cannot be prepared.
#[derive(Debug, Error)]
pub enum PrepareError {
    /// The shim's input for the assignment cannot be read from its file.
    #[error("cannot read the assignment details: {0}")]
    UnreadableShimInput(String),
    /// The coordinator could not compile the job spec, probably because a newer one accepted it.
    #[error(
        "cannot run the job: the coordinator cannot compile its spec; upgrade the coordinators, or \
         submit the job again"
    )]
    NoLaunchSpec,
    /// The assignment's node or node group does not match the job spec.
    #[error(
        "the assignment (node {node_rank} of {node_count}, group {group}) does not match the job \
         spec"
    )]
    AssignmentMismatch {
        /// The node's position in the gang.
        node_rank: u32,
        /// The number of nodes in the gang.
        node_count: usize,
        /// The index of the assignment's node group. A job has one group for each of its roles.
        group: u8,
    },
    /// The job's owner has no Unix login.
    #[error(
        "the job's owner has no unix login; ask an operator to run: yard user set NAME \
         --unix LOGIN, or for a pool with a provider: yard pool set POOL --create-accounts"
    )]
    NoLogin,
    /// The login does not exist on this node.
    #[error(
        "there is no account {login} on {}; create it, give the owner another login, \
         or for a pool with a provider run: yard pool set POOL --create-accounts",
        describe_node(.node)
    )]
    NoAccount {
        /// The login.
        login: String,
        /// The node.
        node: String,
    },
    /// The job needs another account, but the agent is not root.
    #[error(
        "the agent on {} runs as {agent_login} and cannot start processes as {login}; run \
         the agent as root, or submit as {agent_login}",
        describe_node(.node)
    )]
    CannotSwitchAccount {
        /// The requested login.
        login: String,
        /// The agent's login.
        agent_login: String,
        /// The node.
        node: String,
    },
    /// The account has root privileges.
    #[error(
        "cannot run jobs as {login} on {}: the account has root privileges; give \
         the owner another login, or add this one to root_logins in the node's agent.toml",
        describe_node(.node)
    )]
    RootAccount {
        /// The login.
        login: String,
        /// The node.
        node: String,
    },
    /// The name service lookup failed.
    #[error("cannot look up account {login}: {errno}")]
    AccountLookup {
        /// The login.
        login: String,
        /// The underlying OS error.
        errno: nix::errno::Errno,
    },
    /// The working directory does not exist.
    #[error(
        "the working directory {path} does not exist on node {node}; set workdir: to a \
         directory that every node has, or use a shared file system"
    )]
    MissingWorkdir {
        /// The directory.
        path: PathBuf,
        /// The node.
        node: String,
    },
    /// An entry of `checkpoint.path` is not deleted with the attempt, so no snapshot may be
    /// restored to it.
    #[error(
        "checkpoint.path: {0} is not in the job's own copy of its code or image; name a path in \
         that copy, or set checkpoint.dir instead if this one is on shared storage"
    )]
    CheckpointPathNotPrivate(PathBuf),
    /// This node has only its own disk where another node of the gang has a mount.
    #[error(
        "checkpoint: {directory} is on the local disk of node {node}, but on a FUSE mount on node \
         {other_node}; an operator must mount that file system on {node}"
    )]
    CheckpointMountMissing {
        /// The job's `checkpoint.dir`.
        directory: String,
        /// This node.
        node: String,
        /// A node that has the mount.
        other_node: String,
    },
    /// The task's checkpoint is not in `checkpoint.dir`. The text has the cause and the fix.
    #[error("checkpoint: {0}")]
    CannotResume(String),
    /// A mount namespace cannot be created or entered.
    #[error(
        "node {node} cannot mount volumes privately for a job; run its agent as root, with \
         permission to create mount namespaces"
    )]
    NoMountNamespace {
        /// The node.
        node: String,
    },
    /// The pool's network restrictions, which are mandatory, cannot be applied.
    #[error("cannot apply the pool's network restrictions: {0}")]
    NetworkRestrictions(std::io::Error),
    /// The secrets cannot be passed to the job.
    #[error("cannot pass the secrets to the job: {0}")]
    PassSecrets(std::io::Error),
    /// A directory or file of the attempt cannot be created, opened or read.
    #[error("cannot create {path}: {source}")]
    FileAccess {
        /// The directory or file.
        path: PathBuf,
        /// The underlying OS error.
        source: std::io::Error,
    },
    /// The job's downloaded code is missing.
    #[error("the job's code is missing on the node: {0}")]
    MissingCode(std::io::Error),
    /// The job's downloaded or unpacked image is missing, or its mount namespace cannot be passed
    /// to the shim.
    #[error("the job's image is not ready on the node: {0}")]
    ImageNotReady(std::io::Error),
    /// An input is missing on this node; other nodes may have it.
    #[error("{message}")]
    MissingInput {
        /// The input's index in the job's list of inputs.
        input_index: u16,
        /// A message that names the input and the problem.
        message: String,
    },
    /// A cgroup cannot be created or entered, or one of its limits cannot be set.
    #[error("{0}: {source}", source = std::error::Error::source(.0).map_or(String::new(),
        ToString::to_string))]
    Cgroup(#[from] crate::cgroup::CgroupError),
    /// An argument or environment variable contains a NUL byte.
    #[error("an argument or environment variable of the job contains a NUL byte: {0}")]
    NulByte(String),
    /// Another process listens on the rendezvous port.
    #[error(
        "rendezvous port {port} is in use on node {node}; the next attempt gets another \
         port, unless launch_options.port is set"
    )]
    PortInUse {
        /// The port.
        port: u16,
        /// The node.
        node: String,
    },
    /// Ranks cannot communicate over the interface that the job names.
    #[error(
        "cannot use launch_options.interface {name} on node {node}: {reason}; remove the option, \
         or name an interface that connects all nodes of the job"
    )]
    UnusableInterface {
        /// The interface.
        name: String,
        /// The node.
        node: String,
        /// Why the interface is unusable on that node.
        reason: String,
    },
    /// The program uses a different MPI library than the one that its ranks are launched for.
    #[error(transparent)]
    Mpi(#[from] MpiError),
    /// The server through which Open MPI ranks find each other is unavailable.
    #[error(
        "cannot launch Open MPI ranks on node {node}: {reason}; the next attempt may run \
         elsewhere, or use launch: custom to run your own mpirun"
    )]
    OpenMpiServer {
        /// The node.
        node: String,
        /// The cause.
        reason: String,
    },
    /// An agent of the gang does not accept connections from its peers.
    #[error(
        "node {node} does not accept connections from other nodes, which this launcher needs \
         for multi-node jobs; set listen in its agent.toml, or use nodes: 1"
    )]
    PeerNotListening {
        /// The node.
        node: String,
    },
    /// An agent of the gang is unreachable. The text names both nodes and the cause.
    #[error("{0}; allow agents to connect to each other's listen port")]
    PeerUnreachable(String),
}

impl PrepareError {
    /// The prepare step that the failure is reported under, which also determines whose fault it
    /// is. There are few steps, so some cover more than their name suggests:
    ///
    /// - `Limits` also covers network restrictions and the creation of files.
    /// - `Code` also covers the shim's input and the job spec.
    /// - `Barrier` covers failures to connect the nodes or ranks of a gang.
    /// - `Setup` covers other errors that count as the user's fault, since a change to the job's
    ///   settings avoids them.
    #[must_use]
    pub fn step(&self) -> PrepareStep {
        match self {
            PrepareError::NoLogin => PrepareStep::Login,
            PrepareError::NoAccount { .. }
            | PrepareError::CannotSwitchAccount { .. }
            | PrepareError::RootAccount { .. }
            | PrepareError::AccountLookup { .. } => PrepareStep::Account,
            PrepareError::MissingWorkdir { .. } => PrepareStep::Workdir,
            PrepareError::NoMountNamespace { .. } | PrepareError::CheckpointMountMissing { .. } => {
                PrepareStep::Mount
            }
            PrepareError::PassSecrets(_) => PrepareStep::Secret,
            PrepareError::ImageNotReady(_) => PrepareStep::Image,
            PrepareError::FileAccess { source, .. } if is_disk_full(source) => PrepareStep::Disk,
            PrepareError::Cgroup(_)
            | PrepareError::NetworkRestrictions(_)
            | PrepareError::FileAccess { .. } => PrepareStep::Limits,
            PrepareError::UnreadableShimInput(_)
            | PrepareError::NoLaunchSpec
            | PrepareError::AssignmentMismatch { .. }
            | PrepareError::MissingCode(_) => PrepareStep::Code,
            PrepareError::PortInUse { .. }
            | PrepareError::PeerUnreachable(_)
            | PrepareError::OpenMpiServer { .. } => PrepareStep::Barrier,
            PrepareError::Mpi(_)
            | PrepareError::UnusableInterface { .. }
            | PrepareError::PeerNotListening { .. }
            | PrepareError::NulByte(_)
            | PrepareError::CheckpointPathNotPrivate(_)
            | PrepareError::CannotResume(_)
            | PrepareError::MissingInput { .. } => PrepareStep::Setup,
        }
    }

    /// The exit cause of an attempt that fails with this error. `MissingInput` has a cause of its
    /// own, because other nodes may have the input.
    #[must_use]
    pub fn exit_cause(&self) -> ExitCause {
        match self {
            PrepareError::MissingInput { input_index, .. } => ExitCause::InputMissing(*input_index),
            error => ExitCause::PrepareFailed(error.step()),
        }
    }
}

/// A mismatch between a program's MPI library and its launcher.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MpiError {
    /// The program's MPI implementation differs from the one that its ranks are launched for.
    #[error(
        "{program} uses {linked_mpi} ({library}), but its ranks are started for {launched_mpi}: \
         set launch_options.mpi: {option_value}"
    )]
    WrongImplementation {
        /// The program.
        program: PathBuf,
        /// The MPI library that the program is linked against.
        library: String,
        /// The display name of that library's MPI implementation.
        linked_mpi: &'static str,
        /// The value of `launch_options.mpi` for that implementation.
        option_value: &'static str,
        /// The MPI implementation that the ranks are launched for.
        launched_mpi: &'static str,
    },
    /// A rank has loaded a different Open MPI installation than the detected one, so it cannot find
    /// its peers.
    #[error(
        "{program} uses the Open MPI in {loaded_library}, but its ranks are started for the one in \
         {detected_library}: set PATH and LD_LIBRARY_PATH in env:, or run its mpirun with \
         launch: custom"
    )]
    WrongInstallation {
        /// The program.
        program: PathBuf,
        /// The library that the rank has loaded.
        loaded_library: PathBuf,
        /// The library that was detected before the launch.
        detected_library: PathBuf,
    },
}

/// The exit code with which a prepare step's program reports that the job is at fault: the job
/// refers to something that is missing, or that its user may not access. Another node would fail in
/// the same way.
pub const EXIT_JOB_ERROR: u8 = 65;

/// Refers to the node in an account error. `name` is empty if it is unknown.
fn describe_node(name: &str) -> String {
    if name.is_empty() { "this node".into() } else { format!("node {name}") }
}
