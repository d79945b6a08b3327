//! Builds the processes of a task on this node from the launch spec.

use super::command::words;
use super::environment::{self, Variables};
use super::mpi::{self, Protocol};
use super::mpi_kind::{self, DetectedMpi};
use super::orders::Orders;
use super::sandbox::{NamedProgram, Sandbox};
use super::{port, virtual_env};
use crate::log_export::{LogExport, Target};
use crate::pmix;
use std::ffi::CString;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::search_path;
use yard_agent_base::task_files::{self, TaskFiles};
use yard_agent_sys::CpuShare;
use yard_common::id::{AttemptNumber, TaskIndex};
use yard_core::launch::{RANK_OUTPUT, Starts};

/// This node's role in a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeRole {
    /// The shim starts this node's ranks.
    Ranks,
    /// The shim starts a launcher, which starts the ranks of the whole gang.
    Launcher,
    /// The shim runs the programs that the launcher on the first node requests.
    Helpers,
}

/// One process to start.
#[derive(Debug)]
pub(crate) struct Process {
    /// Its rank on this node; none for a launcher.
    pub(crate) local_rank: Option<u32>,
    /// The executable's candidate paths, in search order.
    pub(crate) paths: Vec<CString>,
    /// The argument vector, starting with the program's name.
    pub(crate) argv: Vec<CString>,
    /// The environment, as `NAME=value` strings.
    pub(crate) variables: Vec<CString>,
    /// The log files for stdout and stderr.
    pub(crate) streams: [PathBuf; 2],
    /// The CPUs that it is bound to; none: it may use all.
    pub(crate) cpus: Option<CpuShare>,
    /// Text to write at the start of its stderr, such as a warning about a missing environment.
    pub(crate) stderr_preamble: Option<String>,
    /// Its standard input, if any.
    pub(crate) input: Option<File>,
    /// Its working directory; `None` for that of the ranks.
    pub(crate) directory: Option<CString>,
    /// Whether it keeps the agent's user and privileges, instead of running as the job's user.
    pub(crate) is_privileged: bool,
    /// Whether the executable is on the node, so that it runs outside the job's image.
    pub(crate) runs_outside_image: bool,
    /// Whether it gets the root directory of the job's image as its extra file descriptor.
    pub(crate) reads_image: bool,
}

/// A named pipe to which a rank that a launcher starts writes its stdout or stderr.
#[derive(Debug)]
pub(crate) struct OutputPipe {
    /// The path of the pipe.
    pub(crate) name: PathBuf,
    /// The log file of the stream.
    pub(crate) stream: PathBuf,
}

/// What all processes of a task on this node have in common.
#[derive(Debug)]
pub(super) struct TaskContext {
    pub(super) task: TaskIndex,
    pub(super) attempt: AttemptNumber,
    pub(super) files: TaskFiles,
    /// The rendezvous port of the first rank.
    pub(super) port: u16,
    /// When the time limit expires, in seconds since the Unix epoch.
    pub(super) end_s: Option<u64>,
}

/// The processes of one task on this node.
#[derive(Debug)]
pub(crate) struct TaskPlan {
    /// This node's role.
    pub(crate) part: NodeRole,
    /// The processes to start immediately.
    pub(crate) processes: Vec<Process>,
    /// The MPI of the ranks; `None` if they use none.
    mpi: Option<DetectedMpi>,
    /// The MPI bootstrap protocol that the shim serves, if any.
    pub(crate) protocol: Option<Protocol>,
    /// Whether the gang has one rank.
    is_alone: bool,
    /// The log pipes of ranks that a launcher starts.
    pub(crate) output_pipes: Vec<OutputPipe>,
    /// The pipes on which those ranks report how they failed, by local rank.
    pub(crate) exit_pipes: Vec<(u32, PathBuf)>,
    context: TaskContext,
    /// Variables of the gang's launcher and of what it starts; none: there is no launcher.
    launcher: Option<Variables>,
}

