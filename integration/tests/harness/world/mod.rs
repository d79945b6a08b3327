//! Test fixtures. The main ones are [`Home`], a temporary home directory with its own configuration
//! and data, and [`Cluster`], a cluster in such a home. Both are removed when the test ends.

pub mod bucket;
pub mod cleanup_guard;
pub mod clients;
pub mod disk;
pub mod fault_proxy;
pub mod gate;
pub mod hung_filesystem;
pub mod image;
pub mod network;
pub mod process;
pub mod raft_log;
pub mod registry;
pub mod ssh_server;
pub mod trio;
pub mod yard;

use cleanup_guard::CleanupGuard;
use process::Process;
use serde_json::Value;
use std::ffi::OsStr;
use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use yard::{CommandResult, YardCommand};
use yard_integration::NEXT_VERSION_MARK;

/// How long a test waits for a condition or a command. It is long, since it only has to catch
/// hangs: with five tests on two cores, a `pip install` alone can take a minute.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(240);
/// The shortest pause between two checks of a condition.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// The longest pause between two checks of a condition.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);
/// The `PATH` for `yard`. It has only system directories, so that no test depends on the
/// developer's pyenv or conda.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The name that `yard dev` gives to the first coordinator's daemon and files.
pub const COORDINATOR: &str = "coordinator";
/// The ports that tests use: above those of `yard dev`, and below the kernel's ephemeral ports.
const PORTS: std::ops::Range<u16> = 17_100..18_100;
/// A test reserves a port number by listening on it at this otherwise unused loopback address. So
/// two tests never choose the same port.
const RESERVATION_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 77, 1);
/// Resource flags for a small job, so that many jobs fit on one node.
pub const SMALL_JOB: [&str; 4] = ["--cpus", "0.1", "--memory", "32MiB"];

/// Fails the test unless it runs as root.
pub fn require_root() {
    assert!(rustix::process::geteuid().is_root(), "this test needs root: run it with sudo");
}

/// Fails with a clear message, instead of a timeout, if the system's Python lacks a module.
pub fn require_python_modules(modules: &[&str]) {
    let script = "import importlib.util, sys; \
                 sys.exit(not all(map(importlib.util.find_spec, sys.argv[1:])))";
    let status = Command::new("/usr/bin/python3").args(["-c", script]).args(modules).status();
    let has_modules = status.is_ok_and(|status| status.success());
    assert!(has_modules, "/usr/bin/python3 needs {modules:?}: run scripts/test");
}

/// The path of a tool that `scripts/test` installs in `target/`. Fails the test if it is missing.
pub fn installed_path(path: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3);
    let path = root.expect("the crate is three levels down").join("target").join(path);
    let fix = "run scripts/test, with --all for an ignored test";
    assert!(path.exists(), "{} is missing: {fix}", path.display());
    path
}

/// Calls `poll` until it returns a value. `description` names the awaited condition.
///
/// # Panics
/// After [`HANG_TIMEOUT`], with the description.
pub fn await_some<T>(description: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        let started_at = Instant::now();
        if let Some(value) = poll() {
            return value;
        }
        assert!(Instant::now() < deadline, "after {HANG_TIMEOUT:?} still not: {description}");
        // A check that starts `yard` is expensive. Sleep eight times as long as it took, to leave
        // most of the CPU to the cluster.
        std::thread::sleep((8 * started_at.elapsed()).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
    }
}

/// Polls until `poll` returns true. Panics like [`await_some`].
pub fn await_true(description: &str, mut poll: impl FnMut() -> bool) {
    await_some(description, || poll().then_some(()));
}

/// A loopback port that no other test uses until this value is dropped.
#[derive(Debug)]
pub struct Port {
    pub number: u16,
    _reservation: TcpListener,
}

