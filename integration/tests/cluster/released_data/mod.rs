//! Today's program opens the data directories and restores the backups that released programs
//! wrote. `scripts/record-fixture` records each archive in this directory, with the old program's
//! answers to a list of commands. All keys, secrets and passphrases in the archives are for these
//! tests only.
//!
//! The recorded certificates expire, and so do logs and outputs. So `yard` runs with `clock.c`
//! preloaded, and its date continues from the end of the recording.

use crate::exit_code;
use crate::world::yard::{RunningCommand, YardCommand};
use crate::world::{Home, Port, SMALL_JOB};
use flate2::read::GzDecoder;
use rustix::time::{ClockId, clock_gettime};
use serde_json::Value;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use yard_common::version::{FEATURE_LEVEL_MIN, PEER_VERSION_MIN};

const ARCHIVE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/released_data");
/// The directory and the coordinator's address in `scripts/record-fixture`.
const RECORDED_ROOT: &str = "/tmp/yard-fixture";
const RECORDED_ADDRESS: &str = "127.0.0.1:17099";
/// JSON keys whose values are not stored data, and may differ from the recording.
const VOLATILE_KEYS: [&str; 7] = [
    // The resources of this machine.
    "floor",
    // These follow the modification times of files, which unpacking and restoring change.
    "copies_until_wall_ms",
    "node_until_wall_ms",
    // The period of a usage report ends now.
    "since_wall_ms",
    "until_wall_ms",
    // A suspended job continues to wait.
    "total_ms",
    "waiting_ms",
];

/// Declares the tests of each archive.
macro_rules! releases {
    ($($module:ident: $version:literal,)*) => {
        const VERSIONS: &[&str] = &[$($version),*];

        $(mod $module {
            #[test]
            fn data_directories_open() {
                super::open_data_directories($version);
            }

            #[test]
            fn backup_is_restored() {
                super::restore_backup($version);
            }
        })*
    };
}

releases! {
    v0_1_0: "0.1.0",
    v0_2_0: "0.2.0",
    v0_10_0: "0.10.0",
    v0_20_3: "0.20.3",
    v0_26_0: "0.26.0",
    // One log without a snapshot, with entries of the feature levels 0, 9, 17 and 25.
    several_levels: "0.1.0-0.20.3",
}

#[test]
fn every_archive_is_tested() {
    for entry in fs::read_dir(ARCHIVE_DIR).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        if let Some(version) = name.strip_suffix(".tar.gz") {
            assert!(VERSIONS.contains(&version), "add {version} to `releases!`");
        }
    }
}

/// Until the feature level is raised, the CLI and the portal change a pool in several commands.
#[test]
fn pools_are_changed_at_the_feature_level_of_the_last_release() {
    let fixture = Fixture::unpack(PEER_VERSION_MIN);
    let yard = |line: &str| fixture.yard(&line.split_whitespace().collect::<Vec<_>>());
    let address = fixture.port.address();
    yard(&format!("coordinator address {address} --config coordinator.toml")).run_ok();
    let _coordinator = fixture.start("coordinator");
    yard("service add new-cloud --kind provider").run_ok();
    let create = "pool create new --provider new-cloud --shape a --resources cpus=1,memory=1GiB \
                  --setup-command true";
    yard(&format!("{create} --max 20000")).run_expecting(exit_code::REJECTED);
    yard(&format!("{create} --max 2")).run_ok();
    yard("pool set new --description changed --idle 1m").run_ok();
    let pool = yard("pool show new -o json").run_ok().json();
    assert_eq!(pool["description"], "changed");
    assert_eq!([&pool["managed"]["max"], &pool["managed"]["idle_ms"]], [2, 60_000]);
    assert!(pool["setup"].is_object(), "{pool}");
}

fn open_data_directories(version: &str) {
    let fixture = Fixture::unpack(version);
    let address = fixture.port.address();
    fixture.yard(&["coordinator", "address", &address, "--config", "coordinator.toml"]).run_ok();
    fixture.run_and_compare();
}

