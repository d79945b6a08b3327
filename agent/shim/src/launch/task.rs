//! The processes of a task on this node, as the launch spec wants them.

use super::command::words;
use super::environment::{self, Variables};
use super::mpi::{self, Protocol};
use super::mpi_kind::{self, DetectedMpi};
use super::orders::Orders;
use super::sandbox::{Named, Sandbox};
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

/// What this node has to do for a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// Its ranks, all started by the shim.
    Ranks,
    /// One process that starts the ranks of the whole gang.
    Launcher,
    /// Programs that the launcher on the first node asks for.
    Helpers,
}

/// One process to start.
#[derive(Debug)]
pub(crate) struct Process {
    /// Its rank on this node; none for a launcher.
    pub(crate) local_rank: Option<u32>,
    /// Paths to try.
    pub(crate) paths: Vec<CString>,
    /// Words, the name first.
    pub(crate) words: Vec<CString>,
    /// `NAME=value` each.
    pub(crate) variables: Vec<CString>,
    /// Files for output and errors.
    pub(crate) streams: [PathBuf; 2],
    /// The CPUs that it is bound to; none: it may use all.
    pub(crate) cpus: Option<CpuShare>,
    /// What its errors begin with: something that the job does not find on this node.
    pub(crate) remark: Option<String>,
    /// What it reads; none: nothing.
    pub(crate) input: Option<File>,
    /// Where it starts; none: where ranks do.
    pub(crate) directory: Option<CString>,
    /// Whether it is root's own: it runs as nobody else, and may do what the agent may.
    pub(crate) is_privileged: bool,
    /// Whether it is the node's own program, which no image has.
    pub(crate) is_of_node: bool,
    /// Whether it gets the root directory of the job's image as its extra file descriptor.
    pub(crate) reads_image: bool,
}

/// A pipe by which a process that a launcher starts finds its own output.
#[derive(Debug)]
pub(crate) struct OutputPipe {
    /// Its name.
    pub(crate) name: PathBuf,
    /// The file of the stream.
    pub(crate) stream: PathBuf,
}

/// What all processes of a task on this node have in common.
#[derive(Debug)]
pub(super) struct TaskContext {
    pub(super) task: TaskIndex,
    pub(super) attempt: AttemptNumber,
    pub(super) files: TaskFiles,
    /// Where the ranks find the first of them.
    pub(super) port: u16,
    /// UTC in seconds, when the time limit passes.
    pub(super) end_s: Option<u64>,
}

/// The processes of one task on this node.
#[derive(Debug)]
pub(crate) struct TaskPlan {
    /// What to do.
    pub(crate) part: Part,
    /// What to start at once.
    pub(crate) processes: Vec<Process>,
    /// The MPI of its ranks; none: they use none.
    mpi: Option<DetectedMpi>,
    /// How they find each other, if the shim has to do with it.
    pub(crate) protocol: Option<Protocol>,
    /// Whether the gang has one rank.
    is_alone: bool,
    /// For the ranks that somebody else starts.
    pub(crate) output_pipes: Vec<OutputPipe>,
    /// Names of the pipes by which they tell how they failed, by their number on this node.
    pub(crate) end_pipes: Vec<(u32, PathBuf)>,
    context: TaskContext,
    /// Variables of the gang's launcher and of what it starts; none: there is no launcher.
    launcher: Option<Variables>,
}

impl Sandbox {
    /// What becomes of the output of an attempt beside the node's own files.
    fn export(&self, task: TaskIndex, attempt: AttemptNumber) -> Option<LogExport> {
        let Orders { settings, .. } = &self.orders;
        let output = &self.launch.output;
        let dir = output.dir.as_ref()?.to_string();
        let folder = self.attempt_folder(task, attempt);
        let target = Target::new(dir, self.account.identity.as_ref(), self.umask());
        Some(LogExport { target, folder, node: settings.node.clone(), bytes_max: output.bytes_max })
    }