impl Sandbox {
    /// The attempt's log export; `None` unless the job sets `logs.dir`.
    fn export(&self, task: TaskIndex, attempt: AttemptNumber) -> Option<LogExport> {
        let Orders { settings, .. } = &self.orders;
        let output = &self.launch.output;
        let dir = output.dir.as_ref()?.to_string();
        let subdirectory = self.attempt_subdirectory(task, attempt);
        let target = Target::new(dir, self.account.identity.as_ref(), self.umask());
        Some(LogExport {
            target,
            subdirectory,
            node: settings.node.clone(),
            bytes_max: output.bytes_max,
        })
    }

    /// Creates the log directory of a task, and records its log export and result paths there.
    fn files(&self, task: TaskIndex, attempt: AttemptNumber) -> Result<TaskFiles, PrepareError> {
        let files = task_files::create_task_logs(self.log_directory(task, attempt), &self.account)?;
        if let Some(export) = self.export(task, attempt) {
            let path = || files.directory.clone();
            let noted = export.save(&files.directory);
            noted.map_err(|source| PrepareError::Scratch { path: path(), source })?;
        }
        self.record_result_paths(task, attempt);
        Ok(files)
    }

    /// The port that the job names.
    fn fixed_port(&self) -> Option<u16> {
        self.launch.port.and_then(|port| port.fixed)
    }

    /// The rendezvous port that all nodes derive independently.
    fn usual_port(&self) -> u16 {
        self.fixed_port().unwrap_or_else(|| port::usual(self.orders.id.allocation))
    }

    /// Whether the first rank runs on this node and listens on a rendezvous port.
    fn hosts_rendezvous(&self) -> bool {
        self.launch.port.is_some() && self.orders.assignment.node_rank == 0
    }

    /// The rendezvous port. On the first node, checks that it is free.
    fn port(&self) -> Result<u16, PrepareError> {
        let usual = self.usual_port();
        if !self.hosts_rendezvous() || port::is_free(usual) {
            return Ok(usual);
        }
        // If no other node needs to know the port, any free port will do.
        let is_single_node = self.orders.assignment.nodes.len() == 1;
        let may_use_spare = is_single_node && self.fixed_port().is_none();
        let spare =
            may_use_spare.then(port::SparePort::reserve).flatten().map(|spare| spare.number);
        spare.ok_or_else(|| PrepareError::Port {
            port: usual,
            node: self.orders.settings.node.clone(),
        })
    }

    /// The arguments of a program, expanded with these variables.
    pub(super) fn words(&self, program: NamedProgram<'_>, variables: &Variables) -> Vec<String> {
        let script = self.script(program).unwrap_or_default();
        words(&program.program.words, &script.to_string_lossy(), variables)
    }

