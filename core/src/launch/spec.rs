//! Launch specs: what an agent carries out for one assignment, whatever job file it came from.
//!
//! Fields are only ever added, with a default. An agent that meets a variant which it does not know
//! refuses the assignment; it gets none, since what earlier agents cannot do is a capability
//! ([`crate::command::capability`]).

use super::data::{CodeRef, InputSpec, MountSpec, OutputSpec, SecretSpec};
use super::image::ImageSpec;
use crate::locality::LocalityKeys;
use crate::retry::CausePattern;
use minicbor::{Decode, Encode};
use yard_common::spec::placeholder::{Piece, expand, pieces};
use yard_common::spec::python::PythonOptions;

/// What an agent carries out for one assignment. Beside it stand the gang, the GPUs and the
/// amounts.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LaunchSpec {
    /// Who starts the ranks.
    #[n(0)]
    pub starts: Starts,
    /// What each rank runs.
    #[n(1)]
    pub program: Program,
    /// What runs once on the node before its first task.
    #[n(2)]
    pub prepare: Option<Prepare>,
    /// Variables of the launcher, as templates. Those of the job go over them.
    #[n(3)]
    pub variables: Vec<Variable>,
    /// Variables of the job, taken as they are.
    #[n(4)]
    pub env: Vec<Variable>,
    /// Where ranks start, below the directory of code or submission unless it is absolute; none:
    /// there.
    #[n(5)]
    pub workdir: Option<Box<str>>,
    /// The mode that new files do not get.
    #[n(6)]
    pub umask: u16,
    /// Limits of each process.
    #[n(7)]
    pub limits: Limits,
    /// How ranks are stopped.
    #[n(8)]
    pub stop: Stop,
    /// How ranks are asked for a checkpoint; none: they are not.
    #[n(9)]
    pub checkpoint: Option<Checkpoint>,
    /// What becomes of their output.
    #[n(10)]
    pub output: Output,
    /// How ranks see their GPUs.
    #[n(11)]
    pub gpus: GpuView,
    /// Present where ranks find the first of them by a port, `YARD_MASTER_PORT`.
    #[n(12)]
    pub port: Option<RankPort>,
    /// Ends of processes for which the job has a rule of its own: they mean something there.
    #[n(13)]
    pub expected: Vec<CausePattern>,
    /// After how much silence it is told, in milliseconds; none: never.
    #[n(14)]
    pub silence_ms: Option<u64>,
    /// The shell of somebody who visits the job and has none of their own.
    #[n(15)]
    pub shell: Box<str>,
    /// Programs that stand before others of their name on the job's `PATH`.
    #[n(16)]
    #[cbor(default)]
    pub wrappers: Vec<Wrapper>,
    /// Whether the nodes look if they reach each other before the start.
    #[n(19)]
    #[cbor(default)]
    pub preflight: bool,
    /// The files that are shipped with the job.
    #[n(20)]
    pub code: Option<CodeRef>,
    /// The file of them that lists its Python packages.
    #[n(21)]
    pub packages: Option<Box<str>>,
    /// How that file is installed; none: without options.
    #[n(29)]
    pub python: Option<Box<PythonOptions>>,
    /// Volumes, a directory before what lies below it.
    #[n(22)]
    #[cbor(default)]
    pub mounts: Vec<MountSpec>,
    /// What it reads.
    #[n(23)]
    #[cbor(default)]
    pub inputs: Vec<InputSpec>,
    /// What it leaves.
    #[n(24)]
    #[cbor(default)]
    pub outputs: Vec<OutputSpec>,
    /// What it is told in confidence, by names.
    #[n(25)]
    #[cbor(default)]
    pub secrets: Vec<SecretSpec>,
    /// How long a node may take to prepare, in milliseconds; none: the coordinator is of the
    /// version before.
    #[n(26)]
    pub prepare_ms: Option<u64>,
    /// By which names the leader knows what the node keeps of it.
    #[n(27)]
    pub locality: Option<Box<LocalityKeys>>,
    /// The root file system of the ranks; none: that of the node.
    #[n(28)]
    pub image: Option<Box<ImageSpec>>,
    /// The network interface that the job names. The node checks it.
    #[n(30)]
    pub interface: Option<Box<str>>,
    /// If the command starts the ranks: the network devices of the whole gang, as UCX names them.
    #[n(31)]
    pub gang_devices: Option<Vec<Box<str>>>,
    /// The logs and files that have the job's metrics.
    #[n(32)]
    pub metrics: Option<Box<super::MetricSources>>,
    /// The job's external tracker.
    #[n(33)]
    pub tracker: Option<Box<super::Tracker>>,
    /// Present for a trial of a search.
    #[n(34)]
    pub trial: Option<Box<super::TrialSpec>>,
    /// Present for a worker of a batch scoring job.
    #[n(35)]
    pub worker: Option<Box<super::WorkerSpec>>,
}

