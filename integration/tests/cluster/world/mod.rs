//! The fixture: a folder with its own home, configuration and data, and a cluster in it that ends
//! with the test.

pub(crate) mod clients;
pub(crate) mod gate;
pub(crate) mod guard;
pub(crate) mod hung_filesystem;
pub(crate) mod image;
pub(crate) mod logbook;
pub(crate) mod network;
pub(crate) mod process;
pub(crate) mod registry;
pub(crate) mod ssh_server;
pub(crate) mod trio;
pub(crate) mod wires;
pub(crate) mod yard;

use guard::Guard;
use process::Process;
use serde_json::Value;
use std::ffi::OsStr;
use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use yard::{Ran, Yard};
use yard_integration::NEXT_VERSION_MARK;

/// Only catches hangs: with five tests on two cores, a `pip install` alone can take a minute.
pub(crate) const PATIENCE: Duration = Duration::from_secs(240);
/// Between two looks at a condition.
const LOOK: Duration = Duration::from_millis(10);
/// The longest pause between two checks of a condition.
const LOOK_MAX: Duration = Duration::from_millis(250);
/// Only system directories, so that no test depends on the developer's pyenv or conda.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// What `yard dev` calls the first process.
pub(crate) const COORDINATOR: &str = "coordinator";
/// Ports that tests use: above those of `yard dev`, below those that the kernel hands out.
const PORTS: std::ops::Range<u16> = 17_100..18_100;
/// Where a port is reserved, so that two tests never mean the same one: another address of
/// loopback, which nobody else uses.
const RESERVE: Ipv4Addr = Ipv4Addr::new(127, 0, 77, 1);
/// What a job asks for that must find room beside others.
pub(crate) const SMALL: [&str; 4] = ["--cpus", "0.1", "--memory", "32MiB"];

/// Fails the test unless it runs as root.
pub(crate) fn need_root() {
    assert!(rustix::process::geteuid().is_root(), "this test needs root: run it with sudo");
}

/// Fails with a clear message, instead of a timeout, if the system's Python lacks a module.
pub(crate) fn need_python(modules: &[&str]) {
    let check = "import importlib.util, sys; \
                 sys.exit(not all(map(importlib.util.find_spec, sys.argv[1:])))";
    let status = Command::new("/usr/bin/python3").args(["-c", check]).args(modules).status();
    let found = status.is_ok_and(|status| status.success());
    assert!(found, "/usr/bin/python3 needs {modules:?}: run scripts/test");
}

/// The path of a tool that `scripts/test` installs in `target/`. Fails the test if it is missing.
pub(crate) fn installed(path: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("a crate has a repository");
    let path = root.join("target").join(path);
    let fix = "run scripts/test, with --all for an ignored test";
    assert!(path.exists(), "{} is missing: {fix}", path.display());
    path
}

/// Waits until `look` finds something.
///
/// # Panics
/// After [`PATIENCE`], with what was awaited.
pub(crate) fn await_some<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let end = Instant::now() + PATIENCE;
    loop {
        let began = Instant::now();
        if let Some(found) = look() {
            return found;
        }
        assert!(Instant::now() < end, "after {PATIENCE:?} still not: {what}");
        // A check that starts `yard` is expensive: leave most of the CPU to what is awaited.
        std::thread::sleep((8 * began.elapsed()).clamp(LOOK, LOOK_MAX));
    }
}

/// Waits until something is true.
pub(crate) fn await_true(what: &str, mut look: impl FnMut() -> bool) {
    await_some(what, || look().then_some(()));
}

/// A port of loopback that no other test means while this lives.
#[derive(Debug)]
pub(crate) struct Port {
    pub(crate) number: u16,
    _reserved: TcpListener,
}

impl Port {
    /// Reserves one. A coordinator that is killed gets it back: in between nobody takes it.
    pub(crate) fn reserve() -> Port {
        // Tests that start together begin at different numbers.
        let start = std::process::id() as usize % PORTS.len();
        let numbers = PORTS.cycle().skip(start).take(PORTS.len());
        let mut reserved = numbers.filter_map(|number| {
            let reserved = TcpListener::bind((RESERVE, number)).ok()?;
            // Free for the cluster itself, too.
            TcpListener::bind((Ipv4Addr::LOCALHOST, number)).ok()?;
            Some(Port { number, _reserved: reserved })
        });
        reserved.next().expect("a port is free")
    }

    /// As `HOST:PORT`.
    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.number)
    }
}

/// Makes a folder that nobody else may enter: `yard` refuses others.
pub(crate) fn private_folder(path: &Path) {
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true).mode(0o700).create(path).expect("a folder can be made");
}

/// A folder with everything that a user has.
pub(crate) struct Home {
    folder: tempfile::TempDir,
    program: PathBuf,
    _guard: Guard,
}

