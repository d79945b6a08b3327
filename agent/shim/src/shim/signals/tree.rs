//! The process tree of a rank: what kind of program each process runs, and whether it handles a
//! signal.

use nix::libc;
use nix::sys::signal::Signal;
use std::collections::BTreeMap;
use yard_agent_base::process::{self, ProcessStat};
use yard_agent_sys as sys;
use yard_common::spec::interpreter::Interpreter;
use yard_core::launch::{Program, Word};

/// Processes of one node that are examined, nearest to the main processes first.
const PROCESSES_MAX: usize = 1_024;
/// Levels below a main process that are examined.
const DEPTH_MAX: usize = 32;

/// Scripts and Python modules that start workers, and kill them 30 s after any signal.
const LAUNCHERS: [&str; 11] = [
    "torchrun",
    "torch.distributed.run",
    "torch.distributed.launch",
    "accelerate",
    "accelerate-launch",
    "accelerate.commands.launch",
    "accelerate.commands.accelerate_cli",
    "deepspeed",
    "ds",
    "deepspeed.launcher.runner",
    "deepspeed.launcher.launch",
];
/// Programs that run one command and catch signals only to forward them.
const WRAPPERS: [&str; 8] =
    ["uv", "uvx", "pixi", "timeout", "sudo", "tini", "dumb-init", "catatonit"];
/// Launchers and daemons of MPI, without a suffix such as `.openmpi`.
const MPI: [&str; 7] =
    ["mpirun", "mpiexec", "orterun", "orted", "prterun", "prted", "hydra_pmi_proxy"];

/// The kind of program that a process runs, as far as signals are concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A shell. Without a trap it exits on a signal and does not forward it.
    Shell,
    /// `torchrun`, `accelerate`, `deepspeed`, or a wrapper such as `uv run`.
    Launcher,
    /// `mpirun` or one of its daemons, which forward signals to every rank.
    Mpi,
    /// Anything else.
    Program,
}

/// How a process reacts to the signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disposition {
    /// It exits.
    Exits,
    /// It ignores the signal.
    Ignores,
    /// It has a handler or a trap, or waits for the signal.
    Handles,
}

/// A process and its descendants.
#[derive(Clone, Debug)]
pub(super) struct Tree {
    pub(super) pid: i32,
    /// When it started, in ticks since the boot.
    pub(super) started: u64,
    pub(super) kind: Kind,
    pub(super) disposition: Disposition,
    /// Whether a shell started it with `&`.
    pub(super) is_background: bool,
    pub(super) children: Vec<Tree>,
}

/// The signal masks of a process.
#[derive(Clone, Copy, Debug, Default)]
struct Masks {
    caught: u64,
    ignored: u64,
    blocked: u64,
}

/// Reads the trees below these children of the shim. Children that have exited are skipped.
pub(super) fn read(roots: &[i32], signal: i32, program: &Program) -> Vec<Tree> {
    let mut stats = process::all();
    stats.retain(|_, stat| !stat.zombie);
    let mut children: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    stats.iter().for_each(|(pid, stat)| children.entry(stat.parent).or_default().push(*pid));
    // The id of a child that was reaped may belong to a foreign process by now.
    let shim_children = children.get(&(std::process::id() as i32)).map_or(&[][..], Vec::as_slice);
    let roots: Vec<i32> = roots.iter().copied().filter(|pid| shim_children.contains(pid)).collect();
    let mut pids = roots.clone();
    let mut next = 0;
    while next < pids.len() && pids.len() < PROCESSES_MAX {
        pids.extend(children.get(&pids[next]).into_iter().flatten());
        next += 1;
    }
    pids.truncate(PROCESSES_MAX.max(roots.len()));
    let lines = sys::command_lines(&pids).into_iter().chain(std::iter::repeat(Vec::new()));
    let lines = pids.into_iter().zip(lines).collect();
    let job_traps = job_texts(program).any(|text| has_trap(text, signal));
    let reader = Reader { stats, children, lines, signal };
    roots.iter().filter_map(|pid| reader.tree(*pid, job_traps, 0)).collect()
}

/// The name of a signal without `SIG`, as in job files.
pub(super) fn signal_name(signal: i32) -> &'static str {
    Signal::try_from(signal).map_or("", |signal| signal.as_str().trim_start_matches("SIG"))
}

