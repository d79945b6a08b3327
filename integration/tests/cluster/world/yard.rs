//! Runs `yard` with a timeout, and captures its stdout and stderr for assertions and failure
//! messages.

use super::{LOOK, PATIENCE};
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

/// The program as cargo has built it for these tests.
pub(super) const BUILT: &str = env!("CARGO_BIN_EXE_yard-under-test");

/// The program to run: `YARD_BIN`, which benchmarks set to a release build, or else
/// [`BUILT_PROGRAM`].
pub(crate) fn program() -> PathBuf {
    static PROGRAM: LazyLock<PathBuf> =
        LazyLock::new(|| std::env::var_os("YARD_BIN").map_or_else(link_as_yard, PathBuf::from));
    PROGRAM.clone()
}

/// Hard-links [`BUILT_PROGRAM`] under the name `yard`, which scripts and the program itself rely
/// on.
fn link_as_yard() -> PathBuf {
    let directory = Path::new(BUILT).with_file_name("under-test");
    let link = directory.join("yard");
    let temp_link = directory.join(std::process::id().to_string());
    let inode = |path: &Path| path.metadata().map(|metadata| metadata.ino()).ok();
    if inode(&link) != inode(Path::new(BUILT)) {
        fs::create_dir_all(&directory).expect("the target directory is writable");
        let _ = fs::remove_file(&temp_link);
        fs::hard_link(BUILT, &temp_link).expect("the target directory supports hard links");
        fs::rename(&temp_link, &link).expect("a file can be renamed");
        // If a parallel test was first, the rename did nothing.
        let _ = fs::remove_file(temp_link);
    }
    link
}

/// Builds a command line of `yard`.
pub(crate) struct Yard {
    command: Command,
    /// The command line, for failure messages.
    shown: String,
    input: Vec<u8>,
    timeout: Duration,
}

impl Yard {
    pub(crate) fn new<S: AsRef<OsStr>>(program: &Path, args: &[S]) -> Yard {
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
        Yard {
            command,
            shown: format!("yard {}", args.join(" ")),
            input: Vec::new(),
            timeout: PATIENCE,
        }
    }

    pub(crate) fn env(mut self, name: &str, value: &Path) -> Yard {
        self.command.env(name, value);
        self
    }

    pub(crate) fn directory(mut self, path: &Path) -> Yard {
        self.command.current_dir(path);
        self
    }

    /// Runs the command through a wrapper such as `nsenter`: the new command line is `wrapper`,
    /// followed by the current one.
    pub(crate) fn within(mut self, wrapper: &[&str]) -> Yard {
        let command_line = self.shown.clone();
        let inner_argv = std::iter::once(self.command.get_program()).chain(self.command.get_args());
        let inner_argv: Vec<OsString> = inner_argv.map(OsStr::to_os_string).collect();
        self = self.replaced(wrapper);
        self.command.args(inner_argv);
        Yard { shown: command_line, ..self }
    }

    /// Replaces the program and its arguments, but keeps the environment and the working directory.
    pub(crate) fn replaced(mut self, argv: &[&str]) -> Yard {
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
        self.shown = argv.join(" ");
        self
    }

    /// Sets how long the command may take, instead of [`HANG_TIMEOUT`].
    pub(crate) fn timeout(self, timeout: Duration) -> Yard {
        Yard { timeout, ..self }
    }

    /// Sets the text for the command's stdin.
    pub(crate) fn input(mut self, input: &str) -> Yard {
        self.input = input.into();
        self
    }

    /// Starts the command, writes its input, and closes its stdin.
    pub(crate) fn spawn(mut self) -> Running {
        let input = std::mem::take(&mut self.input);
        let mut running = self.start();
        let mut stdin = running.child.stdin.take().expect("the stream is piped");
        // The write fails if the program has exited without reading. Its result then shows why.
        let _ = stdin.write_all(&input);
        running
    }

    fn start(mut self) -> Running {
        self.command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = self.command.spawn().expect("yard can be started");
        let stdout_reader = gather(child.stdout.take().expect("the stream is piped"));
        let stderr_reader = gather(child.stderr.take().expect("the stream is piped"));
        Running {
            child,
            out: Some(stdout_reader),
            err: Some(stderr_reader),
            shown: self.shown,
            timeout: self.timeout,
        }
    }

