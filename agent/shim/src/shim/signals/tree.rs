//! The process tree of a rank: what kind of program each process runs, and how it would react to a
//! given signal, such as the job's checkpoint signal.

use nix::libc;
use nix::sys::signal::Signal;
use std::collections::BTreeMap;
use yard_agent_base::process::{self, ProcessStat};
use yard_agent_sys as sys;
use yard_common::spec::interpreter::Interpreter;
use yard_core::launch::{Argument, Program, without_strict_shell_prefix};

/// The maximum number of processes that are examined, breadth-first from the roots of the trees.
const PROCESSES_MAX: usize = 1_024;
/// The maximum number of levels that are examined below a root.
const DEPTH_MAX: usize = 32;

/// Scripts and Python modules that start worker processes, and kill them 30 s after receiving any
/// signal.
const FRAMEWORK_LAUNCHERS: [&str; 11] = [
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
const MPI_PROGRAMS: [&str; 7] =
    ["mpirun", "mpiexec", "orterun", "orted", "prterun", "prted", "hydra_pmi_proxy"];

/// The kind of program that a process runs, as far as signals are concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProcessKind {
    /// A shell. Without a trap it exits on a signal and does not forward it.
    Shell,
    /// `torchrun`, `accelerate`, `deepspeed`, or a wrapper such as `uv run`.
    LauncherOrWrapper,
    /// `mpirun` or one of its daemons, which forward signals to every rank.
    Mpi,
    /// Anything else.
    Program,
}

/// How a process reacts to the signal that is to be delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disposition {
    /// The process exits.
    Exits,
    /// The process ignores the signal.
    Ignores,
    /// The process has a handler or a trap, or waits for the signal.
    Handles,
}

/// A process and its descendants.
#[derive(Clone, Debug)]
pub(super) struct ProcessTree {
    pub(super) pid: i32,
    /// When the process started, in clock ticks since boot.
    pub(super) start_ticks: u64,
    pub(super) kind: ProcessKind,
    pub(super) disposition: Disposition,
    /// Whether a shell started the process with `&`.
    pub(super) is_background: bool,
    pub(super) children: Vec<ProcessTree>,
}

/// The signal masks of a process.
#[derive(Clone, Copy, Debug, Default)]
struct SignalMasks {
    caught: u64,
    ignored: u64,
    blocked: u64,
}

/// Reads the process tree of each of `root_pids`, which are children of the shim. Children that
/// have exited are skipped. Each process gets its disposition for `signal`. `program` is the job's
/// command, which is searched for a shell trap of that signal.
pub(super) fn read_trees(root_pids: &[i32], signal: i32, program: &Program) -> Vec<ProcessTree> {
    let mut stats = process::all_processes();
    stats.retain(|_, stat| !stat.is_zombie);
    let mut children: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    stats.iter().for_each(|(pid, stat)| children.entry(stat.parent_pid).or_default().push(*pid));
    // Keep only the current children of the shim: the pid of a reaped child may belong to an
    // unrelated process by now.
    let shim_children = children.get(&(std::process::id() as i32)).map_or(&[][..], Vec::as_slice);
    let root_pids: Vec<i32> =
        root_pids.iter().copied().filter(|pid| shim_children.contains(pid)).collect();
    // Collect the descendants breadth-first.
    let mut pids = root_pids.clone();
    let mut next_index = 0;
    while next_index < pids.len() && pids.len() < PROCESSES_MAX {
        pids.extend(children.get(&pids[next_index]).into_iter().flatten());
        next_index += 1;
    }
    pids.truncate(PROCESSES_MAX.max(root_pids.len()));
    let command_lines = sys::command_lines(&pids).into_iter().chain(std::iter::repeat(Vec::new()));
    let command_lines = pids.into_iter().zip(command_lines).collect();
    let job_has_trap = command_texts(program).any(|text| has_trap(text, signal));
    let reader = TreeReader { stats, children, command_lines, signal };
    root_pids.iter().filter_map(|pid| reader.read_tree(*pid, job_has_trap, /* depth */ 0)).collect()
}

/// The name of a signal without `SIG`, as in job files.
pub(super) fn signal_name(signal: i32) -> &'static str {
    Signal::try_from(signal).map_or("", |signal| signal.as_str().trim_start_matches("SIG"))
}

/// Builds process trees from a snapshot of `/proc`. All maps are keyed by process id.
struct TreeReader {
    stats: BTreeMap<i32, ProcessStat>,
    children: BTreeMap<i32, Vec<i32>>,
    command_lines: BTreeMap<i32, Vec<String>>,
    signal: i32,
}