impl Home {
    pub(crate) fn new() -> Home {
        // Short: paths of unix sockets have at most 107 bytes.
        let folder = tempfile::Builder::new().prefix("yard-").tempdir();
        let folder = folder.expect("a folder can be made");
        let path = folder.path().to_path_buf();
        let program = yard::program();
        let config = path.join("config");
        let data = path.join("data");
        let vars: [(&str, &OsStr); 3] = [
            ("HOME", path.as_os_str()),
            ("XDG_CONFIG_HOME", config.as_os_str()),
            ("XDG_DATA_HOME", data.as_os_str()),
        ];
        let guard = Guard::of_home(path.as_os_str(), program.as_os_str(), &vars);
        let home = Home { folder, program, _guard: guard };
        for part in ["config", "data", "work", "bin"] {
            private_folder(&home.path(part));
        }
        home
    }

    /// One with a program of its own, which can be replaced while it runs.
    pub(crate) fn with_program() -> Home {
        let mut home = Home::new();
        home.program = home.path("bin/yard");
        home.install(&yard::program());
        home
    }

    /// The next version of the program, created on first use.
    pub(crate) fn next_version(&self) -> PathBuf {
        let path = self.path("bin/yard-next");
        if !path.exists() {
            // In another process: a file that a fork of this one holds open cannot be executed.
            let script = r#"cp "$0" "$1" && printf %s "$2" >>"$1""#;
            let to = path.display().to_string();
            image::tool("sh", &["-c", script, yard::BUILT, &to, NEXT_VERSION_MARK]);
        }
        path
    }

    /// Replaces the program, as a package does: by another file of its name.
    pub(crate) fn install(&self, program: &Path) {
        let part = self.path("bin/part");
        let linked = fs::hard_link(program, &part);
        linked.or_else(|_| fs::copy(program, &part).map(drop)).expect("a program can be copied");
        fs::rename(&part, self.path("bin/yard")).expect("a file can be renamed");
        // Two names of one file are left as they are.
        let _ = fs::remove_file(part);
    }

    pub(crate) fn path(&self, part: &str) -> PathBuf {
        self.folder.path().join(part)
    }

    /// Where a test puts programs that go before those of the machine.
    pub(crate) fn programs(&self) -> PathBuf {
        self.path("programs")
    }

    /// Where jobs are submitted from.
    pub(crate) fn work(&self) -> PathBuf {
        self.path("work")
    }

    /// `yard` as the user of this home.
    pub(crate) fn yard<S: AsRef<std::ffi::OsStr>>(&self, words: &[S]) -> Yard {
        self.yard_with(&self.path("config"), words)
    }

    /// `yard` with another folder of configuration: another user.
    pub(crate) fn yard_with<S: AsRef<std::ffi::OsStr>>(&self, config: &Path, words: &[S]) -> Yard {
        self.yard_by(&self.program, config, words)
    }

    /// Another version of the program, as the user of this home.
    pub(crate) fn yard_of<S: AsRef<std::ffi::OsStr>>(&self, program: &Path, words: &[S]) -> Yard {
        self.yard_by(program, &self.path("config"), words)
    }

    fn yard_by<S: AsRef<std::ffi::OsStr>>(
        &self,
        program: &Path,
        config: &Path,
        words: &[S],
    ) -> Yard {
        let path = format!("{}:{PATH}", self.programs().display());
        Yard::new(program, words)
            .env("PATH", Path::new(&path))
            .env("HOME", self.folder.path())
            .env("XDG_CONFIG_HOME", config)
            .env("XDG_DATA_HOME", &self.path("data"))
            .directory(&self.work())
    }
}

impl Drop for Home {
    /// Kills what is left of this test: a process that was started with a path of this folder.
    fn drop(&mut self) {
        for process in process::started_with(self.folder.path()) {
            process.kill();
        }
    }
}

/// A cluster of `yard dev`, with a port of its own.
pub(crate) struct Cluster {
    pub(crate) home: Home,
    pub(crate) port: Port,
}

impl Cluster {
    /// Starts one with so many nodes. The cluster is made as `yard dev` makes it, but for the
    /// port: a coordinator that is down for a moment must find its own again, and other tests
    /// start clusters meanwhile.
    ///
    /// The nodes have a lease of one minute, so that a busy machine loses none of them.
    pub(crate) fn start(nodes: u16) -> Cluster {
        Cluster::start_with_long_lease(Home::new(), nodes, &[])
    }

    /// Starts one with the default lease of 3 seconds, for tests in which a lease matters.
    pub(crate) fn start_with_short_lease(nodes: u16) -> Cluster {
        Cluster::start_in(Home::new(), nodes, "", &[])
    }

    /// Starts one with further flags of `yard dev`.
    pub(crate) fn start_with(nodes: u16, flags: &[&str]) -> Cluster {
        Cluster::start_with_long_lease(Home::new(), nodes, flags)
    }

