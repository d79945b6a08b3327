//! Why an assignment cannot be prepared on this node: each names the value and the fix.

use std::path::PathBuf;
use thiserror::Error;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_runtime::reserved_space::is_full;

/// Why preparing failed.
#[derive(Debug, Error)]
pub enum PrepareError {
    /// The stored details cannot be read.
    #[error("cannot read the assignment details: {0}")]
    Details(String),
    /// The job file is none that this release understands: a later one will have taken it.
    #[error("this agent version cannot run the job: {0}; upgrade the agent on this node")]
    Spec(String),
    /// The details do not fit the spec.
    #[error("the assignment (node {node} of {nodes}, group {group}) does not match the job spec")]
    Shape {
        /// Position of the node.
        node: u32,
        /// Nodes of the gang.
        nodes: usize,
        /// The group.
        group: u8,
    },
    /// The owner has no unix account.
    #[error(
        "the job's owner has no unix login; ask an operator to run: yard user set NAME \
         --unix LOGIN, or for a pool with a provider: yard pool set POOL --create-accounts"
    )]
    NoLogin,
    /// The login is unknown here.
    #[error(
        "there is no account {login} on node {node}; create it, give the owner another login, \
         or for a pool with a provider run: yard pool set POOL --create-accounts"
    )]
    NoAccount {
        /// The login.
        login: String,
        /// The node.
        node: String,
    },
    /// Only root becomes somebody else.
    #[error(
        "the agent on node {node} runs as {own} and cannot start processes as {login}; run \
         the agent as root, or submit as {own}"
    )]
    OtherAccount {
        /// The login that is asked for.
        login: String,
        /// The agent's own.
        own: String,
        /// The node.
        node: String,
    },
    /// The account has the rights of root.
    #[error(
        "cannot run jobs as {login} on node {node}: the account has root privileges; give \
         the owner another login, or add this one to root_logins in the node's agent.toml"
    )]
    Root {
        /// The login.
        login: String,
        /// The node.
        node: String,
    },
    /// The name service does not answer.
    #[error("cannot look up account {login}: {errno}")]
    Lookup {
        /// The login.
        login: String,
        /// The system's answer.
        errno: nix::errno::Errno,
    },
    /// The working directory is not there.
    #[error(
        "the working directory {path} does not exist on node {node}; set workdir: to a \
         directory that every node has, or use a shared file system"
    )]
    Workdir {
        /// The directory.
        path: PathBuf,
        /// The node.
        node: String,
    },
    /// No mount namespace can be made or entered.
    #[error(
        "node {node} cannot mount volumes privately for a job; run its agent as root, with \
         permission to create mount namespaces"
    )]
    NoMounts {
        /// The node.
        node: String,
    },
    /// The job must not run without them.
    #[error("cannot apply the pool's network restrictions: {0}")]
    Egress(std::io::Error),
    /// Secrets cannot be handed over.
    #[error("cannot pass the secrets to the job: {0}")]
    Secret(std::io::Error),
    /// A directory or file of the attempt cannot be made.
    #[error("cannot create {path}: {source}")]
    Scratch {
        /// Which.
        path: PathBuf,
        /// The system's answer.
        source: std::io::Error,
    },
    /// What was fetched of the job's files is gone.
    #[error("the job's code is missing on the node: {0}")]
    Code(std::io::Error),
    /// What was fetched or made of the job's image is gone.
    #[error("the job's image is not ready on the node: {0}")]
    Image(std::io::Error),
    /// An input is not on the node, and others may have it.
    #[error("{why}")]
    Input {
        /// Its position among all of them.
        at: u16,
        /// Which, and what is there instead.
        why: String,
    },
    /// A limit cannot be set.
    #[error("{0}: {source}", source = std::error::Error::source(.0).map_or(String::new(),
        ToString::to_string))]
    Limits(#[from] crate::cgroup::CgroupError),
    /// A text holds a NUL.
    #[error("an argument or environment variable of the job contains a NUL byte: {0}")]
    Nul(String),
    /// Somebody else listens where the ranks are to meet.
    #[error(
        "rendezvous port {port} is in use on node {node}; the next attempt gets another \
         port, unless launch_options.port is set"
    )]
    Port {
        /// The port.
        port: u16,
        /// The node.
        node: String,
    },
    /// Ranks cannot communicate over the interface that the job names.
    #[error(
        "cannot use launch_options.interface {name} on node {node}: {why}; remove the option, \
         or name an interface that connects all nodes of the job"
    )]
    Interface {
        /// The interface.
        name: String,
        /// The node.
        node: String,
        /// What is wrong with it there.
        why: String,
    },
    /// Its MPI is not the one that its ranks are started for.
    #[error(transparent)]
    Mpi(#[from] MpiError),
    /// Its ranks would not find each other.
    #[error(
        "cannot launch Open MPI ranks on node {node}: {why}; the next attempt may run \
         elsewhere, or use launch: custom to run your own mpirun"
    )]
    RankServer {
        /// The node.
        node: String,
        /// What is wrong there.
        why: String,
    },
    /// An agent of the gang does not listen.
    #[error(
        "node {node} does not accept connections from other nodes, which this launcher needs \
         for multi-node jobs; set listen in its agent.toml, or use nodes: 1"
    )]
    Unlinked {
        /// The node.
        node: String,
    },
    /// An agent of the gang is not reached: which, from where and why.
    #[error("{0}; allow agents to connect to each other's listen port")]
    Unreached(String),
}