    /// Plans this node's processes for a task of the chain.
    pub(crate) fn task(
        &self,
        task: TaskIndex,
        attempt: AttemptNumber,
    ) -> Result<TaskPlan, PrepareError> {
        let assignment = &self.orders.assignment;
        let files = self.files(task, attempt)?;
        files.note(&self.notes, &self.account);
        let end_s = assignment.time_limit_ms.and_then(|ms| wall_s()?.checked_add(ms / 1_000));
        let context = TaskContext { task, attempt, files, port: self.port()?, end_s };
        let is_first_node = assignment.node_rank == 0;
        let mpi = self.find_mpi(&context)?;
        let protocol = self.protocol(mpi.as_ref());
        let part = match &self.launch.starts {
            Starts::Ranks => NodeRole::Ranks,
            Starts::Program(_) if protocol.is_some() => NodeRole::Ranks,
            Starts::FirstRank if is_first_node => NodeRole::Ranks,
            Starts::Program(_) if is_first_node => NodeRole::Launcher,
            Starts::FirstRank | Starts::Program(_) => NodeRole::Helpers,
        };
        let mut launcher = (part != NodeRole::Ranks).then(|| self.environment(&context, None));
        if let (Starts::FirstRank, Some(variables)) = (&self.launch.starts, &mut launcher) {
            self.avoid_bridges(variables);
        }
        let mut processes = Vec::new();
        let mut output_pipes = Vec::new();
        let mut exit_pipes = Vec::new();
        if let (Starts::Program(starter), Some(variables)) = (&self.launch.starts, &mut launcher) {
            environment::fill(&starter.variables, variables);
            if starter.mpi.is_some() {
                mpi::skip_fabrics(variables);
            }
            self.avoid_bridges(variables);
            output_pipes = self.output_pipes(&context.files)?;
            exit_pipes = self.end_pipes();
            if part == NodeRole::Launcher {
                let mut line = words(&starter.words, "", variables);
                line.extend(self.rank_words(variables));
                processes.push(process(None, &line, variables, context.files.streams("launcher"))?);
            }
        }
        for local_rank in self.ranks().filter(|_| part == NodeRole::Ranks) {
            let mut variables = self.environment(&context, Some(local_rank));
            if let (Some(protocol), Starts::Program(starter)) = (protocol, &self.launch.starts) {
                environment::fill(&starter.variables, &mut variables);
                mpi::skip_fabrics(&mut variables);
                self.set_protocol(protocol, local_rank, &mut variables);
            }
            self.avoid_bridges(&mut variables);
            let words = self.rank_words(&variables);
            let streams = context.files.streams(&self.log_name(local_rank));
            let process = process(Some(local_rank), &words, &variables, streams)?;
            processes.push(Process { cpus: self.cpus(local_rank), ..process });
        }
        if let Some(first) = processes.first_mut().filter(|_| self.container.is_none()) {
            let outside = |path: &Path| self.host_path(path);
            first.stderr_preamble = match &self.virtual_env {
                Some(activation) => activation.warnings_text(),
                None => virtual_env::remark(&self.launch.env, outside, &self.orders.settings.node),
            };
        }
        if let Some(process) = processes.first_mut() {
            self.add_checkpoint_notes(&mut process.stderr_preamble);
        }
        Ok(TaskPlan {
            part,
            processes,
            mpi,
            protocol,
            is_alone: assignment.world_size() == 1,
            output_pipes,
            exit_pipes,
            context,
            launcher,
        })
    }

    /// The log pipes for ranks that a launcher starts.
    fn output_pipes(&self, files: &TaskFiles) -> Result<Vec<OutputPipe>, PrepareError> {
        let directory = self.shim_dir.join(RANK_OUTPUT);
        task_files::make_dir(&directory, 0o711)?;
        let streams = self.ranks().flat_map(|rank| files.streams(&self.log_name(rank)));
        let output_pipe = |stream: PathBuf| {
            Some(OutputPipe { name: directory.join(stream.file_name()?), stream })
        };
        Ok(streams.filter_map(output_pipe).collect())
    }

    /// The pipes on which those ranks report their exit.
    fn end_pipes(&self) -> Vec<(u32, PathBuf)> {
        let directory = self.shim_dir.join(RANK_OUTPUT);
        let name = |rank| directory.join(format!("{}.end", self.log_name(rank)));
        self.ranks().map(|rank| (rank, name(rank))).collect()
    }

    /// The local ranks that the shim starts, or creates pipes for.
    fn ranks(&self) -> std::ops::Range<u32> {
        let ranks = self.orders.assignment.node().map_or(0, |node| node.ranks);
        match self.launch.starts {
            Starts::FirstRank => 0..1,
            Starts::Ranks | Starts::Program(_) => 0..ranks,
        }
    }

    /// The base name of a rank's log files: its global rank.
    fn log_name(&self, local_rank: u32) -> String {
        self.orders.assignment.first_rank().saturating_add(local_rank).to_string()
    }

    /// The context of the first task, for programs that run before it starts.
    pub(super) fn before_first_task(&self) -> Result<TaskContext, PrepareError> {
        let (task, attempt) = self.first_task()?;
        self.before_task(task, attempt)
    }