    /// Starts one whose program can be replaced.
    pub(crate) fn start_to_upgrade(nodes: u16) -> Cluster {
        Cluster::start_with_long_lease(Home::with_program(), nodes, &[])
    }

    fn start_with_long_lease(home: Home, nodes: u16, flags: &[&str]) -> Cluster {
        let cluster = Cluster::start_in(home, nodes, "longest_lease_ms = 60000\n", flags);
        cluster.yard(&["pool", "set", "default", "--lease", "1m"]).ok();
        cluster
    }

    fn start_in(home: Home, nodes: u16, settings: &str, flags: &[&str]) -> Cluster {
        let cluster = Cluster { home, port: Port::reserve() };
        let address = cluster.port.address();
        private_folder(&cluster.dev(""));
        let folder = cluster.dev(COORDINATOR);
        let text = format!("folder = {folder:?}\nlisten = {address:?}\n{settings}");
        let file = cluster.dev("coordinator.toml");
        fs::write(&file, text).expect("a file can be written");
        let file = file.display().to_string();
        let words = ["coordinator", "init", &address, "--config", &file, "--name", "dev"];
        cluster.yard(&words).ok();
        cluster.yard(&[&["dev", "--nodes", &nodes.to_string(), "--detach"], flags].concat()).ok();
        // `yard dev` waits only briefly for this, and submissions warn without it.
        await_true("all nodes have reported their capabilities", || {
            let show = |node| cluster.json(&["node", "show", &format!("n{node}")]);
            (1..=nodes).all(|node| show(node)["capabilities"].get(0).is_some())
        });
        cluster
    }

    /// A file of the cluster.
    pub(crate) fn dev(&self, part: &str) -> PathBuf {
        self.home.path("data/yard/dev").join(part)
    }

    /// `yard` as the administrator.
    pub(crate) fn yard<S: AsRef<std::ffi::OsStr>>(&self, words: &[S]) -> Yard {
        self.home.yard(words)
    }

    /// Submits a small job; the words are flags, `--` and the command.
    pub(crate) fn submit(&self, words: &[&str]) -> u64 {
        let words = [&["submit"][..], &SMALL, words].concat();
        let ran = self.yard(&words).ok();
        ran.out.trim().parse().unwrap_or_else(|_| panic!("no id: {ran}"))
    }

    /// What a verb says as JSON.
    pub(crate) fn json(&self, words: &[&str]) -> Value {
        self.yard(&[words, &["-o", "json"]].concat()).ok().json()
    }

    pub(crate) fn job(&self, job: u64) -> Value {
        self.json(&["show", &job.to_string()])
    }

    /// Waits for the end of a job; the exit code is that of `yard wait`.
    pub(crate) fn wait(&self, job: u64) -> i32 {
        let ran: Ran = self.yard(&["wait", &job.to_string(), "--timeout", "1m"]).run();
        ran.code
    }

    /// The process of a part of the cluster.
    pub(crate) fn part(&self, part: &str) -> Process {
        let file = self.dev(&format!("{part}.pid"));
        process::of_file(&file).unwrap_or_else(|| panic!("{part} does not run"))
    }

    /// Kills a part, and waits until it is gone.
    pub(crate) fn kill(&self, part: &str) {
        let process = self.part(part);
        process.kill();
        process.await_end();
    }

    /// Starts what does not run.
    pub(crate) fn start_again(&self) {
        self.yard(&["dev", "--detach"]).ok();
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_logs();
        }
        // Nobody is waiting for an orderly end, and the parts say goodbye one after another.
        let parts = fs::read_dir(self.dev("")).into_iter().flatten().flatten();
        let files = parts.map(|entry| entry.path());
        for file in files.filter(|file| file.extension().is_some_and(|end| end == "pid")) {
            if let Some(process) = process::of_file(&file) {
                process.kill();
            }
        }
        let reset = self.yard(&["dev", "reset", "--yes"]).run();
        // What is left is killed with the home. A second panic would hide the first.
        if reset.code != 0 && !std::thread::panicking() {
            panic!("the cluster cannot be removed: {reset}");
        }
    }
}

impl Cluster {
    /// The end of each log, for a test that fails.
    fn print_logs(&self) {
        let parts = fs::read_dir(self.dev("")).into_iter().flatten().flatten();
        let files = parts.map(|entry| entry.path());
        for file in files.filter(|file| file.extension().is_some_and(|end| end == "log")) {
            let text = fs::read(&file).unwrap_or_default();
            let text = String::from_utf8_lossy(&text).into_owned();
            let lines: Vec<&str> = text.lines().collect();
            let last = lines[lines.len().saturating_sub(20)..].join("\n");
            eprintln!("--- {}\n{last}", file.display());
        }
    }
}
