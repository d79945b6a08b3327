//! Detects nested launchers: a command such as `torchrun train.py` starts ranks itself, which
//! conflicts with a `launch` setting that does so too. Also detects multi-node jobs whose ranks
//! have no way to find each other.
//!
//! A combination that can never work is rejected, except in a stored job, which may predate this
//! rule. Other conflicts get a warning.
//!
//! A `Node` is a node of the job file's syntax tree, and a `Walk` tracks the position in that tree
//! and collects the problems.

use super::gang::ranks_per_node;
use super::interpreter::{Interpreter, normalize_script};
use super::job::JobFields;
use super::problem::Issue;
use super::run::{Command, Launch};
use super::tree::Node;
use super::walk::{MapView, Walk};
use crate::ErrorCode;

/// A program that starts ranks itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LauncherProgram {
    /// The program's name, followed by its subcommand if it needs one.
    name: &'static str,
    /// The `launch` value that is meant for this program; `None` if any launcher can replace it.
    launch: Option<Launch>,
    /// Whether the program stays in the command under that `launch` value. If not, Trainyard starts
    /// the ranks itself, and the program must be removed.
    stays_in_command: bool,
}

impl LauncherProgram {
    /// A program that the launcher `launch` runs once on each node.
    const fn run_by(name: &'static str, launch: Launch) -> LauncherProgram {
        LauncherProgram { name, launch: Some(launch), stays_in_command: true }
    }

    /// A program that the launcher `launch` replaces.
    const fn replaced_by(name: &'static str, launch: Launch) -> LauncherProgram {
        LauncherProgram { name, launch: Some(launch), stays_in_command: false }
    }
}

const LAUNCHER_PROGRAMS: &[LauncherProgram] = &[
    LauncherProgram::run_by("torchrun", Launch::Torchrun),
    LauncherProgram::run_by("accelerate launch", Launch::Accelerate),
    LauncherProgram::run_by("deepspeed", Launch::Deepspeed),
    LauncherProgram::replaced_by("horovodrun", Launch::Horovod),
    LauncherProgram::replaced_by("mpirun", Launch::Mpi),
    LauncherProgram::replaced_by("mpiexec", Launch::Mpi),
    LauncherProgram { name: "srun", launch: None, stays_in_command: false },
];

/// Other names and Python modules of the launcher programs, each with the program's usual name.
const ALIASES: &[(&str, &str)] = &[
    ("torch.distributed.run", "torchrun"),
    ("torch.distributed.launch", "torchrun"),
    ("accelerate.commands.launch", "accelerate launch"),
    ("mpirun.openmpi", "mpirun"),
    ("mpirun.mpich", "mpirun"),
    ("mpiexec.openmpi", "mpiexec"),
    ("mpiexec.mpich", "mpiexec"),
    ("mpiexec.hydra", "mpiexec"),
    ("orterun", "mpirun"),
    ("prterun", "mpirun"),
];

/// Commands that run the rest of their command line unchanged.
pub(super) const WRAPPER_COMMANDS: [&str; 5] = ["exec", "env", "nohup", "time", "command"];
/// Commands that only set up the environment for later commands.
pub(super) const SETUP_COMMANDS: [&str; 13] = [
    "cd", "source", ".", "export", "set", "module", "ml", "conda", "ulimit", "umask", "unset",
    "mkdir", "exit",
];

/// The fix for a job whose nodes run independent copies of its command.
const INDEPENDENT_COPIES_FIX: &str = "write the launcher of your framework, such as launch: torch \
    or mpi; or let the command select its work by YARD_RANK";

/// A command of the job, and how many copies of it are started.
#[derive(Clone, Copy, Debug)]
struct CommandCopies<'a> {
    command: &'a Command,
    copies_per_node: u32,
    node_count: u32,
}

