//! Refuses a multi-node job whose command does not use its launcher. Each node would then train
//! alone, or wait forever for the others. Also warns about `INT` as the checkpoint signal.
//!
//! Only problems that are visible in the text of the command and of its shell scripts are reported.
//! An unknown program may start the launcher itself, and gets no warning; for that case, the nodes
//! check at run time whether the ranks connect.

use super::shell;
use super::steps::ReadScript;
use super::variables::LintWarning;
use crate::spec::checks::Check;
use crate::spec::interpreter::{Interpreter, normalize_script};
use crate::spec::job::JobFields;
use crate::spec::nested::{SETUP_COMMANDS, WRAPPER_COMMANDS, is_assignment};
use crate::spec::policy::{Signal, SignalName};
use crate::spec::run::{Command, Launch};
use crate::spec::tree::{Node, Origin};
use crate::spec::walk::Walk;

/// A launcher that the user's command must call.
struct Launcher {
    /// The `launch` value that requires this launcher.
    launch: Launch,
    /// The usual invocation: the program, and its subcommand if it has one.
    invocation: &'static str,
    /// Other names of its program, and its Python modules.
    aliases: &'static [&'static str],
    /// Whether the agent passes the job's nodes to the launcher through a wrapper script on `PATH`,
    /// rather than through environment variables.
    is_wrapped: bool,
    /// Flags, as `--name` or `--name=value`, that confine the launcher to one node.
    single_node_flags: &'static [&'static str],
}

const LAUNCHERS: [Launcher; 3] = [
    Launcher {
        launch: Launch::Torchrun,
        invocation: "torchrun",
        aliases: &["torch.distributed.run", "torch.distributed.launch"],
        is_wrapped: false,
        single_node_flags: &["--standalone", "--nnodes=1", "--nnodes=1:1"],
    },
    Launcher {
        launch: Launch::Accelerate,
        invocation: "accelerate launch",
        aliases: &[
            "accelerate-launch",
            "accelerate.commands.launch",
            "accelerate.commands.accelerate_cli",
        ],
        is_wrapped: true,
        single_node_flags: &["--cpu", "--num_machines=1"],
    },
    Launcher {
        launch: Launch::Deepspeed,
        invocation: "deepspeed",
        aliases: &["deepspeed.launcher.runner"],
        is_wrapped: true,
        single_node_flags: &["--num_nodes=1"],
    },
];

/// Programs that never start a launcher, in addition to [`SETUP_COMMANDS`].
const NON_LAUNCHING_PROGRAMS: [&str; 10] =
    ["echo", "printf", "pip", "pip3", "ls", "cat", "tee", "cp", "date", "nvidia-smi"];

/// Words that suggest that a script starts processes on other nodes.
const REMOTE_START_MARKERS: [&str; 8] =
    ["mpirun", "mpiexec", "orterun", "horovodrun", "ssh", "pdsh", "YARD_RSH", "YARD_HOST"];

/// Warns about a multi-node command that does not use its launcher, and about `INT` as the
/// checkpoint signal. `root` is the job file's YAML tree, and `walk` collects the warnings.
pub(super) fn lint_launcher_and_signal(
    job: &JobFields,
    root: &Node,
    read_script: ReadScript<'_>,
    walk: &mut Walk,
) {
    let node_count = job.nodes.max();
    if let Some(field) = root.get("command")
        && node_count > 1
    {
        // If a submitted script has no `launch`, the client sets `launch: custom`, and records
        // `script` as the origin of that field.
        let is_set_by_client = |field: &Node| field.at.origin == Origin::Flag("script".into());
        let commands = job_commands(job, read_script);
        walk.within("command", |walk| {
            if job.launch == Launch::Custom && root.get("launch").is_some_and(is_set_by_client) {
                if let Some((message, fix)) = lint_first_node_script(node_count, &commands.concat())
                {
                    walk.warn(&field.at, message, fix);
                }
            } else if let Some(problem) = lint_launcher_use(job.launch, node_count, &commands) {
                walk.fail_check(Check::Launcher, &field.at, problem);
            }
        });
    }
    let signal = job.checkpoint.as_ref().and_then(|checkpoint| checkpoint.signal);
    if let (Some(Signal(SignalName::Int)), Some(field)) = (signal, root.get("checkpoint")) {
        let message = "INT terminates a Python program that has not installed its own handler yet";
        walk.within("checkpoint.signal", |walk| walk.warn(&field.at, message, "use USR1 or USR2"));
    }
}