    /// The files of a task, with a note of where else they go.
    fn files(&self, task: TaskIndex, attempt: AttemptNumber) -> Result<TaskFiles, PrepareError> {
        let files = task_files::make_task(self.log_directory(task, attempt), &self.account)?;
        if let Some(export) = self.export(task, attempt) {
            let path = || files.directory.clone();
            let noted = export.note(&files.directory);
            noted.map_err(|source| PrepareError::Scratch { path: path(), source })?;
        }
        self.record_result_paths(task, attempt);
        Ok(files)
    }

    /// The port that the job names.
    fn fixed_port(&self) -> Option<u16> {
        self.launch.port.and_then(|port| port.fixed)
    }

    /// The port that every node comes to.
    fn usual_port(&self) -> u16 {
        self.fixed_port().unwrap_or_else(|| port::usual(self.orders.id.allocation))
    }

    /// Whether the first rank is here, and the others find it by a port.
    fn is_met_here(&self) -> bool {
        self.launch.port.is_some() && self.orders.assignment.node_rank == 0
    }

    /// The port of the first rank, which nobody else has.
    fn port(&self) -> Result<u16, PrepareError> {
        let usual = self.usual_port();
        if !self.is_met_here() || port::is_free(usual) {
            return Ok(usual);
        }
        // Where nobody else needs to know it, another one is as good.
        let is_alone = self.orders.assignment.nodes.len() == 1;
        let other = is_alone && self.fixed_port().is_none();
        let other = other.then(port::SparePort::reserve).flatten().map(|spare| spare.number);
        other.ok_or_else(|| PrepareError::Port {
            port: usual,
            node: self.orders.settings.node.clone(),
        })
    }

    /// The words of a program for a process with these variables.
    pub(super) fn words(&self, program: Named<'_>, variables: &Variables) -> Vec<String> {
        let script = self.script(program).unwrap_or_default();
        words(&program.program.words, &script.to_string_lossy(), variables)
    }