impl TreeReader {
    /// Reads the tree of process `pid`. `script_has_trap` is whether the script of its parent, or
    /// the job's command for a root, is known to trap the signal.
    fn read_tree(&self, pid: i32, script_has_trap: bool, depth: usize) -> Option<ProcessTree> {
        let (stat, command_line) = self.stats.get(&pid).zip(self.command_lines.get(&pid))?;
        let masks = SignalMasks::read(pid)?;
        let kind = if command_line.is_empty() {
            classify_command(&[process::name(pid)?])
        } else {
            classify_command(command_line)
        };
        // A fork that has not called `exec` still has its parent's command line. The fork of a
        // shell is a subshell, so it is a shell too. Any other fork counts as a plain program.
        let kind = if stat.is_fork_without_exec && kind != ProcessKind::Shell {
            ProcessKind::Program
        } else {
            kind
        };
        // A root runs the job's command, and a subshell runs the script of its parent.
        let inherits_script = depth == 0 || stat.is_fork_without_exec;
        let script_has_trap = (script_has_trap && inherits_script)
            || command_line.iter().any(|argument| has_trap(argument, self.signal));
        let has_handler = match kind {
            ProcessKind::Shell => masks.is_trapped_by_shell(self.signal, script_has_trap),
            ProcessKind::LauncherOrWrapper | ProcessKind::Mpi | ProcessKind::Program => {
                masks.is_handled(self.signal) || is_in_sigwait(pid)
            }
        };
        let disposition = if has_handler {
            Disposition::Handles
        } else if mask_contains(masks.ignored, self.signal) {
            Disposition::Ignores
        } else {
            Disposition::Exits
        };
        let children = self.children.get(&pid).filter(|_| depth < DEPTH_MAX).into_iter().flatten();
        let children =
            children.filter_map(|child| self.read_tree(*child, script_has_trap, depth + 1));
        Some(ProcessTree {
            pid,
            start_ticks: stat.start_ticks,
            kind,
            disposition,
            is_background: masks.is_background(kind),
            children: children.collect(),
        })
    }
}

impl SignalMasks {
    fn read(pid: i32) -> Option<SignalMasks> {
        let status = std::fs::read(format!("/proc/{pid}/status")).ok()?;
        let status = String::from_utf8_lossy(&status);
        let parse_mask = |name: &str| {
            let hex = status.lines().find_map(|line| line.strip_prefix(name));
            hex.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok()).unwrap_or(0)
        };
        Some(SignalMasks {
            caught: parse_mask("SigCgt:"),
            ignored: parse_mask("SigIgn:"),
            blocked: parse_mask("SigBlk:"),
        })
    }

    /// Whether the process catches the signal, or blocks it to collect it with `sigwait` or
    /// `signalfd`. C libraries briefly block all signals whenever they start a thread or a process,
    /// so a mask that also blocks SIGSYS does not count.
    fn is_handled(self, signal: i32) -> bool {
        mask_contains(self.caught, signal)
            || mask_contains(self.blocked, signal) && !mask_contains(self.blocked, libc::SIGSYS)
    }

    /// Whether a shell has a trap for the signal. Shells catch SIGINT even without a trap, and bash
    /// catches every fatal signal, including SIGSYS, once it has an EXIT trap. The shell still
    /// exits on those signals. In these two cases, only the script's text shows a real trap.
    fn is_trapped_by_shell(self, signal: i32, script_has_trap: bool) -> bool {
        let is_ambiguous = signal == libc::SIGINT || mask_contains(self.caught, libc::SIGSYS);
        mask_contains(self.caught, signal) && (script_has_trap || !is_ambiguous)
    }

    /// Whether a shell started the process with `&`. POSIX shells start background commands with
    /// SIGINT and SIGQUIT ignored. For a shell, only SIGINT is checked, because bash always ignores
    /// SIGQUIT. For other programs, only SIGQUIT is checked, because they often install a handler
    /// for SIGINT.
    fn is_background(self, kind: ProcessKind) -> bool {
        mask_contains(
            self.ignored,
            if kind == ProcessKind::Shell { libc::SIGINT } else { libc::SIGQUIT },
        )
    }
}

fn mask_contains(mask: u64, signal: i32) -> bool {
    mask >> (signal - 1).clamp(0, 63) & 1 == 1
}

/// Whether a process is in `sigwait`, during which the kernel shows its signals as unblocked.
fn is_in_sigwait(pid: i32) -> bool {
    let kernel_function = std::fs::read_to_string(format!("/proc/{pid}/wchan"));
    kernel_function.is_ok_and(|kernel_function| kernel_function.contains("sigtimedwait"))
}

fn classify_command(command_line: &[String]) -> ProcessKind {
    let base_name = |path: &str| path.rsplit('/').next().unwrap_or_default().to_string();
    let Some((executable, arguments)) = command_line.split_first() else {
        return ProcessKind::Program;
    };
    let name = match Interpreter::of(executable) {
        Some(interpreter) if interpreter.is_shell() => return ProcessKind::Shell,
        Some(interpreter) if interpreter.is_python() => base_name(python_program(arguments)),
        Some(_) | None => base_name(executable),
    };
    if FRAMEWORK_LAUNCHERS.contains(&name.as_str()) || WRAPPERS.contains(&name.as_str()) {
        ProcessKind::LauncherOrWrapper
    } else if MPI_PROGRAMS.contains(&name.split('.').next().unwrap_or_default()) {
        ProcessKind::Mpi
    } else {
        ProcessKind::Program
    }
}