struct Reader {
    stats: BTreeMap<i32, ProcessStat>,
    children: BTreeMap<i32, Vec<i32>>,
    lines: BTreeMap<i32, Vec<String>>,
    signal: i32,
}

impl Reader {
    /// `script_traps`: whether the script that this process runs is known to trap the signal.
    fn tree(&self, pid: i32, script_traps: bool, depth: usize) -> Option<Tree> {
        let (stat, line) = self.stats.get(&pid).zip(self.lines.get(&pid))?;
        let masks = Masks::of(pid)?;
        let kind = if line.is_empty() { kind_of(&[process::name(pid)?]) } else { kind_of(line) };
        // A fork has the command line of its parent, but only a subshell does the same work.
        let kind = if stat.is_fork && kind != Kind::Shell { Kind::Program } else { kind };
        let script_traps = script_traps && (depth == 0 || stat.is_fork)
            || line.iter().any(|word| has_trap(word, self.signal));
        let handles = match kind {
            Kind::Shell => masks.shell_traps(self.signal, script_traps),
            Kind::Launcher | Kind::Mpi | Kind::Program => {
                masks.handles(self.signal) || waits_for_signals(pid)
            }
        };
        let disposition = if handles {
            Disposition::Handles
        } else if mask_has(masks.ignored, self.signal) {
            Disposition::Ignores
        } else {
            Disposition::Exits
        };
        let children = self.children.get(&pid).filter(|_| depth < DEPTH_MAX).into_iter().flatten();
        let children = children.filter_map(|child| self.tree(*child, script_traps, depth + 1));
        Some(Tree {
            pid,
            started: stat.started,
            kind,
            disposition,
            is_background: masks.is_background(kind),
            children: children.collect(),
        })
    }
}

impl Masks {
    fn of(pid: i32) -> Option<Masks> {
        let status = std::fs::read(format!("/proc/{pid}/status")).ok()?;
        let status = String::from_utf8_lossy(&status);
        let mask = |name: &str| {
            let mask = status.lines().find_map(|line| line.strip_prefix(name));
            mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0)
        };
        Some(Masks { caught: mask("SigCgt:"), ignored: mask("SigIgn:"), blocked: mask("SigBlk:") })
    }

    /// A program that blocks a signal collects it with `sigwait` or `signalfd`. But C libraries
    /// block all signals for a moment whenever they start a thread or a process.
    fn handles(self, signal: i32) -> bool {
        mask_has(self.caught, signal)
            || mask_has(self.blocked, signal) && !mask_has(self.blocked, libc::SIGSYS)
    }

    /// Shells catch INT without a trap, and bash catches every fatal signal once it has an EXIT
    /// trap. They exit on these signals all the same, so only the script shows a real trap.
    fn shell_traps(self, signal: i32, script_traps: bool) -> bool {
        let is_ambiguous = signal == libc::SIGINT || mask_has(self.caught, libc::SIGSYS);
        mask_has(self.caught, signal) && (script_traps || !is_ambiguous)
    }

    /// POSIX shells start background commands with INT and QUIT ignored. Bash always ignores QUIT,
    /// and programs often install a handler for INT.
    fn is_background(self, kind: Kind) -> bool {
        mask_has(self.ignored, if kind == Kind::Shell { libc::SIGINT } else { libc::SIGQUIT })
    }
}

fn mask_has(mask: u64, signal: i32) -> bool {
    mask >> (signal - 1).clamp(0, 63) & 1 == 1
}

/// Whether a process is in `sigwait`, during which the kernel shows its signals as unblocked.
fn waits_for_signals(pid: i32) -> bool {
    let function = std::fs::read_to_string(format!("/proc/{pid}/wchan"));
    function.is_ok_and(|function| function.contains("sigtimedwait"))
}

fn kind_of(line: &[String]) -> Kind {
    let base_name = |word: &str| word.rsplit('/').next().unwrap_or_default().to_string();
    let Some((first, arguments)) = line.split_first() else { return Kind::Program };
    let name = match Interpreter::of(first) {
        Some(interpreter) if interpreter.is_shell() => return Kind::Shell,
        Some(interpreter) if interpreter.is_python() => base_name(python_program(arguments)),
        Some(_) | None => base_name(first),
    };
    if LAUNCHERS.contains(&name.as_str()) || WRAPPERS.contains(&name.as_str()) {
        Kind::Launcher
    } else if MPI.contains(&name.split('.').next().unwrap_or_default()) {
        Kind::Mpi
    } else {
        Kind::Program
    }
}