    /// What this node does for a task of the chain.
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
        let first = assignment.node_rank == 0;
        let mpi = self.find_mpi(&context)?;
        let protocol = self.protocol(mpi.as_ref());
        let part = match &self.launch.starts {
            Starts::Ranks => Part::Ranks,
            Starts::Program(_) if protocol.is_some() => Part::Ranks,
            Starts::FirstRank if first => Part::Ranks,
            Starts::Program(_) if first => Part::Launcher,
            Starts::FirstRank | Starts::Program(_) => Part::Helpers,
        };
        let mut launcher = (part != Part::Ranks).then(|| self.environment(&context, None));
        if let (Starts::FirstRank, Some(variables)) = (&self.launch.starts, &mut launcher) {
            self.avoid_bridges(variables);
        }
        let (mut processes, mut output_pipes, mut end_pipes) = (Vec::new(), Vec::new(), Vec::new());
        if let (Starts::Program(starter), Some(variables)) = (&self.launch.starts, &mut launcher) {
            environment::fill(&starter.variables, variables);
            if starter.mpi.is_some() {
                mpi::skip_fabrics(variables);
            }
            self.avoid_bridges(variables);
            output_pipes = self.output_pipes(&context.files)?;
            end_pipes = self.end_pipes();
            if part == Part::Launcher {
                let mut line = words(&starter.words, "", variables);
                line.extend(self.rank_words(variables));
                let streams = context.files.streams("launcher");
                processes.push(process(None, &line, variables, streams)?);
            }
        }
        for local_rank in self.ranks().filter(|_| part == Part::Ranks) {
            let mut variables = self.environment(&context, Some(local_rank));
            if let (Some(protocol), Starts::Program(starter)) = (protocol, &self.launch.starts) {
                environment::fill(&starter.variables, &mut variables);
                mpi::skip_fabrics(&mut variables);
                self.set_protocol(protocol, local_rank, &mut variables);
            }
            self.avoid_bridges(&mut variables);
            let words = self.rank_words(&variables);
            let streams = context.files.streams(&self.owner_of(local_rank));
            let process = process(Some(local_rank), &words, &variables, streams)?;
            processes.push(Process { cpus: self.cpus(local_rank), ..process });
        }
        if let Some(first) = processes.first_mut().filter(|_| self.container.is_none()) {
            let outside = |path: &Path| self.outside(path);
            let node = &self.orders.settings.node;
            first.remark = match &self.virtual_env {
                Some(own) => own.remark(),
                None => virtual_env::remark(&self.launch.env, outside, node),
            };
        }
        if let Some(process) = processes.first_mut() {
            self.add_checkpoint_notes(&mut process.remark);
        }
        Ok(TaskPlan {
            part,
            processes,
            mpi,
            protocol,
            is_alone: assignment.world_size() == 1,
            output_pipes,
            end_pipes,
            context,
            launcher,
        })
    }

    /// Pipes for ranks that somebody else starts.
    fn output_pipes(&self, files: &TaskFiles) -> Result<Vec<OutputPipe>, PrepareError> {
        let directory = self.home.join(RANK_OUTPUT);
        task_files::make_dir(&directory, 0o711)?;
        let streams = self.ranks().flat_map(|rank| files.streams(&self.owner_of(rank)));
        let output_pipe = |stream: PathBuf| {
            Some(OutputPipe { name: directory.join(stream.file_name()?), stream })
        };
        Ok(streams.filter_map(output_pipe).collect())
    }

    /// The same for their ends.
    fn end_pipes(&self) -> Vec<(u32, PathBuf)> {
        let directory = self.home.join(RANK_OUTPUT);
        let name = |rank| directory.join(format!("{}.end", self.owner_of(rank)));
        self.ranks().map(|rank| (rank, name(rank))).collect()
    }

    /// Local ranks that this node starts or makes room for.
    fn ranks(&self) -> std::ops::Range<u32> {
        let ranks = self.orders.assignment.node().map_or(0, |node| node.ranks);
        match self.launch.starts {
            Starts::FirstRank => 0..1,
            Starts::Ranks | Starts::Program(_) => 0..ranks,
        }
    }

    /// What the files of a rank are called: by its number in the gang.
    fn owner_of(&self, local_rank: u32) -> String {
        self.orders.assignment.first_rank().saturating_add(local_rank).to_string()
    }

    /// What is known of the first task before it starts.
    pub(super) fn before_first_task(&self) -> Result<TaskContext, PrepareError> {
        let (task, attempt) = self.first_task()?;
        self.before_task(task, attempt)
    }

    /// The same for any task.
    pub(super) fn before_task(
        &self,
        task: TaskIndex,
        attempt: AttemptNumber,
    ) -> Result<TaskContext, PrepareError> {
        let files = self.files(task, attempt)?;
        Ok(TaskContext { task, attempt, files, port: self.usual_port(), end_s: None })
    }

    /// The job's command that runs before its first task, with what the task finds but for what
    /// only ranks have.
    pub(crate) fn preparation(&self) -> Result<Option<Process>, PrepareError> {
        let Some(program) = self.prepare() else { return Ok(None) };
        let context = self.before_first_task()?;
        let variables = self.environment(&context, None);
        let words = self.words(program, &variables);
        process(None, &words, &variables, context.files.streams("prepare")).map(Some)
    }

    /// The program that makes the directory which output is delivered to; none: it is not.
    pub(crate) fn directory_maker(&self) -> Result<Option<Process>, PrepareError> {
        let (task, attempt) = self.first_task()?;
        let Some(export) = self.export(task, attempt) else { return Ok(None) };
        let LogExport { target, folder, node, .. } = export;
        let words = ["yard".into(), "deliver".into(), target.dir, folder, node];
        own_process(&words, &Variables::new(), self.files(task, attempt)?.streams("prepare"))
            .map(Some)
    }

    /// This program itself as root, before anything of the job runs.
    pub(crate) fn tool_of_root(&self, name: &str, input: File) -> Result<Process, PrepareError> {
        let (task, attempt) = self.first_task()?;
        let words = ["yard", name].map(str::to_string);
        let own =
            own_process(&words, &Variables::new(), self.files(task, attempt)?.streams("prepare"))?;
        let directory = Some(c"/".into());
        Ok(Process { input: Some(input), directory, is_privileged: true, ..own })
    }

    /// The program that makes the files of the job of their stream.
    pub(crate) fn unpacker(&self, to: &Path, stream: File) -> Result<Process, PrepareError> {
        let (task, attempt) = self.first_task()?;
        let words = ["yard".into(), "unpack".into(), to.to_string_lossy().into_owned()];
        let own =
            own_process(&words, &Variables::new(), self.files(task, attempt)?.streams("prepare"))?;
        // Ranks start in what it makes.
        Ok(Process { input: Some(stream), directory: Some(c"/".into()), ..own })
    }

    /// This program itself, with the variables that ranks have and what it is to do as its input.
    pub(crate) fn helper_of_job(
        &self,
        name: &str,
        order: File,
        directory: CString,
    ) -> Result<Process, PrepareError> {
        let context = self.before_first_task()?;
        let variables = self.environment(&context, None);
        let words = ["yard".to_string(), name.to_string()];
        let own = process(None, &words, &variables, context.files.streams("prepare"))?;
        let (paths, input) = (vec![c"/proc/self/exe".into()], Some(order));
        Ok(Process { paths, input, directory: Some(directory), ..own })
    }

    /// The program that looks whether this node reaches all others of a table.
    pub(crate) fn network_check(&self, table: &Path) -> Result<Process, PrepareError> {
        let (task, attempt) = self.first_task()?;
        let node_rank = self.orders.assignment.node_rank.to_string();
        let table = table.to_string_lossy().into_owned();
        let words = ["yard".into(), "network-check".into(), node_rank, table];
        let streams = self.files(task, attempt)?.streams("prepare");
        own_process(&words, &Variables::new(), streams)
    }

    /// A program that runs as the job's user before its first task. The first word is its path.
    pub(crate) fn tool(&self, words: &[&str]) -> Result<Process, PrepareError> {
        let (task, attempt) = self.first_task()?;
        let words: Vec<String> = words.iter().map(ToString::to_string).collect();
        let streams = self.files(task, attempt)?.streams("prepare");
        Ok(Process { is_of_node: true, ..process(None, &words, &Variables::new(), streams)? })
    }

    /// This program itself, as one that runs as the job's user before its first task.
    pub(crate) fn own_tool(&self, words: &[&str]) -> Result<Process, PrepareError> {
        Ok(Process { paths: vec![c"/proc/self/exe".into()], ..self.tool(words)? })
    }

    /// Where the output of the first task goes; it is made if it is not there.
    pub(crate) fn first_logs(&self) -> Result<PathBuf, PrepareError> {
        Ok(self.before_first_task()?.files.directory)
    }

    pub(crate) fn first_task(&self) -> Result<(TaskIndex, AttemptNumber), PrepareError> {
        let first = self.orders.chain.tasks().next();
        first.ok_or_else(|| self.orders.assignment.misfit())
    }

    /// The shell of an exec session: its user's, or the job's where that is no shell.
    fn shell(&self) -> String {
        if let Some(container) = &self.container {
            return container.root.made.shell.clone();
        }
        let own = self.account.shell.as_str();
        let is_shell =
            own.starts_with('/') && !own.ends_with("/nologin") && !own.ends_with("/false");
        if is_shell { own.into() } else { self.launch.shell.to_string() }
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

    /// Why its ranks could not meet: somebody else listens there. Asked when none of them is left.
    pub(crate) fn stolen_port(&self, sandbox: &Sandbox) -> Option<PrepareError> {
        let (port, node) = (self.context.port, &sandbox.orders.settings.node);
        let is_stolen = sandbox.is_met_here() && !port::is_free(port);
        is_stolen.then(|| PrepareError::Port { port, node: node.clone() })
    }

    /// Gives each rank of this node more variables, in their order.
    pub(crate) fn add_variables(
        &mut self,
        of_ranks: &[pmix::Variables],
    ) -> Result<(), PrepareError> {
        for (process, variables) in self.processes.iter_mut().zip(of_ranks) {
            for (name, value) in variables {
                process.variables.push(text(&format!("{name}={value}"))?);
            }
        }
        Ok(())
    }

    /// Whether its ranks may load another MPI than the one they are started for. Of Open MPI there
    /// may be several.
    pub(crate) fn is_mpi_unsure(&self) -> bool {
        let has_others = self.protocol == Some(Protocol::Pmix) && !self.is_alone;
        has_others || self.mpi.as_ref().is_some_and(|mpi| !mpi.is_sure)
    }

    /// The process that looks which MPI its ranks load.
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
        // The words are the launcher's own, made for a shell: this is what `ssh` does with them.
        let line = ["/bin/sh".to_string(), "-c".to_string(), words.join(" ")];
        process(None, &line, &self.variables(sandbox), self.context.files.streams("launcher"))
    }

    /// Variables of a process that is no rank.
    fn variables(&self, sandbox: &Sandbox) -> Variables {
        self.launcher.clone().unwrap_or_else(|| sandbox.environment(&self.context, None))
    }

    /// A program that somebody runs beside a rank, with the rank's variables. Without words it is
    /// a shell.
    pub(crate) fn exec_process(
        &self,
        sandbox: &Sandbox,
        local_rank: u32,
        words: &[String],
        term: Option<&str>,
    ) -> Result<Process, PrepareError> {
        let rank = self.processes.iter().find(|process| process.local_rank == Some(local_rank));
        // Ranks that somebody else starts, such as `mpirun`, have what all of them have.
        let mut variables = rank.map_or_else(|| self.variables(sandbox), Process::variables);
        // The way to other ranks is the rank's own, and so is its number.
        let own = ["PMI_", "PMIX_", "OMPI_COMM_WORLD_", "JSM_"];
        variables.retain(|name, _| !own.iter().any(|start| name.starts_with(start)));
        if let Some(term) = term {
            variables.insert("TERM".into(), term.into());
        }
        // A line comes as words of bash, which an image may lack.
        let is_line = sandbox.container.is_some()
            && matches!(words, [shell, flag, _] if shell == "/bin/bash" && flag == "-c");
        let mut words = words.to_vec();
        if words.is_empty() || is_line {
            words = [sandbox.shell()].into_iter().chain(words.into_iter().skip(1)).collect();
        }
        process(Some(local_rank), &words, &variables, Default::default())
    }
}