impl Port {
    /// Reserves a port. It stays reserved while a coordinator is down, so a restart can reuse it.
    pub fn reserve() -> Port {
        // Test processes that start together begin their search at different port numbers.
        let offset = std::process::id() as usize % PORTS.len();
        let numbers = PORTS.cycle().skip(offset).take(PORTS.len());
        let mut free_ports = numbers.filter_map(|number| {
            let reservation = TcpListener::bind((RESERVATION_ADDRESS, number)).ok()?;
            // The port must also be free at the address that the cluster uses.
            TcpListener::bind((Ipv4Addr::LOCALHOST, number)).ok()?;
            Some(Port { number, _reservation: reservation })
        });
        free_ports.next().expect("a port is free")
    }

    /// The address, as `HOST:PORT`.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.number)
    }
}

/// Creates a directory with mode 0700: `yard` refuses directories that other users can access.
pub fn create_private_dir(path: &Path) {
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true).mode(0o700).create(path).expect("a directory can be created");
}

/// A temporary home directory, with a user's configuration, data and working directory.
pub struct Home {
    directory: tempfile::TempDir,
    /// The `yard` program that commands in this home run.
    program: PathBuf,
    _guard: CleanupGuard,
}

impl Home {
    pub fn new() -> Home {
        // The name is short, because the path of a Unix socket has at most 107 bytes.
        let directory = tempfile::Builder::new().prefix("yard-").tempdir();
        let directory = directory.expect("a directory can be created");
        let path = directory.path().to_path_buf();
        let program = yard::program();
        let config = path.join("config");
        let data = path.join("data");
        let vars: [(&str, &OsStr); 3] = [
            ("HOME", path.as_os_str()),
            ("XDG_CONFIG_HOME", config.as_os_str()),
            ("XDG_DATA_HOME", data.as_os_str()),
        ];
        let guard = CleanupGuard::for_home(path.as_os_str(), program.as_os_str(), &vars);
        let home = Home { directory, program, _guard: guard };
        for subdirectory in ["config", "data", "work", "bin"] {
            create_private_dir(&home.path(subdirectory));
        }
        home
    }

    /// Creates a home with its own copy of `yard`, which [`Home::install`] can replace.
    pub fn with_replaceable_program() -> Home {
        let mut home = Home::new();
        home.program = home.path("bin/yard");
        home.install(&yard::program());
        home
    }

    /// The path of a `yard` that acts as the next version: a copy with a marker appended. It is
    /// created on first use.
    pub fn next_version_program(&self) -> PathBuf {
        let path = self.path("bin/yard-next");
        if !path.exists() {
            // Let a child process write the file. If the test process wrote it, a concurrent fork
            // could inherit the open file, and executing the file would fail with `ETXTBSY`.
            let script = r#"cp "$0" "$1" && printf %s "$2" >>"$1""#;
            let source = yard::built_binary(yard::BUILT_PROGRAM).display().to_string();
            let destination = path.display().to_string();
            image::run_tool("sh", &["-c", script, &source, &destination, NEXT_VERSION_MARK]);
        }
        path
    }

    /// Replaces the home's `yard` by a rename, as a package manager does.
    pub fn install(&self, program: &Path) {
        let temp_path = self.path("bin/part");
        let link_result = fs::hard_link(program, &temp_path);
        link_result
            .or_else(|_| fs::copy(program, &temp_path).map(drop))
            .expect("a program can be copied");
        fs::rename(&temp_path, self.path("bin/yard")).expect("a file can be renamed");
        // If both names were links to the same file, the rename did nothing.
        let _ = fs::remove_file(temp_path);
    }

    /// A path inside the home.
    pub fn path(&self, relative_path: &str) -> PathBuf {
        self.directory.path().join(relative_path)
    }

    /// A directory that comes first in `PATH`, so that a test can override system programs.
    pub fn program_overrides_dir(&self) -> PathBuf {
        self.path("programs")
    }

    /// The working directory of commands, from which jobs are submitted.
    pub fn work_dir(&self) -> PathBuf {
        self.path("work")
    }

    /// Builds a `yard` command for the user of this home.
    pub fn yard<S: AsRef<std::ffi::OsStr>>(&self, args: &[S]) -> YardCommand {
        self.yard_with_config(&self.path("config"), args)
    }

    /// Builds a `yard` command with another configuration directory, and so for another user.
    pub fn yard_with_config<S: AsRef<std::ffi::OsStr>>(
        &self,
        config_dir: &Path,
        args: &[S],
    ) -> YardCommand {
        self.build_command(&self.program, config_dir, args)
    }