/// The script or module that Python runs with these arguments.
fn python_program(arguments: &[String]) -> &str {
    let mut words = arguments.iter();
    while let Some(word) = words.next() {
        match word.as_str() {
            "-W" | "-X" => drop(words.next()),
            word if word.len() > 2 && word.starts_with("-m") => return &word[2..],
            word if word.starts_with('-') => {}
            word => return word,
        }
    }
    ""
}

/// The texts of a job's command that a shell may read.
fn job_texts(program: &Program) -> impl Iterator<Item = &str> {
    let words = program.words.iter().filter_map(|word| match word {
        Word::Text(text) | Word::Template(text) => Some(&**text),
        Word::Script => None,
    });
    words.chain(program.script.as_ref().map(|script| &*script.text))
}

/// Whether a shell script has a `trap` command that names the signal.
fn has_trap(script: &str, signal: i32) -> bool {
    let name = signal_name(signal);
    let number = signal.to_string();
    let is_signal = |word: &String| word.trim_start_matches("SIG") == name || *word == number;
    let commands = simple_commands(script);
    commands.iter().any(|words| {
        let mut from_trap = words.iter().skip_while(|word| *word != "TRAP").skip(2);
        from_trap.any(is_signal)
    })
}

/// The words of each command, in upper case. A quoted text stays within one word.
fn simple_commands(script: &str) -> Vec<Vec<String>> {
    let mut commands = Vec::new();
    let mut words = Vec::new();
    let mut word = String::new();
    let mut quote = None;
    let mut letters = script.chars().chain(['\n']);
    while let Some(letter) = letters.next() {
        match (quote, letter) {
            (None | Some('"'), '\\') => word.extend(letters.next().filter(|next| *next != '\n')),
            (Some(open), _) if open == letter => quote = None,
            (None, '\'' | '"') => quote = Some(letter),
            (None, '#') if word.is_empty() => {
                letters.find(|letter| *letter == '\n');
                commands.push(std::mem::take(&mut words));
            }
            (None, ' ' | '\t' | '\n' | ';' | '&' | '|' | '(' | ')') => {
                words.extend(Some(std::mem::take(&mut word)).filter(|word| !word.is_empty()));
                if !matches!(letter, ' ' | '\t') {
                    commands.push(std::mem::take(&mut words));
                }
            }
            _ => word.push(letter.to_ascii_uppercase()),
        }
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn launchers_are_recognized_however_they_are_called() {
        for (line, kind) in [
            ("/env/bin/python3.12 /env/bin/torchrun a.py", Kind::Launcher),
            ("python -u -X dev -m torch.distributed.run a.py", Kind::Launcher),
            ("python3 -mtorch.distributed.launch a.py", Kind::Launcher),
            ("/env/bin/python -u -m deepspeed.launcher.launch a.py", Kind::Launcher),
            ("python /env/bin/accelerate launch a.py", Kind::Launcher),
            ("uv run a.py", Kind::Launcher),
            ("/usr/bin/mpirun.openmpi ./a", Kind::Mpi),
            ("/bin/bash /env/bin/torchrun", Kind::Shell),
            ("python -u train.py --launcher torchrun", Kind::Program),
            ("python deepspeed.py", Kind::Program),
        ] {
            let words: Vec<String> = line.split(' ').map(String::from).collect();
            assert_eq!(kind_of(&words), kind, "{line}");
        }
    }

    #[test]
    fn a_trap_counts_only_for_the_signals_that_it_names() {
        for (script, traps) in [
            ("trap save USR1", true),
            ("# don't\ncd x; trap 'a\nb' EXIT SIGUSR1 # c", true),
            ("if a; then trap \"echo \\\"x\" 10; fi", true),
            ("trap 'kill -s USR1 $pid' EXIT", false),
            ("trap cleanup EXIT; sleep 10", false),
            ("# trap save USR1", false),
        ] {
            assert_eq!(has_trap(script, libc::SIGUSR1), traps, "{script}");
        }
    }

    #[test]
    fn a_momentary_block_of_all_signals_is_not_a_handler() {
        let blocking = |blocked| Masks { blocked, ..Masks::default() };
        assert!(blocking(1 << (libc::SIGUSR1 - 1)).handles(libc::SIGUSR1));
        assert!(!blocking(u64::MAX).handles(libc::SIGUSR1));
    }
}