/// A program that adds something to the words that it is called with, and runs the next one of its
/// name.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Wrapper {
    /// Its name.
    #[n(0)]
    pub name: Box<str>,
    /// Its script, which names its interpreter.
    #[n(1)]
    pub text: Box<str>,
}

/// Who starts the ranks of a gang.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Starts {
    /// Each node its own.
    #[n(0)]
    Ranks,
    /// The first node starts the first rank, which starts whatever else there is.
    #[n(1)]
    FirstRank,
    /// The first node starts a program, which starts the ranks of all nodes.
    #[n(2)]
    Program(#[n(0)] Starter),
}

/// A program that starts the ranks of all nodes, such as `mpirun`.
///
/// It reaches the other nodes by the command `YARD_RSH`, which stands in for `ssh`. Beside
/// `YARD_HOSTFILE` is the directory [`RANK_OUTPUT`], where each rank of a node finds two pipes for
/// its output, `RANK.out` and `RANK.err`, and one for its exit code if it fails, `RANK.end`, which
/// earlier agents do not make.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Starter {
    /// Its words; those of the job's program stand behind them.
    #[n(0)]
    pub words: Vec<Word>,
    /// Variables of it and of what it starts, as templates. They go over those of the job.
    #[n(1)]
    pub variables: Vec<Variable>,
    /// Present where ranks speak MPI, and the program is that of Open MPI. An agent that finds
    /// another MPI starts them by itself; earlier ones do not know how, and run the program.
    #[n(2)]
    #[cbor(default)]
    pub mpi: Option<Mpi>,
}

/// What a job says of its MPI.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Mpi {
    /// Which it is; none: found out on the node.
    #[n(0)]
    pub kind: Option<MpiKind>,
    /// Whether each rank has CPUs of its own.
    #[n(1)]
    pub binds: bool,
    /// Whether each rank stays on CPUs that belong together, beside others.
    #[n(2)]
    #[cbor(default)]
    pub within: Option<CpuGroup>,
}

/// CPUs that belong together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum CpuGroup {
    /// Those of a socket.
    #[n(0)]
    Socket,
    /// Those of a NUMA node.
    #[n(1)]
    Numa,
}

/// A family of MPI libraries. What starts ranks of one knows nothing of the other.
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

/// See [`Starter`].
pub const RANK_OUTPUT: &str = "output";

/// A variable of a process.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Variable {
    /// Its name.
    #[n(0)]
    pub name: Box<str>,
    /// Its value, or the template of it.
    #[n(1)]
    pub value: Box<str>,
}

impl Variable {
    /// A variable.
    #[must_use]
    pub fn new(name: &str, value: impl Into<Box<str>>) -> Variable {
        Variable { name: name.into(), value: value.into() }
    }

    /// The value of a template, given the variables that are set before it; none if it names one
    /// that is not there: what is no rank has no `YARD_RANK`, and gets no `RANK`.
    #[must_use]
    pub fn fill<'v>(&self, value: impl Fn(&str) -> Option<&'v str>) -> Option<String> {
        let is_there = |piece: Piece<'_>| match piece {
            Piece::Text(_) => true,
            Piece::Placeholder(name) => value(name).is_some(),
        };
        pieces(&self.value).all(is_there).then(|| expand(&self.value, value))
    }
}

/// A command that is ready to run.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Program {
    /// Its words.
    #[n(0)]
    pub words: Vec<Word>,
    /// The script that has to be in a file, if there is one.
    #[n(1)]
    pub script: Option<Script>,
}

/// A word of a command.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Word {
    /// As it is.
    #[n(0)]
    Text(#[n(0)] Box<str>),
    /// With the values of variables in place of `${NAME}`; one that is not there is nothing.
    #[n(1)]
    Template(#[n(0)] Box<str>),
    /// The path of the script.
    #[n(2)]
    Script,
}

impl Word {
    /// The word for a process with these variables.
    #[must_use]
    pub fn fill<'v>(&self, script: &str, value: impl Fn(&str) -> Option<&'v str>) -> String {
        match self {
            Word::Text(text) => text.to_string(),
            Word::Template(text) => expand(text, value),
            Word::Script => script.to_string(),
        }
    }
}

/// A script that is run from a file: so it has a name, may be as long as a job file, and a program
/// that starts itself anew finds itself.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Script {
    /// What is in the file.
    #[n(0)]
    pub text: Box<str>,
    /// The extension of its name, without a dot; empty: none.
    #[n(1)]
    pub extension: Box<str>,
    /// What reads it.
    #[n(2)]
    pub reader: Reader,
}