    /// The context of a task, for programs that run before it starts.
    pub(super) fn before_task(
        &self,
        task: TaskIndex,
        attempt: AttemptNumber,
    ) -> Result<TaskContext, PrepareError> {
        let files = self.files(task, attempt)?;
        Ok(TaskContext { task, attempt, files, port: self.usual_port(), end_s: None })
    }

    /// The job's `prepare` command. It has the first task's environment, without the per-rank
    /// variables.
    pub(crate) fn preparation(&self) -> Result<Option<Process>, PrepareError> {
        let Some(program) = self.prepare() else { return Ok(None) };
        let context = self.before_first_task()?;
        let variables = self.environment(&context, None);
        let words = self.words(program, &variables);
        process(None, &words, &variables, context.files.streams("prepare")).map(Some)
    }

    /// The program that creates the log export directory; `None` without a log export.
    pub(crate) fn log_directory_creator(&self) -> Result<Option<Process>, PrepareError> {
        let (task, attempt) = self.first_task()?;
        let Some(export) = self.export(task, attempt) else { return Ok(None) };
        let LogExport { target, subdirectory, node, .. } = export;
        let words = ["yard".into(), "deliver".into(), target.dir, subdirectory, node];
        own_process(&words, &Variables::new(), self.files(task, attempt)?.streams("prepare"))
            .map(Some)
    }

    /// A `yard` subcommand that runs as root, before any of the job's own programs.
    pub(crate) fn root_helper(&self, name: &str, input: File) -> Result<Process, PrepareError> {
        let (task, attempt) = self.first_task()?;
        let words = ["yard", name].map(str::to_string);
        let base =
            own_process(&words, &Variables::new(), self.files(task, attempt)?.streams("prepare"))?;
        let directory = Some(c"/".into());
        Ok(Process { input: Some(input), directory, is_privileged: true, ..base })
    }

    /// The program that unpacks the job's code from `stream` into `to`.
    pub(crate) fn unpacker(&self, to: &Path, stream: File) -> Result<Process, PrepareError> {
        let (task, attempt) = self.first_task()?;
        let words = ["yard".into(), "unpack".into(), to.to_string_lossy().into_owned()];
        let base =
            own_process(&words, &Variables::new(), self.files(task, attempt)?.streams("prepare"))?;
        // The ranks' working directory does not exist until this program has created it.
        Ok(Process { input: Some(stream), directory: Some(c"/".into()), ..base })
    }

    /// A `yard` subcommand that has the job's environment, and reads `order` on standard input.
    pub(crate) fn job_helper(
        &self,
        name: &str,
        order: File,
        directory: CString,
    ) -> Result<Process, PrepareError> {
        let context = self.before_first_task()?;
        let variables = self.environment(&context, None);
        let words = ["yard".to_string(), name.to_string()];
        let base = process(None, &words, &variables, context.files.streams("prepare"))?;
        let paths = vec![c"/proc/self/exe".into()];
        let input = Some(order);
        Ok(Process { paths, input, directory: Some(directory), ..base })
    }

    /// The program that checks whether this node can reach all nodes listed in the file `table`.
    pub(crate) fn network_check(&self, table: &Path) -> Result<Process, PrepareError> {
        let (task, attempt) = self.first_task()?;
        let node_rank = self.orders.assignment.node_rank.to_string();
        let table = table.to_string_lossy().into_owned();
        let words = ["yard".into(), "network-check".into(), node_rank, table];
        let streams = self.files(task, attempt)?.streams("prepare");
        own_process(&words, &Variables::new(), streams)
    }

    /// A program that runs as the job's user before the first task. `words[0]` is its path.
    pub(crate) fn tool(&self, words: &[&str]) -> Result<Process, PrepareError> {
        let (task, attempt) = self.first_task()?;
        let words: Vec<String> = words.iter().map(ToString::to_string).collect();
        let streams = self.files(task, attempt)?.streams("prepare");
        Ok(Process {
            runs_outside_image: true,
            ..process(None, &words, &Variables::new(), streams)?
        })
    }