/// The script or module that Python runs with these arguments.
fn python_program(arguments: &[String]) -> &str {
    let mut remaining_arguments = arguments.iter();
    while let Some(argument) = remaining_arguments.next() {
        match argument.as_str() {
            "-W" | "-X" => drop(remaining_arguments.next()),
            argument if argument.len() > 2 && argument.starts_with("-m") => return &argument[2..],
            argument if argument.starts_with('-') => {}
            argument => return argument,
        }
    }
    ""
}

/// The arguments and the script of a job's command, any of which may be shell code.
fn command_texts(program: &Program) -> impl Iterator<Item = &str> {
    let argument_texts = program.arguments.iter().filter_map(|argument| match argument {
        Argument::Text(text) | Argument::Template(text) => Some(without_strict_shell_prefix(text)),
        Argument::Script => None,
    });
    argument_texts.chain(program.script.as_ref().map(|script| &*script.text))
}

/// Whether a shell script has a `trap` command that names the signal.
fn has_trap(script: &str, signal: i32) -> bool {
    let name = signal_name(signal);
    let number = signal.to_string();
    let is_signal = |word: &String| word.trim_start_matches("SIG") == name || *word == number;
    let commands = split_commands(script);
    commands.iter().any(|words| {
        // Skip `trap` and its action. `split_commands` has converted all words to upper case.
        let mut trap_signals = words.iter().skip_while(|word| *word != "TRAP").skip(2);
        trap_signals.any(is_signal)
    })
}

/// Splits a shell script into commands, and each command into words in upper case. Quoted text
/// stays within one word.
fn split_commands(script: &str) -> Vec<Vec<String>> {
    let mut commands = Vec::new();
    let mut words = Vec::new();
    let mut word = String::new();
    let mut open_quote = None;
    let mut characters = script.chars().chain(['\n']);
    while let Some(character) = characters.next() {
        match (open_quote, character) {
            (None | Some('"'), '\\') => {
                word.extend(characters.next().filter(|escaped| *escaped != '\n'));
            }
            (Some(quote), _) if quote == character => open_quote = None,
            (None, '\'' | '"') => open_quote = Some(character),
            (None, '#') if word.is_empty() => {
                characters.find(|character| *character == '\n');
                commands.push(std::mem::take(&mut words));
            }
            (None, ' ' | '\t' | '\n' | ';' | '&' | '|' | '(' | ')') => {
                words.extend(Some(std::mem::take(&mut word)).filter(|word| !word.is_empty()));
                if !matches!(character, ' ' | '\t') {
                    commands.push(std::mem::take(&mut words));
                }
            }
            _ => word.push(character.to_ascii_uppercase()),
        }
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn launchers_are_recognized_in_any_form_of_command_line() {
        for (command_line, kind) in [
            ("/env/bin/python3.12 /env/bin/torchrun a.py", ProcessKind::LauncherOrWrapper),
            ("python -u -X dev -m torch.distributed.run a.py", ProcessKind::LauncherOrWrapper),
            ("python3 -mtorch.distributed.launch a.py", ProcessKind::LauncherOrWrapper),
            (
                "/env/bin/python -u -m deepspeed.launcher.launch a.py",
                ProcessKind::LauncherOrWrapper,
            ),
            ("python /env/bin/accelerate launch a.py", ProcessKind::LauncherOrWrapper),
            ("uv run a.py", ProcessKind::LauncherOrWrapper),
            ("/usr/bin/mpirun.openmpi ./a", ProcessKind::Mpi),
            ("/bin/bash /env/bin/torchrun", ProcessKind::Shell),
            ("python -u train.py --launcher torchrun", ProcessKind::Program),
            ("python deepspeed.py", ProcessKind::Program),
        ] {
            let words: Vec<String> = command_line.split(' ').map(String::from).collect();
            assert_eq!(classify_command(&words), kind, "{command_line}");
        }
    }

    #[test]
    fn a_trap_counts_only_for_the_signals_that_it_names() {
        for (script, is_trapped) in [
            ("trap save USR1", true),
            ("# don't\ncd x; trap 'a\nb' EXIT SIGUSR1 # c", true),
            ("if a; then trap \"echo \\\"x\" 10; fi", true),
            ("trap 'kill -s USR1 $pid' EXIT", false),
            ("trap cleanup EXIT; sleep 10", false),
            ("# trap save USR1", false),
        ] {
            assert_eq!(has_trap(script, libc::SIGUSR1), is_trapped, "{script}");
        }
    }

    #[test]
    fn a_momentary_block_of_all_signals_is_not_a_handler() {
        let masks_with_blocked = |blocked| SignalMasks { blocked, ..SignalMasks::default() };
        assert!(masks_with_blocked(1 << (libc::SIGUSR1 - 1)).is_handled(libc::SIGUSR1));
        assert!(!masks_with_blocked(u64::MAX).is_handled(libc::SIGUSR1));
    }
}