    /// Builds a command for the user of this home that runs `program`, such as another version of
    /// `yard` or the SDK's example.
    pub fn yard_with_program<S: AsRef<std::ffi::OsStr>>(
        &self,
        program: &Path,
        args: &[S],
    ) -> YardCommand {
        self.build_command(program, &self.path("config"), args)
    }

    fn build_command<S: AsRef<std::ffi::OsStr>>(
        &self,
        program: &Path,
        config_dir: &Path,
        args: &[S],
    ) -> YardCommand {
        let search_path = format!("{}:{SYSTEM_PATH}", self.program_overrides_dir().display());
        YardCommand::new(program, args)
            .env("PATH", Path::new(&search_path))
            .env("HOME", self.directory.path())
            .env("XDG_CONFIG_HOME", config_dir)
            .env("XDG_DATA_HOME", &self.path("data"))
            .current_dir(&self.work_dir())
    }
}

impl Drop for Home {
    /// Kills leftover processes: those whose command line contains this home's path.
    fn drop(&mut self) {
        for process in process::processes_mentioning_path(self.directory.path()) {
            process.kill();
        }
    }
}

/// A cluster that `yard dev` runs, with a reserved port for its coordinator.
pub struct Cluster {
    pub home: Home,
    pub port: Port,
}

impl Cluster {
    /// Starts a cluster with `node_count` nodes. It differs from a plain `yard dev` cluster in its
    /// reserved port, which no other test can take while the coordinator is down.
    ///
    /// The nodes have a lease of one minute, so that none is marked `Lost` on a busy host.
    pub fn start(node_count: u16) -> Cluster {
        Cluster::start_with_long_lease(Home::new(), node_count, &[])
    }

    /// Starts a cluster whose nodes keep `yard`'s default lease of 3 seconds, for tests in which a
    /// lease must be able to expire.
    pub fn start_with_short_lease(node_count: u16) -> Cluster {
        let no_settings = "";
        Cluster::start_in(Home::new(), node_count, no_settings, &[])
    }

    /// Starts a cluster with additional flags for `yard dev`.
    pub fn start_with_flags(node_count: u16, flags: &[&str]) -> Cluster {
        Cluster::start_with_long_lease(Home::new(), node_count, flags)
    }

    /// Starts a cluster whose `yard` program can be replaced.
    pub fn start_upgradable(node_count: u16) -> Cluster {
        Cluster::start_with_long_lease(Home::with_replaceable_program(), node_count, &[])
    }

    fn start_with_long_lease(home: Home, node_count: u16, flags: &[&str]) -> Cluster {
        let cluster = Cluster::start_in(home, node_count, "longest_lease_ms = 60000\n", flags);
        cluster.yard(&["pool", "set", "default", "--lease", "1m"]).run_ok();
        cluster
    }

    /// `settings` are additional lines for the coordinator's configuration file.
    fn start_in(home: Home, node_count: u16, settings: &str, flags: &[&str]) -> Cluster {
        let cluster = Cluster { home, port: Port::reserve() };
        let address = cluster.port.address();
        create_private_dir(&cluster.dev_path(""));
        let data_dir = cluster.dev_path(COORDINATOR);
        let config = format!("folder = {data_dir:?}\nlisten = {address:?}\n{settings}");
        let config_file = cluster.dev_path("coordinator.toml");
        fs::write(&config_file, config).expect("a file can be written");
        let config_file = config_file.display().to_string();
        let init_args =
            ["coordinator", "init", &address, "--config", &config_file, "--name", "dev"];
        cluster.yard(&init_args).run_ok();
        cluster
            .yard(&[&["dev", "--nodes", &node_count.to_string(), "--detach"], flags].concat())
            .run_ok();
        // `yard dev` may return before the nodes have reported their capabilities, and a submission
        // would then print a warning.
        await_true("all nodes have reported their capabilities", || {
            let show_node = |node| cluster.json(&["node", "show", &format!("n{node}")]);
            (1..=node_count).all(|node| show_node(node)["capabilities"].get(0).is_some())
        });
        cluster
    }