    /// Like [`Self::spawn`], but writes the input on another thread, so that this does not block if
    /// the program never reads it.
    pub(crate) fn spawn_writing(mut self) -> Running {
        let input = std::mem::take(&mut self.input);
        let mut running = self.start();
        let mut stdin = running.child.stdin.take().expect("the stream is piped");
        std::thread::spawn(move || drop(stdin.write_all(&input)));
        running
    }

    /// Runs the command to completion, whatever its exit code.
    pub(crate) fn run(self) -> Ran {
        self.spawn().end()
    }

    /// Runs the command, and asserts that it succeeds.
    pub(crate) fn ok(self) -> Ran {
        self.exits(0)
    }

    /// Runs the command, and asserts that it exits with `exit_code`.
    pub(crate) fn exits(self, exit_code: i32) -> Ran {
        let result = self.run();
        assert_eq!(result.code, exit_code, "{result}");
        result
    }
}

/// Reads a pipe to its end on a new thread, so that the program never blocks on a full pipe.
fn gather(mut pipe: impl Read + Send + 'static) -> JoinHandle<String> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        // After an error, the bytes that were read so far are still worth showing.
        let _ = pipe.read_to_end(&mut bytes);
        String::from_utf8_lossy(&bytes).into_owned()
    })
}

/// A running command, which is killed when this is dropped.
pub(crate) struct Running {
    child: Child,
    out: Option<JoinHandle<String>>,
    err: Option<JoinHandle<String>>,
    shown: String,
    timeout: Duration,
}

impl Running {
    /// The id of the command's process.
    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Waits until the command exits.
    ///
    /// # Panics
    /// If the command's timeout expires first.
    pub(crate) fn end(mut self) -> Ran {
        let deadline = Instant::now() + self.timeout;
        let status = loop {
            if let Some(status) = self.child.try_wait().expect("a child can be waited for") {
                break status;
            }
            if Instant::now() > deadline {
                let _ = self.child.kill();
                let (stdout, stderr) = self.said();
                panic!("{} takes longer than {:?}\n{stdout}{stderr}", self.shown, self.timeout);
            }
            std::thread::sleep(LOOK);
        };
        let (stdout, stderr) = self.said();
        // A process that was killed by a signal has no exit code. It gets -1, which no test
        // expects.
        Ran {
            code: status.code().unwrap_or(-1),
            out: stdout,
            err: stderr,
            shown: self.shown.clone(),
        }
    }

    /// The exit code if the command has exited, or -1 if a signal killed it. Does not block.
    pub(crate) fn has_ended(&mut self) -> Option<i32> {
        let status = self.child.try_wait().expect("a child can be waited for")?;
        Some(status.code().unwrap_or(-1))
    }

    /// Waits until both pipes are closed, and returns the stdout and stderr.
    fn said(&mut self) -> (String, String) {
        let join_reader = |thread: &mut Option<JoinHandle<String>>| {
            thread.take().and_then(|thread| thread.join().ok()).unwrap_or_default()
        };
        (join_reader(&mut self.out), join_reader(&mut self.err))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Both calls are harmless if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The result of a command that has exited.
#[derive(Debug)]
pub(crate) struct Ran {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
    shown: String,
}

impl Ran {
    /// Parses stdout as JSON.
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("no JSON ({error}): {self}"))
    }

    /// Asserts that stderr contains each of `parts`.
    pub(crate) fn says(&self, parts: &[&str]) -> &Ran {
        for part in parts {
            assert!(self.err.contains(part), "{part:?} is not on the standard error of {self}");
        }
        self
    }

    /// Asserts that stdout contains each of `parts`.
    #[track_caller]
    pub(crate) fn prints(&self, parts: &[&str]) -> &Ran {
        for part in parts {
            assert!(self.out.contains(part), "{part:?} is not on the standard output of {self}");
        }
        self
    }
}

impl fmt::Display for Ran {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Ran { code: exit_code, out: stdout, err: stderr, shown: command_line } = self;
        write!(f, "{command_line}\nended with {exit_code}\n--- out\n{stdout}--- err\n{stderr}---")
    }
}