/// Checks the job's command, and that of each role, for a launcher program that conflicts with
/// `launch`.
pub(super) fn check_nested_launchers(job: &JobFields, map: &MapView<'_>, walk: &mut Walk) {
    if job.launch.runs_command_once() {
        return;
    }
    if let (Some(command), Some(command_source)) = (&job.command, map.get("command")) {
        let copies_per_node = ranks_per_node(job.ranks_per_node, &job.resources, job.launch);
        let copies = CommandCopies { command, copies_per_node, node_count: job.nodes.max() };
        walk.within("command", |walk| {
            let launcher_program = check_launcher_program(job, copies, command_source, walk);
            let is_plain_multi_node = copies.node_count != 1 && job.launch == Launch::Plain;
            if launcher_program.is_none()
                && is_plain_multi_node
                && !mentions_yard_variables(job, command)
            {
                let node_count = copies.node_count;
                let message =
                    format!("each of {node_count} nodes runs an independent copy of this command");
                walk.warn(&command_source.at, message, INDEPENDENT_COPIES_FIX);
            }
        });
    }
    for (index, role) in job.roles.iter().enumerate() {
        let role_source = map.get("roles").and_then(|roles| roles.item(index));
        let Some(command_source) = role_source.and_then(|role| role.get("command")) else {
            continue;
        };
        let copies_per_node = ranks_per_node(role.ranks_per_node, &role.resources, job.launch);
        let copies =
            CommandCopies { command: &role.command, copies_per_node, node_count: role.nodes.max() };
        let field = format!("roles[{index}].command");
        walk.within(&field, |walk| check_launcher_program(job, copies, command_source, walk));
    }
}

/// Reports a problem or a warning if the command's launcher program conflicts with the job's
/// `launch`. Returns that program, if the command has one.
fn check_launcher_program(
    job: &JobFields,
    CommandCopies { command, copies_per_node, node_count }: CommandCopies<'_>,
    command_source: &Node,
    walk: &mut Walk,
) -> Option<&'static LauncherProgram> {
    let program = find_launcher_program(command)?;
    let launch = job.launch;
    let name = program.name;
    let has_matching_launch = program.stays_in_command && program.launch == Some(launch);
    let message = match launch {
        // With `plain`, one copy per node works if the job has a single node, or if the command
        // passes `YARD_` variables to the program.
        Launch::Plain
            if copies_per_node == 1
                && (node_count == 1 || mentions_yard_variables(job, command)) =>
        {
            return Some(program);
        }
        Launch::Plain if copies_per_node == 1 => {
            format!("each of {node_count} nodes starts an independent copy of {name}")
        }
        _ if copies_per_node > 1 => format!(
            "{name} starts its own ranks, and launch: {launch} starts it {copies_per_node} times \
             on a node"
        ),
        _ if has_matching_launch => return Some(program),
        _ => format!("{name} starts its own ranks, and so does launch: {launch}"),
    };
    let fix = program.fix(launch);
    // The ranks of `plain` are independent, so several copies of the program may be intended, and
    // the job can skip the check.
    if copies_per_node > 1 && launch != Launch::Plain && !walk.is_stored_job {
        walk.reject(command_source, Issue::new(ErrorCode::Conflict, message, fix));
    } else {
        walk.fail_check(super::checks::Check::Launcher, &command_source.at, (message, fix));
    }
    Some(program)
}

/// Whether the command, `args` or `env` mention a `YARD_` variable, from which ranks could find
/// each other.
fn mentions_yard_variables(job: &JobFields, command: &Command) -> bool {
    let words = match command {
        Command::Exec(words) => words.as_slice(),
        Command::Shell(line) if line.as_str().contains("YARD_") => return true,
        Command::Shell(_) => &[],
    };
    let mut texts = words.iter().chain(&job.args).chain(job.env.values());
    texts.any(|text| text.as_str().contains("YARD_"))
}