impl PrepareError {
    /// The step that failed, as the coordinator counts it.
    #[must_use]
    pub fn step(&self) -> PrepareStep {
        match self {
            PrepareError::NoLogin => PrepareStep::Login,
            PrepareError::NoAccount { .. }
            | PrepareError::OtherAccount { .. }
            | PrepareError::Root { .. }
            | PrepareError::Lookup { .. } => PrepareStep::Account,
            PrepareError::Workdir { .. } => PrepareStep::Workdir,
            PrepareError::NoMounts { .. } => PrepareStep::Mount,
            PrepareError::Secret(_) => PrepareStep::Secret,
            PrepareError::Image(_) => PrepareStep::Image,
            PrepareError::Scratch { source, .. } if is_full(source) => PrepareStep::Disk,
            PrepareError::Limits(_) | PrepareError::Egress(_) | PrepareError::Scratch { .. } => {
                PrepareStep::Limits
            }
            PrepareError::Details(_)
            | PrepareError::Spec(_)
            | PrepareError::Shape { .. }
            | PrepareError::Code(_) => PrepareStep::Code,
            PrepareError::Port { .. }
            | PrepareError::Unreached(_)
            | PrepareError::RankServer { .. } => PrepareStep::Barrier,
            // What no other try and no other machine would change.
            PrepareError::Mpi(_)
            | PrepareError::Interface { .. }
            | PrepareError::Unlinked { .. }
            | PrepareError::Nul(_)
            | PrepareError::Input { .. } => PrepareStep::Setup,
        }
    }

    /// How an attempt ends for it.
    #[must_use]
    pub fn cause(&self) -> ExitCause {
        match self {
            PrepareError::Input { at, .. } => ExitCause::InputMissing(*at),
            error => ExitCause::PrepareFailed(error.step()),
        }
    }
}

/// Why ranks are not started.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MpiError {
    /// The job, or whoever starts its ranks, has another one than its program.
    #[error(
        "{program} uses {built} ({library}), but its ranks are started for {started}: set \
         launch_options.mpi: {word}"
    )]
    Other {
        /// The program.
        program: PathBuf,
        /// What it is linked against.
        library: String,
        /// Its family, as people know it.
        built: &'static str,
        /// The same as job files have it.
        word: &'static str,
        /// The family of whoever starts it.
        started: &'static str,
    },
    /// A rank has loaded another Open MPI than the one that was found, and finds nobody.
    #[error(
        "{program} uses the Open MPI in {library}, but its ranks are started for the one in \
         {known}: set PATH and LD_LIBRARY_PATH in env:, or run its mpirun with launch: custom"
    )]
    Elsewhere {
        /// The program.
        program: PathBuf,
        /// The library that it has loaded.
        library: PathBuf,
        /// The one that was found before.
        known: PathBuf,
    },
}

/// The exit code of a preparation program if the job names something that is missing or that its
/// user may not access. Another node would fail in the same way.
pub const EXIT_JOB_ERROR: u8 = 65;
