//! Launchers within launchers: commands such as `torchrun train.py`, which start ranks by
//! themselves, where `launch` does so too; and ranks on several nodes that nobody tells of each
//! other.
//!
//! What could never have worked is refused, unless the job was taken before there was this rule.
//! The rest is told.

use super::feature::Feature;
use super::gang::ranks_per_node;
use super::interpreter::{Interpreter, plain_text};
use super::job::JobFields;
use super::problem::Issue;
use super::run::{Command, Launch};
use super::tree::Node;
use super::walk::{MapView, Walk};
use crate::ErrorCode;

/// A program that starts ranks by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Starter {
    /// As people call it: its name, and perhaps the word that must follow.
    name: &'static str,
    /// The launcher that is there for it; none: any will do in its place.
    launch: Option<Launch>,
    /// Whether that launcher starts it. Else it starts the ranks in its place.
    stays: bool,
}

const fn starter(name: &'static str, launch: Launch, stays: bool) -> Starter {
    Starter { name, launch: Some(launch), stays }
}

const STARTERS: &[Starter] = &[
    starter("torchrun", Launch::Torchrun, true),
    starter("accelerate launch", Launch::Accelerate, true),
    starter("deepspeed", Launch::Deepspeed, true),
    starter("horovodrun", Launch::Horovod, false),
    starter("mpirun", Launch::Mpi, false),
    starter("mpiexec", Launch::Mpi, false),
    Starter { name: "srun", launch: None, stays: false },
];

/// Other names of them.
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

/// Words in front of a program that run it as it is.
pub(super) const FRONT: [&str; 5] = ["exec", "env", "nohup", "time", "command"];
/// Commands that only set the stage for the one behind them.
pub(super) const STAGE: [&str; 13] = [
    "cd", "source", ".", "export", "set", "module", "ml", "conda", "ulimit", "umask", "unset",
    "mkdir", "exit",
];

/// What to write where nodes do not know of each other.
const KNOWN_TO_EACH_OTHER: &str = "write the launcher of your framework, such as launch: torch or \
    mpi; or let the command select its work by YARD_RANK";

/// A command of the job, and how often it is started.
#[derive(Clone, Copy, Debug)]
struct Started<'a> {
    command: &'a Command,
    /// On each node.
    times: u32,
    nodes: u32,
}

pub(super) fn check(job: &JobFields, map: &MapView<'_>, walk: &mut Walk<'_>) {
    // That launcher is there for commands which start the rest.
    if job.launch == Launch::Custom {
        return;
    }
    if let (Some(command), Some(node)) = (&job.command, map.get("command")) {
        let times = ranks_per_node(job.ranks_per_node, &job.resources, job.launch);
        let started = Started { command, times, nodes: job.nodes.max() };
        walk.within("command", |walk| {
            let starter = judge(job, started, node, walk);
            let is_alone = started.nodes == 1 || job.launch != Launch::Plain;
            if starter.is_none() && !is_alone && !names_variables(job, command) {
                let nodes = started.nodes;
                let message =
                    format!("each of {nodes} nodes runs an independent copy of this command");
                walk.warn(&node.at, message, KNOWN_TO_EACH_OTHER);
            }
        });
    }
    for (index, role) in job.roles.iter().enumerate() {
        let node = map.get("roles").and_then(|roles| roles.item(index));
        let Some(node) = node.and_then(|role| role.get("command")) else { continue };
        let times = ranks_per_node(role.ranks_per_node, &role.resources, job.launch);
        let started = Started { command: &role.command, times, nodes: role.nodes.max() };
        let field = format!("roles[{index}].command");
        walk.within(&field, |walk| judge(job, started, node, walk));
    }
}

/// Refuses or tells of a command that starts ranks by itself. Returns what it is.
fn judge(
    job: &JobFields,
    Started { command, times, nodes }: Started<'_>,
    node: &Node,
    walk: &mut Walk<'_>,
) -> Option<&'static Starter> {
    let starter = find(command)?;
    let launch = job.launch;
    let name = starter.name;
    let is_right = starter.stays && starter.launch == Some(launch);
    let message = match launch {
        // On one node it is the whole launcher that such a program needs.
        Launch::Plain if times == 1 && (nodes == 1 || names_variables(job, command)) => {
            return Some(starter);
        }
        Launch::Plain if times == 1 => {
            format!("each of {nodes} nodes starts an independent copy of {name}")
        }
        _ if times > 1 => format!(
            "{name} starts its own ranks, and launch: {launch} starts it {times} times on a \
             node"
        ),
        _ if is_right => return Some(starter),
        _ => format!("{name} starts its own ranks, and so does launch: {launch}"),
    };
    let fix = starter.fix(launch, walk);
    // Ranks of `plain` have nothing to do with each other: so many launchers may well be meant.
    if times > 1 && launch != Launch::Plain && !walk.was_taken {
        walk.refuse(node, Issue::new(ErrorCode::Conflict, message, fix));
    } else {
        walk.warn(&node.at, message, fix);
    }
    Some(starter)
}

/// Whether the job hands on what ranks are told of each other.
fn names_variables(job: &JobFields, command: &Command) -> bool {
    let words = match command {
        Command::Exec(words) => words.as_slice(),
        Command::Shell(line) if line.as_str().contains("YARD_") => return true,
        Command::Shell(_) => &[],
    };
    let mut texts = words.iter().chain(&job.args).chain(job.env.values());
    texts.any(|text| text.as_str().contains("YARD_"))
}