/// Warns if a script that runs only on the first node seems to start nothing on the other nodes.
fn lint_first_node_script(node_count: u32, words: &[String]) -> Option<LintWarning> {
    let uses_other_nodes =
        words.iter().any(|word| REMOTE_START_MARKERS.iter().any(|marker| word.contains(marker)));
    (!uses_other_nodes).then(|| {
        let message = format!(
            "the script runs once, on the first of {node_count} nodes, and starts nothing on the \
             others"
        );
        let fix = "set the launcher of your framework, such as --launch torch or --launch \
                   torchrun; if the script does start the other nodes, set --launch custom";
        (message, fix.into())
    })
}

/// Warns if the commands call the launcher of `launch` incorrectly, or clearly do not call it.
fn lint_launcher_use(
    launch: Launch,
    node_count: u32,
    commands: &[Vec<String>],
) -> Option<LintWarning> {
    let launcher = LAUNCHERS.iter().find(|launcher| launcher.launch == launch)?;
    let invocation = launcher.invocation;
    let mut is_called = false;
    let mut is_env_activated = false;
    for words in commands {
        if let Some(launcher_index) = launcher.find_in_command(words) {
            is_called = true;
            if let Some(warning) =
                launcher.lint_invocation(words, launcher_index, is_env_activated, node_count)
            {
                return Some(warning);
            }
        }
        is_env_activated |= words.iter().any(|word| word.ends_with("activate"));
    }
    (!is_called && runs_only_python(commands)).then(|| {
        let message = format!(
            "launch: {launch} expects the command to call {invocation}; without it, each of \
             {node_count} nodes runs an independent copy"
        );
        let fix =
            format!("write `{invocation} SCRIPT` instead of `python SCRIPT`, or use launch: torch");
        (message, fix)
    })
}

impl Launcher {
    fn program(&self) -> &'static str {
        self.invocation.split(' ').next().unwrap_or_default()
    }

    /// The index of the word that starts this launcher, if a command has one.
    fn find_in_command(&self, words: &[String]) -> Option<usize> {
        (0..words.len()).find(|index| {
            let preceding_words = &words[..*index];
            let name = base_name(&words[*index]);
            let next_word = words.get(index + 1).map_or("", String::as_str);
            let is_invocation =
                name == self.invocation || format!("{name} {next_word}") == self.invocation;
            let is_in_program_position = preceding_words.iter().all(|word| is_command_prefix(word))
                || has_environment_runner(preceding_words);
            let is_module = preceding_words.last().is_some_and(|word| word == "-m");
            is_invocation && is_in_program_position
                || self.aliases.contains(&name) && (is_in_program_position || is_module)
        })
    }

    /// Warns if the launcher at `launcher_index` is confined to one node, or bypasses its wrapper.
    /// `is_env_activated` means that an earlier command activated a Python environment.
    fn lint_invocation(
        &self,
        words: &[String],
        launcher_index: usize,
        is_env_activated: bool,
        node_count: u32,
    ) -> Option<LintWarning> {
        let invocation = self.invocation;
        let flags = launcher_flags(&words[launcher_index + 1..]);
        let is_set = |flag: &&&str| flags.iter().any(|given_flag| given_flag == **flag);
        if let Some(flag) = self.single_node_flags.iter().find(is_set) {
            let message = format!(
                "{invocation} {flag} is for one node: the {node_count} nodes of this job would \
                 hang or train separately"
            );
            return Some((message, format!("remove {flag}")));
        }
        let sets_rank = flags.iter().any(|flag| flag == "--machine_rank" || flag == "--node_rank");
        // An activated environment comes first on `PATH`, so it hides the wrapper script. For this
        // case, the shim also exports the wrapper as a bash function. But prefixes such as `exec`
        // or `env` do not call functions.
        let skips_shell_function =
            words[..launcher_index].iter().any(|word| word != "time" && !is_assignment(word));
        let bypasses_wrapper = words[launcher_index] != self.program()
            || has_environment_runner(&words[..launcher_index])
            || is_env_activated && skips_shell_function;
        (self.is_wrapped && bypasses_wrapper && !sets_rank).then(|| {
            let message = format!(
                "`{}` bypasses the wrapper that passes the job's nodes to {invocation}, so each of \
                 {node_count} nodes would train alone",
                words[..=launcher_index].join(" ")
            );
            let fix = format!(
                "call it as plain `{invocation}`, after activating its environment or adding it to \
                 PATH"
            );
            (message, fix)
        })
    }
}