/// What reads a script, as far as that matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Reader {
    /// A shell. It stays the main process of its rank, and waits for whatever the script runs: from
    /// a file it never becomes the program of its last line, as it does with a line of its command.
    #[n(0)]
    Shell,
    /// Python, which looks for modules beside the file.
    #[n(1)]
    Python,
    /// Something else.
    #[n(2)]
    Other,
}

/// What runs once on a node before the first task, with the variables of that task.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Prepare {
    /// The command.
    #[n(0)]
    pub program: Program,
    /// How long it may take, in milliseconds.
    #[n(1)]
    pub timeout_ms: u64,
}

/// Limits of each process, but for `pids`. None: as the node has it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Limits {
    /// Open files.
    #[n(0)]
    pub nofile: Bound,
    /// Bytes of locked memory.
    #[n(1)]
    pub memlock: Bound,
    /// Bytes of a core file.
    #[n(2)]
    pub core: Bound,
    /// Bytes of the stack.
    #[n(3)]
    pub stack: Option<Bound>,
    /// Processes and threads of the whole assignment.
    #[n(4)]
    pub pids: Option<Bound>,
}

/// How high a limit is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Bound {
    /// As high as the node allows.
    #[n(0)]
    Max,
    /// So high.
    #[n(1)]
    At(#[n(0)] u64),
}

/// How ranks are stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Stop {
    /// Linux's number of the first signal.
    #[n(0)]
    pub signal: i32,
    /// From it to the kill, in milliseconds.
    #[n(1)]
    pub grace_ms: u64,
    /// Whether every process gets it, and not the main one of each rank alone.
    #[n(2)]
    pub to_all: bool,
}

/// How ranks are asked for a checkpoint, beside the file that they look for.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Checkpoint {
    /// Where they write it.
    #[n(0)]
    pub dir: Box<str>,
    /// Linux's number of a signal that they get; none: the file only.
    #[n(1)]
    pub signal: Option<i32>,
    /// How long before the time limit they are asked, in milliseconds.
    #[n(2)]
    pub notice_ms: u64,
    /// How often they are asked, in milliseconds; none: when one is needed.
    #[n(3)]
    pub every_ms: Option<u64>,
    /// Whether each attempt has a directory of its own below `dir`.
    #[n(4)]
    #[cbor(default)]
    pub published: bool,
    /// Whether the cluster takes their reports.
    #[n(5)]
    #[cbor(default)]
    pub reports: bool,
    /// Where the last checkpoint of the task is, and its step; none: it has reported none.
    #[n(6)]
    pub resume: Option<(Box<str>, u64)>,
    /// The checkpoint before that one, and its step.
    #[n(7)]
    pub previous: Option<(Box<str>, u64)>,
    /// The name of the node that reported the last checkpoint.
    #[n(8)]
    pub reported_by: Option<Box<str>>,
    /// `checkpoint.format`; none: the job reports its checkpoints itself.
    #[n(9)]
    pub format: Option<Box<str>>,
    /// An option that is appended to the command of the ranks, with the checkpoint to resume from.
    #[n(10)]
    pub resume_flag: Option<Box<str>>,
    /// Whether each task has its own directory below `dir` in simple mode.
    #[n(11)]
    #[cbor(default)]
    pub per_task: bool,
    /// Whether the attempt has several nodes, all of which can check that they share `dir`.
    #[n(12)]
    #[cbor(default)]
    pub checks_sharing: bool,
    /// Whether the cluster was restored, and the task has published no checkpoint since. Its
    /// storage may then have a newer one than `resume`.
    #[n(13)]
    #[cbor(default)]
    pub restored: bool,
}

/// What becomes of output.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Output {
    /// Bytes that are kept of each rank.
    #[n(0)]
    pub bytes_max: u64,
    /// For how long after the end, in milliseconds.
    #[n(1)]
    pub keep_ms: u64,
    /// A directory of the user's that gets a copy.
    #[n(2)]
    pub dir: Option<Box<str>>,
    /// Whether the copy is in a directory for each task: the job has several.
    #[n(3)]
    pub by_task: bool,
}

/// How ranks see their GPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct GpuView {
    /// Each its own share, and not all of the assignment.
    #[n(0)]
    pub by_rank: bool,
    /// By position, and not by UUID.
    #[n(1)]
    pub by_index: bool,
}

/// The port at which ranks find the first of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RankPort {
    /// The one that the job names; none: one that is free.
    #[n(0)]
    pub fixed: Option<u16>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_template_needs_all_that_it_names() {
        let value = |name: &str| (name == "YARD_RANK").then_some("${YARD_RANK}");
        let fill = |template: &str| Variable::new("X", template).fill(value);
        assert_eq!(fill("r${YARD_RANK}").unwrap(), "r${YARD_RANK}", "values are not read again");
        assert_eq!(fill("1$2").unwrap(), "1$2");
        assert_eq!(fill("${YARD_RANK}${YARD_MASTER_PORT}"), None);
    }
}