    /// Like `tool`, but runs the `yard` executable.
    pub(crate) fn own_tool(&self, words: &[&str]) -> Result<Process, PrepareError> {
        Ok(Process { paths: vec![c"/proc/self/exe".into()], ..self.tool(words)? })
    }

    /// The log directory of the first task. Creates it if necessary.
    pub(crate) fn first_logs(&self) -> Result<PathBuf, PrepareError> {
        Ok(self.before_first_task()?.files.directory)
    }

    pub(crate) fn first_task(&self) -> Result<(TaskIndex, AttemptNumber), PrepareError> {
        let first = self.orders.chain.tasks().next();
        first.ok_or_else(|| self.orders.assignment.shape_error())
    }

    /// The shell of an exec session: the user's login shell, or the job's if logins are disabled.
    fn shell(&self) -> String {
        if let Some(container) = &self.container {
            return container.root.info.shell.clone();
        }
        let login_shell = self.account.shell.as_str();
        let is_shell = login_shell.starts_with('/')
            && !login_shell.ends_with("/nologin")
            && !login_shell.ends_with("/false");
        if is_shell { login_shell.into() } else { self.launch.shell.to_string() }
    }
}

impl TaskPlan {
    /// The port on which the first rank listens, if the launcher has one.
    pub(crate) fn rendezvous_port(&self) -> u16 {
        self.context.port
    }

    /// Appends a line to the findings of this task, see [`yard_core::launch::Finding`].
    pub(crate) fn log_finding(&self, line: &str) {
        // A full disk is no reason to fail the task.
        let file = task_files::open_stream(
            &self.context.files.directory.join(yard_agent_base::logs::FINDINGS),
        );
        let _ = file.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()));
    }

    /// An error if another program holds the rendezvous port. Call this after all ranks have
    /// exited.
    pub(crate) fn port_conflict(&self, sandbox: &Sandbox) -> Option<PrepareError> {
        let port = self.context.port;
        let node = &sandbox.orders.settings.node;
        let is_stolen = sandbox.hosts_rendezvous() && !port::is_free(port);
        is_stolen.then(|| PrepareError::Port { port, node: node.clone() })
    }

    /// Adds variables to the ranks of this node, indexed by local rank.
    pub(crate) fn add_variables(
        &mut self,
        per_rank: &[pmix::Variables],
    ) -> Result<(), PrepareError> {
        for (process, variables) in self.processes.iter_mut().zip(per_rank) {
            for (name, value) in variables {
                process.variables.push(c_string(&format!("{name}={value}"))?);
            }
        }
        Ok(())
    }

    /// Whether the ranks may load a different MPI than they were started for. With PMIx they always
    /// may, since a node can have several Open MPI installations.
    pub(crate) fn may_load_other_mpi(&self) -> bool {
        let may_load_other = self.protocol == Some(Protocol::Pmix) && !self.is_alone;
        may_load_other || self.mpi.as_ref().is_some_and(|mpi| !mpi.is_sure)
    }

    /// The process that checks which MPI library the ranks load.
    pub(crate) fn mpi_watch(&self) -> Result<Option<Process>, PrepareError> {
        let Some(mpi) = &self.mpi else { return Ok(None) };
        let mut words = ["yard", "mpi-watch", mpi_kind::word(mpi.kind)].map(String::from).to_vec();
        let known = mpi.served.as_ref().filter(|_| self.protocol == Some(Protocol::Pmix));
        words.extend(known.map(|served| served.mpi.to_string_lossy().into_owned()));
        own_process(&words, &Variables::new(), self.context.files.streams("prepare")).map(Some)
    }

    /// A program that the launcher of the gang asks this node to run.
    pub(crate) fn helper(
        &self,
        sandbox: &Sandbox,
        words: &[String],
    ) -> Result<Process, PrepareError> {
        // The launcher quotes its arguments for a shell, so join them as `ssh` does.
        let line = ["/bin/sh".to_string(), "-c".to_string(), words.join(" ")];
        process(None, &line, &self.variables(sandbox), self.context.files.streams("launcher"))
    }

    /// The variables of a process that is not a rank.
    fn variables(&self, sandbox: &Sandbox) -> Variables {
        self.launcher.clone().unwrap_or_else(|| sandbox.environment(&self.context, None))
    }

    /// The process of an exec session, with a rank's variables. If `words` is empty, it is a shell.
    pub(crate) fn exec_process(
        &self,
        sandbox: &Sandbox,
        local_rank: u32,
        words: &[String],
        term: Option<&str>,
    ) -> Result<Process, PrepareError> {
        let rank = self.processes.iter().find(|process| process.local_rank == Some(local_rank));
        // For a rank that a launcher such as `mpirun` starts, use the variables common to all
        // ranks.
        let mut variables = rank.map_or_else(|| self.variables(sandbox), Process::variables);
        // The exec session must not use the rank's MPI connection or identity.
        let mpi_prefixes = ["PMI_", "PMIX_", "OMPI_COMM_WORLD_", "JSM_"];
        variables.retain(|name, _| !mpi_prefixes.iter().any(|prefix| name.starts_with(prefix)));
        if let Some(term) = term {
            variables.insert("TERM".into(), term.into());
        }
        // A shell command arrives as `/bin/bash -c LINE`, but an image may lack bash.
        let replaces_bash = sandbox.container.is_some()
            && matches!(words, [shell, flag, _] if shell == "/bin/bash" && flag == "-c");
        let mut words = words.to_vec();
        if words.is_empty() || replaces_bash {
            words = [sandbox.shell()].into_iter().chain(words.into_iter().skip(1)).collect();
        }
        process(Some(local_rank), &words, &variables, Default::default())
    }
}