impl LauncherProgram {
    /// The suggested fix.
    fn fix(&self, job_launch: Launch) -> String {
        let name = self.name;
        match self.launch {
            Some(program_launch) if self.stays_in_command && program_launch == job_launch => {
                format!(
                    "leave ranks_per_node out: launch: {job_launch} starts it once on each node"
                )
            }
            Some(program_launch) if self.stays_in_command => {
                format!("write launch: {program_launch}, which starts it once on each node")
            }
            Some(program_launch) if !job_launch.uses_mpi() => {
                format!("write launch: {program_launch}, and the command without {name}")
            }
            Some(_) | None if job_launch == Launch::Plain => {
                format!("write the launcher of your framework, and the command without {name}")
            }
            Some(_) | None => format!("leave {name} out: launch: {job_launch} starts the ranks"),
        }
    }
}

/// The launcher program that a command runs, if any. In a shell text, only the first command after
/// the [`SETUP_COMMANDS`] and variable assignments is checked.
fn find_launcher_program(command: &Command) -> Option<&'static LauncherProgram> {
    match command {
        Command::Exec(words) => launcher_program_of(words.iter().map(|word| word.as_str())),
        Command::Shell(text) => {
            let text = normalize_script(text.as_str()).replace("\\\n", " ");
            let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
            let mut parts = lines.flat_map(|line| line.split([';', '&', '|']));
            let main_command = parts.find(|part| {
                let has_balanced_quotes = part.matches(['"', '\'']).count() % 2 == 0;
                let mut words = part.split_whitespace();
                let is_setup = words.next().is_none_or(|word| {
                    SETUP_COMMANDS.contains(&word)
                        || is_assignment(word) && words.all(is_assignment)
                });
                // Stop at unbalanced quotes: the following parts are quoted text, not commands.
                !is_setup || !has_balanced_quotes
            });
            launcher_program_of(main_command?.split_whitespace())
        }
    }
}

/// The launcher program that a simple command runs, directly or with `python -m`.
fn launcher_program_of<'a>(
    words: impl Iterator<Item = &'a str>,
) -> Option<&'static LauncherProgram> {
    let mut words = words.skip_while(|word| WRAPPER_COMMANDS.contains(word) || is_assignment(word));
    let program = words.next()?;
    let program = match Interpreter::of(program) {
        Some(interpreter) if interpreter.is_python() => {
            let mut words =
                words.by_ref().skip_while(|word| word.starts_with('-') && *word != "-m");
            words.next().filter(|word| *word == "-m")?;
            words.next()?
        }
        Some(_) => return None,
        None => program.rsplit('/').next().unwrap_or(program),
    };
    let alias = ALIASES.iter().find(|(alias, _)| *alias == program);
    let subcommand = words.next().unwrap_or_default();
    let is_match = |candidate: &&LauncherProgram| match candidate.name.split_once(' ') {
        _ if alias.is_some_and(|(_, name)| *name == candidate.name) => true,
        Some((name, required_subcommand)) => name == program && required_subcommand == subcommand,
        None => candidate.name == program,
    };
    LAUNCHER_PROGRAMS.iter().find(is_match)
}

/// Whether a word is a variable assignment, `NAME=value`.
pub(super) fn is_assignment(word: &str) -> bool {
    let is_name = |name: &str| {
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    };
    word.split_once('=').is_some_and(|(name, _)| is_name(name))
}

#[cfg(test)]
mod tests {
    use crate::spec::{Draft, JobSpec};

    /// The warnings of a valid job, or else its problems.
    fn warnings_or_problems(yaml: &str) -> Result<Vec<String>, String> {
        let draft = Draft::read(yaml.as_bytes(), None);
        draft.validate().map_err(|problems| problems.to_string())?;
        Ok(draft.warnings().iter().map(ToString::to_string).collect())
    }

    const EIGHT_GPUS: &str = "resources: {gpus: 8}";