/// The flags before the training script, with `_` for each `-` within a name. Each is returned
/// twice: as `--name`, and as `--name=value`.
fn launcher_flags(words: &[String]) -> Vec<String> {
    let words: Vec<&String> = words.iter().take_while(|word| !word.ends_with(".py")).collect();
    let mut flags = Vec::new();
    for (index, word) in words.iter().enumerate() {
        let Some(flag) = word.strip_prefix("--") else { continue };
        let next_word = words.get(index + 1).map_or("", |word| word.as_str());
        let (name, value) = flag.split_once('=').unwrap_or((flag, next_word));
        let name = name.replace('-', "_");
        flags.extend([format!("--{name}"), format!("--{name}={value}")]);
    }
    flags
}

/// Whether the commands run a Python script, and no other program that could start a launcher.
fn runs_only_python(commands: &[Vec<String>]) -> bool {
    let mut has_script = false;
    for words in commands {
        let mut words = words.iter().map(String::as_str).skip_while(|word| is_command_prefix(word));
        let Some(program) = words.next() else { continue };
        let is_python = Interpreter::of(program).is_some_and(Interpreter::is_python);
        if is_python && words.find(|word| *word != "-u").is_some_and(|word| word.ends_with(".py")) {
            has_script = true;
        } else if !SETUP_COMMANDS.contains(&program) && !NON_LAUNCHING_PROGRAMS.contains(&program) {
            return false;
        }
    }
    has_script
}

/// The words of each simple command of the job. A call of a shell script is replaced by the
/// script's commands, if `read_script` can read it.
fn job_commands(job: &JobFields, read_script: ReadScript<'_>) -> Vec<Vec<String>> {
    let mut commands = match &job.command {
        Some(Command::Exec(words)) => vec![words.iter().map(|word| word.as_str().into()).collect()],
        Some(Command::Shell(text)) => simple_commands(text.as_str()),
        None => Vec::new(),
    };
    if let [only_command] = commands.as_mut_slice() {
        only_command.extend(job.args.iter().map(|word| word.as_str().to_string()));
    }
    let expand_script = |words: Vec<String>| {
        let is_shell = |word: &str| Interpreter::of(word).is_some_and(Interpreter::is_shell);
        let script = words.iter().find(|word| !is_command_prefix(word) && !is_shell(word));
        let text = script.filter(|path| path.ends_with(".sh")).and_then(|path| read_script(path));
        text.map_or_else(|| vec![words], |text| simple_commands(&text))
    };
    commands.into_iter().flat_map(expand_script).collect()
}

/// Splits a shell text into the words of its simple commands. Redirections stay among the words. A
/// text that cannot be tokenized counts as one command.
fn simple_commands(text: &str) -> Vec<Vec<String>> {
    let Some(tokens) = shell::tokenize(&normalize_script(text)) else {
        return vec![vec![text.into()]];
    };
    let commands = tokens.split(|token| token.is_operator && !token.raw.contains(['<', '>']));
    let commands = commands.filter(|tokens| !tokens.is_empty());
    commands.map(|tokens| tokens.iter().map(|token| token.text.clone()).collect()).collect()
}

/// Whether a word may precede the program: a command that runs another one, such as `exec`, or a
/// variable assignment.
fn is_command_prefix(word: &str) -> bool {
    WRAPPER_COMMANDS.contains(&word) || is_assignment(word)
}