/// The coordinator is lost, and the node survives.
fn restore_backup(version: &str) {
    let fixture = Fixture::unpack(version);
    fs::rename(fixture.home.path("coordinator"), fixture.home.path("lost"))
        .expect("a directory can be renamed");
    let address = fixture.port.address();
    let mut args = vec!["coordinator", "restore", "backup", "--config", "coordinator.toml"];
    args.extend(["--address", &address, "--yes"]);
    // The first version has no secrets.
    if version != "0.1.0" {
        let keys = fixture.home.path("coordinator-keys");
        fs::remove_dir_all(keys).expect("a directory can be removed");
        args.extend(["--passphrase-file", "passphrase"]);
    }
    // The backups of these versions have no attempt records, logs or outputs.
    if ["0.1.0", "0.2.0"].contains(&version) {
        args.extend(["--copies-from", "lost"]);
    }
    fixture.yard(&args).run_ok();
    fixture.run_and_compare();
}

/// An unpacked archive, with configuration files for its new directory and port.
struct Fixture {
    home: Home,
    port: Port,
    /// The contents of `expected.json`.
    expected: Value,
    /// The date that `yard` sees, minus the time since boot.
    boot_wall_ms: u64,
}

impl Fixture {
    fn unpack(version: &str) -> Fixture {
        let home = Home::new();
        let archive =
            File::open(format!("{ARCHIVE_DIR}/{version}.tar.gz")).expect("the archive exists");
        tar::Archive::new(GzDecoder::new(archive))
            .unpack(home.path(""))
            .expect("the archive can be unpacked");
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-o"]).arg(home.path("clock.so"));
        let status = compiler.arg(format!("{ARCHIVE_DIR}/clock.c")).status();
        assert!(status.expect("cc is installed").success());
        let expected = fs::read(home.path("expected.json")).expect("the archive has this file");
        let expected: Value = serde_json::from_slice(&expected).expect("the recording is JSON");
        let stopped_wall_ms = expected["stopped_wall_ms"].as_u64();
        let boot_wall_ms = stopped_wall_ms.expect("the recording has a date") - since_boot_ms();
        let fixture = Fixture { home, port: Port::reserve(), expected, boot_wall_ms };
        fixture.write_configuration();
        fixture
    }

    fn write_configuration(&self) {
        let address = self.port.address();
        let folder = self.home.path("coordinator");
        let config = format!("folder = {folder:?}\nlisten = {address:?}\nlongest_lease_ms = 60000");
        fs::write(self.home.path("coordinator.toml"), config).expect("a file can be written");
        let directory = self.home.path("agent");
        let config = format!(
            "directory = {directory:?}\ncoordinators = [{address:?}]\naddress = '127.0.0.1'\n\
             listen = 'none'\nlabels = ['rack=7']\ncgroup = 'none'\ncpus_bound = false\n\
             gpus = false\njobs_as_agent = true\nrefused_addresses = []"
        );
        fs::write(self.home.path("agent.toml"), config).expect("a file can be written");
        for file in ["user/yard/config.toml", "user/yard/contexts/default/members.toml"] {
            let text = fs::read_to_string(self.home.path(file)).expect("the archive has this file");
            let text = text.replace(RECORDED_ROOT, &self.home.path(".").to_string_lossy());
            fs::write(self.home.path(file), text.replace(RECORDED_ADDRESS, &address))
                .expect("a file can be written");
        }
    }

    /// Builds a command with the recorded administrator's login, at the recorded date.
    fn yard(&self, args: &[&str]) -> YardCommand {
        self.home
            .yard_with_config(&self.home.path("user"), args)
            .current_dir(&self.home.path(""))
            .env("LD_PRELOAD", &self.home.path("clock.so"))
            .env("BOOT_WALL_MS", Path::new(&self.boot_wall_ms.to_string()))
    }