    /// A path inside the directory of `yard dev`, which has each daemon's data, log and PID file.
    pub fn dev_path(&self, relative_path: &str) -> PathBuf {
        self.home.path("data/yard/dev").join(relative_path)
    }

    /// Builds a `yard` command for the administrator.
    pub fn yard<S: AsRef<std::ffi::OsStr>>(&self, args: &[S]) -> YardCommand {
        self.home.yard(args)
    }

    /// Submits a small job, and returns its id. `args` are flags, then `--` and the command.
    pub fn submit(&self, args: &[&str]) -> u64 {
        let args = [&["submit"][..], &SMALL_JOB, args].concat();
        let result = self.yard(&args).run_ok();
        result.stdout.trim().parse().unwrap_or_else(|_| panic!("no id: {result}"))
    }

    /// Runs a `yard` command with `-o json`, and parses its stdout.
    pub fn json(&self, args: &[&str]) -> Value {
        self.yard(&[args, &["-o", "json"]].concat()).run_ok().json()
    }

    /// The JSON of `yard show` for a job.
    pub fn job(&self, job: u64) -> Value {
        self.json(&["show", &job.to_string()])
    }

    /// Waits up to a minute for a job to finish. Returns the exit code of `yard wait`.
    pub fn wait(&self, job: u64) -> i32 {
        let result: CommandResult = self.yard(&["wait", &job.to_string(), "--timeout", "1m"]).run();
        result.exit_code
    }

    /// The process of a running daemon, such as `coordinator` or the agent `n1`.
    pub fn daemon(&self, name: &str) -> Process {
        let pid_file = self.dev_path(&format!("{name}.pid"));
        process::from_pid_file(&pid_file).unwrap_or_else(|| panic!("{name} does not run"))
    }

    /// Kills a daemon, and waits until it has exited.
    pub fn kill(&self, name: &str) {
        let process = self.daemon(name);
        process.kill();
        process.await_exit();
    }

    /// Starts all daemons that are not running.
    pub fn start_stopped_daemons(&self) {
        self.yard(&["dev", "--detach"]).run_ok();
    }

    /// Restarts the first coordinator with additional lines in its configuration.
    pub fn restart_with_settings(&self, settings: &str) {
        let file = self.dev_path("coordinator.toml");
        let old_settings = std::fs::read_to_string(&file).expect("the file exists");
        std::fs::write(file, format!("{settings}{old_settings}")).expect("it can be written");
        self.kill(COORDINATOR);
        self.start_stopped_daemons();
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_logs();
        }
        // Kill the daemons first: `yard dev reset` would stop them gracefully, one after another.
        let entries = fs::read_dir(self.dev_path("")).into_iter().flatten().flatten();
        let files = entries.map(|entry| entry.path());
        for file in
            files.filter(|file| file.extension().is_some_and(|extension| extension == "pid"))
        {
            if let Some(process) = process::from_pid_file(&file) {
                process.kill();
            }
        }
        let reset_result = self.yard(&["dev", "reset", "--yes"]).run();
        // Do not panic if the test has already failed, since that would hide the first panic.
        // Dropping the home kills any leftover processes.
        if reset_result.exit_code != 0 && !std::thread::panicking() {
            panic!("the cluster cannot be removed: {reset_result}");
        }
    }
}

impl Cluster {
    /// Prints the last lines of each daemon's log, for a test that fails.
    fn print_logs(&self) {
        let entries = fs::read_dir(self.dev_path("")).into_iter().flatten().flatten();
        let files = entries.map(|entry| entry.path());
        for file in
            files.filter(|file| file.extension().is_some_and(|extension| extension == "log"))
        {
            let text = fs::read(&file).unwrap_or_default();
            eprintln!("--- {}\n{}", file.display(), log_tail(&String::from_utf8_lossy(&text)));
        }
    }
}

/// The last lines of a daemon's log, for the output of a failed test.
fn log_tail(log: &str) -> String {
    let line_count_max = 20;
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(line_count_max)..].join("\n")
}