/// Whether the words contain `uv run`, `conda run` or a similar command, which puts its environment
/// first on `PATH`.
fn has_environment_runner(words: &[String]) -> bool {
    let runners = ["uv", "conda", "mamba", "micromamba", "poetry", "pixi", "pdm", "pipenv"];
    words.windows(2).any(|pair| runners.contains(&base_name(&pair[0])) && pair[1] == "run")
}

fn base_name(word: &str) -> &str {
    word.rsplit('/').next().unwrap_or(word)
}

#[cfg(test)]
mod tests {
    use crate::spec::Draft;

    fn warnings(launch: &str, nodes: u32, command: &str) -> Vec<String> {
        let yaml = format!("launch: {launch}\nnodes: {nodes}\ncommand: {command}");
        let draft = Draft::read(yaml.as_bytes(), None);
        draft.validate().unwrap_or_else(|problems| panic!("{yaml}\n{problems}"));
        let read_script =
            |path: &str| (path == "alone.sh").then(|| "torchrun --standalone w.py".into());
        draft.warnings_with(&read_script).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_multi_node_command_that_does_not_use_its_launcher_gets_a_warning() {
        for (launch, command, expected) in [
            ("accelerate", "[/env/bin/accelerate, launch, w.py]", "bypasses the wrapper"),
            ("accelerate", "python -m accelerate.commands.launch w.py", "bypasses the wrapper"),
            ("accelerate", "uv run accelerate launch w.py", "`uv run accelerate` bypasses"),
            ("accelerate", ". v/bin/activate && exec accelerate launch w.py", "bypasses"),
            ("accelerate", "accelerate launch --cpu w.py", "remove --cpu"),
            ("accelerate", "accelerate launch --num-machines 1 w.py", "remove --num_machines=1"),
            ("deepspeed", "python prepare.py && .venv/bin/deepspeed w.py", "bypasses"),
            ("deepspeed", "pip install deepspeed && python w.py --deepspeed", "independent copy"),
            ("torchrun", "bash alone.sh", "remove --standalone"),
            ("torchrun", "[python, w.py]", "independent copy"),
            ("torchrun", "cd src && A=1 python3 -u w.py", "independent copy"),
            ("torchrun", "torchrun --standalone --nproc_per_node 1 w.py", "remove --standalone"),
            ("torchrun", "python -m torch.distributed.run --nnodes 1 w.py", "remove --nnodes=1"),
        ] {
            let actual_warnings = warnings(launch, 2, command);
            assert!(
                actual_warnings.len() == 1 && actual_warnings[0].contains(expected),
                "{command}: {actual_warnings:?}"
            );
            assert_eq!(warnings(launch, 1, command), [""; 0], "{command}");
        }
    }

    #[test]
    fn int_as_the_checkpoint_signal_gets_a_warning() {
        let warnings_for_signal =
            |name| warnings("plain", 1, &format!("a\ncheckpoint: {{dir: /c, signal: {name}}}"));
        assert!(warnings_for_signal("INT").concat().contains("use USR1"));
        assert!(!warnings_for_signal("USR1").concat().contains("checkpoint.signal"));
    }

    #[test]
    fn a_command_that_may_use_its_launcher_gets_no_warning() {
        for (launch, command) in [
            ("torchrun", "/env/bin/torchrun w.py --standalone"),
            ("torchrun", "python prepare.py && uv run torchrun --nnodes 2 w.py"),
            ("torchrun", "python prepare.py && bash train.sh"),
            ("torchrun", "llamafactory-cli train a.yaml"),
            ("accelerate", "exec accelerate launch w.py --cpu"),
            ("accelerate", ". v/bin/activate && A=1 accelerate launch w.py"),
            ("accelerate", "/env/bin/accelerate launch --machine_rank $YARD_RANK w.py"),
            ("deepspeed", "timeout 1h deepspeed w.py"),
        ] {
            assert_eq!(warnings(launch, 2, command), [""; 0], "{command}");
        }
    }
}
