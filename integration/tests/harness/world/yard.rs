//! Runs `yard` with a timeout, and captures its stdout and stderr for assertions and failure
//! messages.

use super::{HANG_TIMEOUT, POLL_INTERVAL_MIN};
use serde_json::Value;
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The name of the program that cargo builds for these tests.
pub(super) const BUILT_PROGRAM: &str = "yard-under-test";

/// The path of a binary of `yard-integration`. Cargo builds those with that package's tests and
/// benchmarks, which run from the subdirectory `deps`.
pub(crate) fn built_binary(name: &str) -> PathBuf {
    let test_binary = std::env::current_exe().expect("the test binary has a path");
    test_binary.parent().expect("the test binary is in a directory").with_file_name(name)
}

/// The program to run: `YARD_BIN`, which benchmarks set to a release build, or else
/// [`BUILT_PROGRAM`].
pub fn program() -> PathBuf {
    static PROGRAM: LazyLock<PathBuf> =
        LazyLock::new(|| std::env::var_os("YARD_BIN").map_or_else(link_as_yard, PathBuf::from));
    PROGRAM.clone()
}

/// Hard-links [`BUILT_PROGRAM`] as `yard`, because scripts and the program itself rely on that
/// name.
fn link_as_yard() -> PathBuf {
    let built_program = built_binary(BUILT_PROGRAM);
    let directory = built_program.with_file_name("under-test");
    let link = directory.join("yard");
    let temp_link = directory.join(std::process::id().to_string());
    let inode = |path: &Path| path.metadata().map(|metadata| metadata.ino()).ok();
    if inode(&link) != inode(&built_program) {
        fs::create_dir_all(&directory).expect("the target directory is writable");
        let _ = fs::remove_file(&temp_link);
        fs::hard_link(&built_program, &temp_link)
            .expect("the target directory supports hard links");
        fs::rename(&temp_link, &link).expect("a file can be renamed");
        // If a parallel test has already created the link, `temp_link` still exists: `rename` does
        // nothing when both paths are links to the same file.
        let _ = fs::remove_file(temp_link);
    }
    link
}

/// A `yard` command that has not been started yet.
pub struct YardCommand {
    command: Command,
    /// The command line, for failure messages.
    command_line: String,
    input: Vec<u8>,
    timeout: Duration,
}

impl YardCommand {
    pub fn new<S: AsRef<OsStr>>(program: &Path, args: &[S]) -> YardCommand {
        let mut command = Command::new(program);
        command.args(args);
        // The test must not inherit the developer's proxy and `YARD_` settings.
        for (name, _) in std::env::vars_os() {
            let is_proxy = name.to_ascii_uppercase().as_encoded_bytes().ends_with(b"_PROXY");
            if is_proxy || name.as_encoded_bytes().starts_with(b"YARD_") {
                command.env_remove(name);
            }
        }
        let args: Vec<String> =
            args.iter().map(|arg| arg.as_ref().to_string_lossy().into_owned()).collect();
        YardCommand {
            command,
            command_line: format!("yard {}", args.join(" ")),
            input: Vec::new(),
            timeout: HANG_TIMEOUT,
        }
    }

    pub fn env(mut self, name: &str, value: &Path) -> YardCommand {
        self.command.env(name, value);
        self
    }

    pub fn current_dir(mut self, path: &Path) -> YardCommand {
        self.command.current_dir(path);
        self
    }

    /// Runs the command through a wrapper such as `nsenter`: the new command line is `wrapper`,
    /// followed by the current one.
    pub fn wrapped_in(mut self, wrapper: &[&str]) -> YardCommand {
        let command_line = self.command_line.clone();
        let inner_argv = std::iter::once(self.command.get_program()).chain(self.command.get_args());
        let inner_argv: Vec<OsString> = inner_argv.map(OsStr::to_os_string).collect();
        self = self.with_argv(wrapper);
        self.command.args(inner_argv);
        YardCommand { command_line, ..self }
    }

    /// Replaces the program and its arguments, but keeps the environment and the working directory.
    pub fn with_argv(mut self, argv: &[&str]) -> YardCommand {
        let (program, args) = argv.split_first().expect("a command line has a program");
        let mut replacement = Command::new(program);
        replacement.args(args);
        for (name, value) in self.command.get_envs() {
            match value {
                Some(value) => replacement.env(name, value),
                None => replacement.env_remove(name),
            };
        }
        if let Some(directory) = self.command.get_current_dir() {
            replacement.current_dir(directory);
        }
        self.command = replacement;
        self.command_line = argv.join(" ");
        self
    }

    /// Sets how long the command may take, instead of [`HANG_TIMEOUT`].
    pub fn timeout(self, timeout: Duration) -> YardCommand {
        YardCommand { timeout, ..self }
    }

    /// Sets the text for the command's stdin.
    pub fn input(mut self, input: &str) -> YardCommand {
        self.input = input.into();
        self
    }

    /// Starts the command, writes its input, and closes its stdin.
    pub fn spawn(mut self) -> RunningCommand {
        let input = std::mem::take(&mut self.input);
        let mut running_command = self.spawn_piped();
        let mut stdin = running_command.child.stdin.take().expect("the stream is piped");
        // The write fails if the program has exited without reading. Its result then shows why.
        let _ = stdin.write_all(&input);
        running_command
    }