impl Process {
    fn variables(&self) -> Variables {
        let texts = self.variables.iter().map(|text| text.to_string_lossy());
        texts
            .filter_map(|text| {
                text.split_once('=').map(|(name, value)| (name.into(), value.into()))
            })
            .collect()
    }
}

/// A process that runs the shim's own executable, even if that file has since been replaced.
pub(super) fn own_process(
    words: &[String],
    variables: &Variables,
    streams: [PathBuf; 2],
) -> Result<Process, PrepareError> {
    let base = process(None, words, variables, streams)?;
    Ok(Process { paths: vec![c"/proc/self/exe".into()], runs_outside_image: true, ..base })
}

pub(super) fn process(
    local_rank: Option<u32>,
    words: &[String],
    variables: &Variables,
    streams: [PathBuf; 2],
) -> Result<Process, PrepareError> {
    let path = variables.get("PATH").map_or("", String::as_str);
    let program = words.first().map_or("", String::as_str);
    let texts =
        |list: Vec<String>| list.iter().map(|item| c_string(item)).collect::<Result<_, _>>();
    let variable = |(name, value): (&String, &String)| {
        let bytes = [name, "=", value, "\0"].concat().into_bytes();
        CString::from_vec_with_nul(bytes).map_err(|_| PrepareError::Nul(format!("{name}={value}")))
    };
    Ok(Process {
        local_rank,
        paths: texts(search_path::paths(program, path))?,
        argv: texts(words.to_vec())?,
        variables: variables.iter().map(variable).collect::<Result<_, _>>()?,
        streams,
        cpus: None,
        stderr_preamble: None,
        input: None,
        directory: None,
        is_privileged: false,
        runs_outside_image: false,
        reads_image: false,
    })
}

/// Converts a string for `execve`. Fails if it contains a NUL byte.
pub(crate) fn c_string(text: &str) -> Result<CString, PrepareError> {
    CString::new(text).map_err(|_| PrepareError::Nul(text.to_string()))
}

fn wall_s() -> Option<u64> {
    Some(SystemTime::now().duration_since(UNIX_EPOCH).ok()?.as_secs())
}