impl Process {
    fn variables(&self) -> Variables {
        let texts = self.variables.iter().map(|text| text.to_string_lossy());
        texts.filter_map(|text| text.split_once('=').map(|(n, v)| (n.into(), v.into()))).collect()
    }
}

/// This program itself, wherever it lies, and also when it was replaced meanwhile.
pub(super) fn own_process(
    words: &[String],
    variables: &Variables,
    streams: [PathBuf; 2],
) -> Result<Process, PrepareError> {
    let own = process(None, words, variables, streams)?;
    Ok(Process { paths: vec![c"/proc/self/exe".into()], is_of_node: true, ..own })
}

pub(super) fn process(
    local_rank: Option<u32>,
    words: &[String],
    variables: &Variables,
    streams: [PathBuf; 2],
) -> Result<Process, PrepareError> {
    let path = variables.get("PATH").map_or("", String::as_str);
    let program = words.first().map_or("", String::as_str);
    let texts = |list: Vec<String>| list.iter().map(|one| text(one)).collect::<Result<_, _>>();
    let variable = |(name, value): (&String, &String)| {
        let bytes = [name, "=", value, "\0"].concat().into_bytes();
        CString::from_vec_with_nul(bytes).map_err(|_| PrepareError::Nul(format!("{name}={value}")))
    };
    Ok(Process {
        local_rank,
        paths: texts(search_path::paths(program, path))?,
        words: texts(words.to_vec())?,
        variables: variables.iter().map(variable).collect::<Result<_, _>>()?,
        streams,
        cpus: None,
        remark: None,
        input: None,
        directory: None,
        is_privileged: false,
        is_of_node: false,
        reads_image: false,
    })
}

/// A text as programs are given it.
pub(crate) fn text(text: &str) -> Result<CString, PrepareError> {
    CString::new(text).map_err(|_| PrepareError::Nul(text.to_string()))
}

fn wall_s() -> Option<u64> {
    Some(SystemTime::now().duration_since(UNIX_EPOCH).ok()?.as_secs())
}