    fn spawn_piped(mut self) -> RunningCommand {
        self.command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = self.command.spawn().expect("yard can be started");
        let stdout_reader = read_in_background(child.stdout.take().expect("the stream is piped"));
        let stderr_reader = read_in_background(child.stderr.take().expect("the stream is piped"));
        RunningCommand {
            child,
            stdout_reader: Some(stdout_reader),
            stderr_reader: Some(stderr_reader),
            command_line: self.command_line,
            timeout: self.timeout,
        }
    }

    /// Like [`Self::spawn`], but writes the input on another thread, so that the test does not
    /// block if the program never reads its stdin.
    pub fn spawn_with_background_input(mut self) -> RunningCommand {
        let input = std::mem::take(&mut self.input);
        let mut running_command = self.spawn_piped();
        let mut stdin = running_command.child.stdin.take().expect("the stream is piped");
        std::thread::spawn(move || drop(stdin.write_all(&input)));
        running_command
    }

    /// Runs the command to completion, whatever its exit code.
    pub fn run(self) -> CommandResult {
        self.spawn().wait()
    }

    /// Runs the command, and asserts that it succeeds.
    pub fn run_ok(self) -> CommandResult {
        self.run_expecting(0)
    }

    /// Runs the command, and asserts that it exits with `exit_code`.
    pub fn run_expecting(self, exit_code: i32) -> CommandResult {
        let result = self.run();
        assert_eq!(result.exit_code, exit_code, "{result}");
        result
    }
}

/// Reads a pipe to its end on a new thread, so that the program never blocks on a full pipe.
fn read_in_background(mut pipe: impl Read + Send + 'static) -> JoinHandle<String> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        // After an error, the bytes that were read so far are still worth showing.
        let _ = pipe.read_to_end(&mut bytes);
        String::from_utf8_lossy(&bytes).into_owned()
    })
}

/// A running command, which is killed when this is dropped.
pub struct RunningCommand {
    child: Child,
    stdout_reader: Option<JoinHandle<String>>,
    stderr_reader: Option<JoinHandle<String>>,
    command_line: String,
    timeout: Duration,
}

impl RunningCommand {
    /// The id of the command's process.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Waits until the command exits.
    ///
    /// # Panics
    /// If the command's timeout expires first.
    pub fn wait(mut self) -> CommandResult {
        let deadline = Instant::now() + self.timeout;
        let status = loop {
            if let Some(status) = self.child.try_wait().expect("a child can be waited for") {
                break status;
            }
            if Instant::now() > deadline {
                let _ = self.child.kill();
                let (stdout, stderr) = self.take_stdout_and_stderr();
                panic!(
                    "{} takes longer than {:?}\n{stdout}{stderr}",
                    self.command_line, self.timeout
                );
            }
            std::thread::sleep(POLL_INTERVAL_MIN);
        };
        let (stdout, stderr) = self.take_stdout_and_stderr();
        // A process that was killed by a signal has no exit code. It gets -1, which no test
        // expects.
        CommandResult {
            exit_code: status.code().unwrap_or(-1),
            stdout,
            stderr,
            command_line: self.command_line.clone(),
        }
    }

    /// The exit code if the command has exited, or -1 if a signal killed it. Does not block.
    pub fn try_exit_code(&mut self) -> Option<i32> {
        let status = self.child.try_wait().expect("a child can be waited for")?;
        Some(status.code().unwrap_or(-1))
    }

    /// Kills the command, and returns its stderr.
    pub fn kill_and_take_stderr(&mut self) -> String {
        // This is harmless if the process has already exited.
        let _ = self.child.kill();
        let (_, stderr) = self.take_stdout_and_stderr();
        stderr
    }

    /// Waits until both pipes are closed, and returns the stdout and stderr.
    fn take_stdout_and_stderr(&mut self) -> (String, String) {
        let join_reader = |thread: &mut Option<JoinHandle<String>>| {
            thread.take().and_then(|thread| thread.join().ok()).unwrap_or_default()
        };
        (join_reader(&mut self.stdout_reader), join_reader(&mut self.stderr_reader))
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        // Both calls are harmless if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The result of a command that has exited.
#[derive(Debug)]
pub struct CommandResult {
    pub exit_code: i32,
    pub stdout: String,
    pub stderr: String,
    command_line: String,
}

impl CommandResult {
    /// Parses stdout as JSON.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout)
            .unwrap_or_else(|error| panic!("no JSON ({error}): {self}"))
    }

    /// Asserts that stderr contains each of `parts`.
    pub fn assert_stderr_has(&self, parts: &[&str]) -> &CommandResult {
        for part in parts {
            assert!(self.stderr.contains(part), "{part:?} is not on the standard error of {self}");
        }
        self
    }

    /// Asserts that stdout contains each of `parts`.
    #[track_caller]
    pub fn assert_stdout_has(&self, parts: &[&str]) -> &CommandResult {
        for part in parts {
            assert!(self.stdout.contains(part), "{part:?} is not on the standard output of {self}");
        }
        self
    }
}

impl fmt::Display for CommandResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CommandResult { exit_code, stdout, stderr, command_line } = self;
        write!(f, "{command_line}\nended with {exit_code}\n--- out\n{stdout}--- err\n{stderr}---")
    }
}