impl Starter {
    /// What to write instead, of what this version has.
    fn fix(&self, launch: Launch, walk: &Walk<'_>) -> String {
        let is_there = |launch: &Launch| {
            Feature::of_launch(*launch).is_none_or(|feature| walk.lack(feature).is_none())
        };
        let name = self.name;
        match self.launch.filter(is_there) {
            Some(right) if self.stays && right == launch => {
                format!("leave ranks_per_node out: launch: {launch} starts it once on each node")
            }
            Some(right) if self.stays => {
                format!("write launch: {right}, which starts it once on each node")
            }
            None if self.stays => "write ranks_per_node: 1".into(),
            Some(right) if !launch.is_over_mpi() => {
                format!("write launch: {right}, and the command without {name}")
            }
            Some(_) | None if launch == Launch::Plain => {
                format!("write the launcher of your framework, and the command without {name}")
            }
            Some(_) | None => format!("leave {name} out: launch: {launch} starts the ranks"),
        }
    }
}

/// The program that a command begins with, if it is one of these.
fn find(command: &Command) -> Option<&'static Starter> {
    match command {
        Command::Exec(words) => of_words(words.iter().map(|word| word.as_str())),
        Command::Shell(text) => {
            let text = plain_text(text.as_str()).replace("\\\n", " ");
            let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
            let mut parts = lines.flat_map(|line| line.split([';', '&', '|']));
            let first = parts.find(|part| {
                let is_whole = part.matches(['"', '\'']).count() % 2 == 0;
                let mut words = part.split_whitespace();
                let is_stage = words.next().is_none_or(|word| {
                    STAGE.contains(&word) || is_assignment(word) && words.all(is_assignment)
                });
                // Within a text in quotes nothing is a command.
                !is_stage || !is_whole
            });
            of_words(first?.split_whitespace())
        }
    }
}

fn of_words<'a>(words: impl Iterator<Item = &'a str>) -> Option<&'static Starter> {
    let mut words = words.skip_while(|word| FRONT.contains(word) || is_assignment(word));
    let program = words.next()?;
    let program = match Interpreter::of(program) {
        Some(by) if by.is_python() => {
            let mut words =
                words.by_ref().skip_while(|word| word.starts_with('-') && *word != "-m");
            words.next().filter(|word| *word == "-m")?;
            words.next()?
        }
        Some(_) => return None,
        None => program.rsplit('/').next().unwrap_or(program),
    };
    let alias = ALIASES.iter().find(|(alias, _)| *alias == program);
    let verb = words.next().unwrap_or_default();
    let is = |starter: &&Starter| match starter.name.split_once(' ') {
        _ if alias.is_some_and(|(_, name)| *name == starter.name) => true,
        Some((name, then)) => name == program && then == verb,
        None => starter.name == program,
    };
    STARTERS.iter().find(is)
}

/// `NAME=value` in front of a command.
pub(super) fn is_assignment(word: &str) -> bool {
    let is_name = |name: &str| {
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    };
    word.split_once('=').is_some_and(|(name, _)| is_name(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::{Draft, Features, JobSpec};

    /// The problems of a job, or else what is told of it.
    fn told(yaml: &str, features: &Features) -> Result<Vec<String>, String> {
        let draft = Draft::read(yaml.as_bytes(), None);
        draft.validate(features).map_err(|problems| problems.to_string())?;
        Ok(draft.warnings().iter().map(ToString::to_string).collect())
    }

    const GPUS: &str = "resources: {gpus: 8}";

    #[test]
    fn a_launcher_that_would_be_started_for_each_gpu_is_refused_with_the_right_one() {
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
            let yaml = format!("command: {command}\nlaunch: {launch}\n{GPUS}");
            let refused = told(&yaml, &Features::all()).expect_err(&yaml);
            assert!(refused.contains("command") && refused.contains(fix), "{yaml}\n{refused}");
        }
    }

    #[test]
    fn a_fix_names_what_this_version_has() {
        let features = Features::all().without(Feature::LaunchTorchrun);
        let yaml = format!("command: torchrun a.py\nlaunch: torch\n{GPUS}");
        assert!(told(&yaml, &features).unwrap_err().contains("write ranks_per_node: 1"));
    }

    #[test]
    fn a_job_that_was_taken_before_can_still_be_read() {
        let json = r#"{"command":"torchrun a.py","launch":"torch","resources":{"gpus":8}}"#;
        assert!(JobSpec::from_json(json).is_ok());
    }

    #[test]
    fn what_runs_and_may_not_be_meant_is_told() {
        for (yaml, fix) in [
            ("command: torchrun a.py\nlaunch: torch", "write launch: torchrun"),
            ("command: mpirun ./a\nlaunch: mpi\nnodes: 2", "leave mpirun out"),
            ("command: mpirun ./a\nnodes: 2", "write launch: mpi"),
            ("command: mpirun ./a\nranks_per_node: 2", "write launch: mpi"),
            ("command: srun ./a\nnodes: 2", "the launcher of your framework"),
            ("command: python3 a.py\nnodes: 2", "by YARD_RANK"),
        ] {
            let found = told(yaml, &Features::all()).unwrap();
            assert_eq!(found.len(), 1, "{yaml}: {found:?}");
            assert!(found[0].contains("command: ") && found[0].contains(fix), "{yaml}\n{found:?}");
        }
    }

    #[test]
    fn ordinary_jobs_are_told_nothing() {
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
            assert_eq!(told(yaml, &Features::all()), Ok(Vec::new()), "{yaml}");
        }
    }
}