    fn start(&self, daemon: &str) -> RunningCommand {
        // The home kills leftover processes by its path in their command line.
        let config = self.home.path(&format!("{daemon}.toml"));
        self.yard(&[daemon, "run", "--config", &config.to_string_lossy()])
            .wrapped_in(&["sh", "-c", r#"exec "$@" 2>>daemons.log"#, "sh"])
            .spawn()
    }

    fn run_and_compare(&self) {
        let _coordinator = self.start("coordinator");
        let agent = self.start("agent");
        self.run_and_remove_new_job();
        let status = self.yard(&["cluster", "status", "-o", "json"]).run_ok().json();
        assert_eq!(status["feature_level"], FEATURE_LEVEL_MIN.0);
        self.compare("state");
        self.compare("files");
        // The held jobs print their code and secret, and the suspended ones their checkpoint.
        self.compare("jobs");
        // Without the node, logs and outputs come from the coordinator's copies.
        self.yard(&["node", "drain", "n1"]).run_ok();
        self.yard(&["node", "rm", "n1", "--yes"]).run_ok();
        drop(agent);
        self.compare("files");
    }

    /// Proves that the node has connected, and that the coordinator uses the recorded date.
    fn run_and_remove_new_job(&self) {
        let args = [&["submit", "--workdir", "/"][..], &SMALL_JOB, &["--", "true"]].concat();
        let job = self.yard(&args).run_ok().stdout;
        let job = job.trim();
        self.yard(&["wait", job]).run_ok();
        let shown = self.yard(&["show", job, "-o", "json"]).run_ok().json();
        let submitted_wall_ms = shown["submitted"]["wall_ms"].as_u64().expect("the job has a date");
        let now_wall_ms = self.boot_wall_ms + since_boot_ms();
        assert!(submitted_wall_ms <= now_wall_ms, "the coordinator's clock bypasses clock.c");
        self.yard(&["rm", job]).run_ok();
    }

    /// Runs one list of recorded commands, and compares their results with the old program's.
    fn compare(&self, list: &str) {
        let mut differences = Vec::new();
        for recorded in self.expected[list].as_array().expect("the recording has this list") {
            let args = recorded["args"].as_array().expect("the recording has this list");
            let args: Vec<&str> = args
                .iter()
                .map(|arg| arg.as_str().expect("the recording has a string here"))
                .collect();
            let result = self.yard(&args).run_ok();
            let stdout = recorded["stdout"].as_str().expect("the recording has a string here");
            if args.ends_with(&["-o", "json"]) {
                let json = serde_json::from_str(stdout).expect("the recording is JSON");
                find_differences(&args.join(" "), &json, &result.json(), &mut differences);
                continue;
            }
            // A log that ends with the job's secret has it masked.
            let masked = stdout.split_once("test secret ").map(|(text, _)| format!("{text}***"));
            assert_eq!(result.stdout, masked.as_deref().unwrap_or(stdout), "{result}");
            // Lines with this prefix are notes of `yard`, not of the job.
            let stderr = recorded["stderr"].as_str().unwrap_or_default();
            for line in stderr.lines().filter(|line| !line.starts_with("yard: ")) {
                result.assert_stderr_has(&[line]);
            }
        }
        assert!(differences.is_empty(), "{}", differences.join("\n"));
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", fs::read_to_string(self.home.path("daemons.log")).unwrap_or_default());
        }
    }
}

fn since_boot_ms() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    u64::try_from(time.tv_sec * 1_000 + time.tv_nsec / 1_000_000)
        .expect("the time since boot is positive")
}

/// Lists the recorded values that are missing or different today. New keys are allowed.
fn find_differences(path: &str, recorded: &Value, today: &Value, differences: &mut Vec<String>) {
    match (recorded, today) {
        (Value::Object(fields), Value::Object(_)) => {
            for (key, value) in fields {
                // Version 0.2.0 stored the resources of a finished attempt, but did not show them.
                let was_hidden = key == "amounts" && value.is_null();
                if !was_hidden && !VOLATILE_KEYS.contains(&key.as_str()) {
                    find_differences(&format!("{path}/{key}"), value, &today[key], differences);
                }
            }
        }
        (Value::Array(items), Value::Array(today)) if items.len() == today.len() => {
            for (index, item) in items.iter().enumerate() {
                find_differences(&format!("{path}/{index}"), item, &today[index], differences);
            }
        }
        _ if recorded == today => {}
        _ => differences.push(format!("yard {path}: recorded {recorded}, today {today}")),
    }
}