    #[test]
    fn starting_a_launcher_program_once_per_gpu_is_rejected_with_a_fix() {
        for (launch, command, fix) in [
            ("torch", "torchrun train.py", "write launch: torchrun, which"),
            ("torch", "|\n  A=4 torchrun \\\n    train.py", "write launch: torchrun, which"),
            ("torch", "[python3, -u, -m, torch.distributed.run, a.py]", "write launch: torchrun, "),
            (
                "torch",
                "source v/bin/activate && accelerate launch a.py",
                "write launch: accelerate",
            ),
            ("torch", "cd /x; deepspeed a.py", "write launch: deepspeed, which"),
            ("mpi", "/opt/bin/mpirun -n 8 ./a", "leave mpirun out: launch: mpi starts the ranks"),
            ("mpi", "[mpiexec.hydra, ./a]", "leave mpiexec out"),
            ("torch", "mpirun ./a", "write launch: mpi, and the command without mpirun"),
            ("mpi", "srun ./a", "leave srun out: launch: mpi starts the ranks"),
            ("mpi", "horovodrun -np 8 python3 a.py", "leave horovodrun out"),
        ] {
            let yaml = format!("command: {command}\nlaunch: {launch}\n{EIGHT_GPUS}");
            let problems = warnings_or_problems(&yaml).expect_err(&yaml);
            assert!(problems.contains("command") && problems.contains(fix), "{yaml}\n{problems}");
        }
    }

    #[test]
    fn a_stored_job_with_nested_launchers_can_still_be_read() {
        let json = r#"{"command":"torchrun a.py","launch":"torch","resources":{"gpus":8}}"#;
        assert!(JobSpec::from_json(json).is_ok());
    }

    #[test]
    fn doubtful_launcher_combinations_get_a_warning() {
        for (yaml, fix) in [
            ("command: torchrun a.py\nlaunch: torch", "write launch: torchrun"),
            ("command: mpirun ./a\nlaunch: mpi\nnodes: 2", "leave mpirun out"),
            ("command: mpirun ./a\nnodes: 2", "write launch: mpi"),
            ("command: mpirun ./a\nranks_per_node: 2", "write launch: mpi"),
            ("command: srun ./a\nnodes: 2", "the launcher of your framework"),
            ("command: python3 a.py\nnodes: 2", "by YARD_RANK"),
        ] {
            let warnings = warnings_or_problems(yaml).unwrap();
            assert_eq!(warnings.len(), 1, "{yaml}: {warnings:?}");
            assert!(
                warnings[0].contains("command: ") && warnings[0].contains(fix),
                "{yaml}\n{warnings:?}"
            );
        }
    }

    #[test]
    fn ordinary_jobs_get_no_warning() {
        for yaml in [
            "command: torchrun --standalone --nproc_per_node 8 a.py",
            "command: mpirun -n 4 ./a",
            "command: python3 a.py --rank $YARD_RANK\nnodes: 2",
            "command: [a]\nargs: ['--rank=${YARD_RANK}']\nnodes: 2",
            "command: torchrun --node_rank $YARD_NODE_RANK a.py\nnodes: 2",
            "command: torchrun a.py\nlaunch: torchrun\nnodes: 2\nresources: {gpus: 8}",
            "command: accelerate launch a.py\nlaunch: accelerate\nresources: {gpus: 8}",
            "command: mpirun ./a\nlaunch: custom\nnodes: 2\nresources: {gpus: 8}",
            "command: accelerate env\nlaunch: torch\nresources: {gpus: 8}",
            "command: python3 a.py -m torch.distributed.run\nlaunch: torch\nresources: {gpus: 8}",
            "command: export A=\"x; torchrun y\"; ./a\nlaunch: torch\nresources: {gpus: 8}",
            "command: ./a\nlaunch: mpi\nnodes: 2\nresources: {gpus: 8}",
        ] {
            assert_eq!(warnings_or_problems(yaml), Ok(Vec::new()), "{yaml}");
        }
    }
}
