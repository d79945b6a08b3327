//! The script runs with a temporary directory as its root, a fake `yard` and a fake `systemctl`.

use super::settings::AGENT_TOML_BYTES_MAX;
use super::*;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use tempfile::TempDir;
use yard_runtime::config;
use yard_runtime::digest::Sha256;

const TOKEN: &str = "yard-join-public.secret.fingerprint";
/// Records its arguments and its stdin.
const RECORDER: &str = "#!/bin/sh\necho \"${0##*/} $* <$(cat)\" >>\"$CALLS\"\n";

fn bootstrap() -> Bootstrap {
    let servers = vec!["127.0.0.1:7100".into()];
    Bootstrap { servers, program_sha256: [7; 32], vm_image: None, create_accounts: true }
}

fn settings(text: &str) -> Result<Settings, config::ConfigError> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), text).unwrap();
    config::read(file.path(), |root| Some(Settings::read(root)))
}

/// The file system of a VM.
struct Guest(TempDir);

impl Guest {
    /// A VM that expects `program`, and receives one of `responses` for each request.
    fn new(program: &[u8], responses: &[&[u8]]) -> Guest {
        Guest::with_agent_toml(program, responses, "labels = [\"site=Köln\"]\n")
    }

    fn with_agent_toml(program: &[u8], responses: &[&[u8]], agent_toml: &str) -> Guest {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/yard?signature=hidden", listener.local_addr().unwrap());
        let responses: Vec<Vec<u8>> = responses.iter().map(|body| body.to_vec()).collect();
        std::thread::spawn(move || {
            for (body, mut stream) in responses.iter().zip(listener.incoming().flatten()) {
                let head = BufReader::new(&stream).lines().map(Result::unwrap);
                head.take_while(|line| !line.is_empty()).for_each(drop);
                stream.write_all(&[b"HTTP/1.0 200 OK\r\n\r\n", &body[..]].concat()).unwrap();
            }
        });
        let mut sha256 = Sha256::default();
        sha256.update(program);
        let program = Program { url, sha256: hex(&sha256.finish()) };
        let programs = [(std::env::consts::ARCH.to_string(), program)].into();
        let settings = Settings { cloud: None, programs, agent_toml: agent_toml.into() };
        let guest = Guest(tempfile::tempdir().unwrap());
        let values = values("gpu-a", TOKEN, &bootstrap(), &settings);
        guest.write("run/yard-first-boot/settings.json", &values);
        let hints = json!({"yard_address": "198.18.0.9", "yard_hypervisor": "127.0.0.2"});
        let instance = json!({"ds": {"meta_data": hints}}).to_string();
        guest.write("run/cloud-init/instance-data.json", &instance);
        guest.write("etc/hosts", "127.0.0.1 localhost\n127.0.1.1 gpu-a\n");
        guest.write("join.py", &compact_script());
        guest.write("bin/systemctl", RECORDER);
        guest.write("bin/sync", "#!/bin/sh\n");
        guest.write("bin/journalctl", "#!/bin/sh\necho '1 INFO a: noise'; echo '2 WARN a: odd'\n");
        guest
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.path(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap_or_default()
    }

    fn mode(&self, path: &str) -> u32 {
        fs::metadata(self.path(path)).unwrap().permissions().mode() & 0o777
    }

    /// The script's exit code and console output.
    fn boot(&self) -> (Option<i32>, String) {
        let mut command = Command::new("timeout");
        command.args(["60", "python3", "-I"]).arg(self.path("join.py")).arg(self.0.path()).arg("0");
        command.env_clear().env("CALLS", self.path("calls")).stderr(Stdio::inherit());
        command.env("PATH", format!("{}:/usr/bin:/bin", self.path("bin").display()));
        let output = command.output().unwrap();
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    }
}

#[test]
fn the_largest_settings_fit_and_stay_text() {
    let servers = (1..=5).map(|n| format!("coordinator-{n}.internal.example.org:7100").into());
    let bootstrap = Bootstrap { servers: servers.collect(), ..bootstrap() };
    let hostile = "\nEND\n$(reboot) \u{2028} `x` '\n";
    let agent_toml = format!("{hostile}{}", "#".repeat(AGENT_TOML_BYTES_MAX - hostile.len()));
    let settings = Settings { agent_toml, ..Settings::default() };
    let data = user_data("gpu-a", TOKEN, &bootstrap, &settings).unwrap();
    assert_eq!(data, user_data("gpu-a", TOKEN, &bootstrap, &settings).unwrap());
    assert!(data.starts_with("#cloud-config\n") && data.is_ascii());
    assert_eq!(data.lines().filter(|line| *line == " END").count(), 3);
    let line = data.lines().find(|line| line.contains(TOKEN)).unwrap();
    let values: serde_json::Value = serde_json::from_str(line).unwrap();
    assert_eq!(values["agent_toml"], settings.agent_toml);
    assert_eq!(values["path"], "/boot/gpu-a/public/yard");

    let long = Settings { agent_toml: "#".repeat(USER_DATA_BYTES_MAX), ..settings.clone() };
    let error = user_data("gpu-a", TOKEN, &bootstrap, &long).unwrap_err();
    assert!(error.message.contains("the limit is 16384"), "{error:?}");
    assert!(user_data("a\"\nruncmd: x", TOKEN, &bootstrap, &settings).is_err());
}

#[test]
fn invalid_settings_are_refused() {
    let program = |architecture: &str, url: &str, digits: usize| {
        format!("[programs.{architecture}]\nurl = {url:?}\nsha256 = {:?}", "A".repeat(digits))
    };
    let good = settings(&program("aarch64", "https://a/yard", 64)).unwrap();
    assert_eq!(good.programs["aarch64"].sha256, "a".repeat(64));
    for bad in [
        program("arm64", "https://a/yard", 64),
        program("aarch64", "file:///yard", 64),
        program("aarch64", "https://a/yard", 63),
        "agent_toml = \"cloud = ec2\"".into(),
        format!("agent_toml = {:?}", "#".repeat(AGENT_TOML_BYTES_MAX + 1)),
    ] {
        assert!(settings(&bad).is_err(), "{bad}");
    }
}

#[test]
fn a_vm_runs_only_the_right_program_and_joins_once() {
    let forged = b"#!/bin/sh\necho forged >>\"$CALLS\"\n";
    let guest = Guest::new(RECORDER.as_bytes(), &[forged, RECORDER.as_bytes()]);
    let (code, console) = guest.boot();
    assert_eq!(code, Some(0), "{console}");
    assert!(console.contains("wrong digest") && console.contains("agent: 2 WARN"), "{console}");
    assert!(!["secret", "hidden", "noise"].iter().any(|word| console.contains(word)), "{console}");
    let start = "systemctl start --no-block yard-agent <\n";
    let join = format!("yard agent join 127.0.0.2:7100 - --name gpu-a --patience 15s <{TOKEN}\n");
    let calls = format!("yard --version <\nyard agent install <\n{join}{start}");
    assert_eq!(guest.read("calls"), calls);
    let config: toml::Table = guest.read("etc/yard/agent.toml").parse().unwrap();
    assert_eq!(config["address"].as_str(), Some("198.18.0.9"));
    assert_eq!(config["create_accounts"].as_bool(), Some(true));
    assert_eq!(config["labels"][0].as_str(), Some("site=Köln"));
    assert_eq!(config["power_off_command"].to_string(), r#"["systemctl", "poweroff"]"#);
    for private in ["etc/yard/agent.toml", "run/cloud-init/instance-data.json"] {
        assert_eq!(guest.mode(private), 0o600, "{private}");
    }

    // The server is gone: a reboot just before the end needs no second download.
    fs::remove_file(guest.path("var/lib/yard/joined")).unwrap();
    assert_eq!(guest.boot().0, Some(0));
    assert_eq!(guest.read("calls"), calls.repeat(2));
    assert_eq!(guest.boot().0, Some(0));
    assert_eq!(guest.read("calls"), calls.repeat(2) + start);
    assert_eq!(guest.read("etc/hosts"), "127.0.0.1 localhost\n198.18.0.9 gpu-a\n");
}

#[test]
fn a_program_that_cannot_run_is_explained() {
    let foreign = [b"\x7fELF".as_slice(), &[0xff; 60]].concat();
    let old_libc = b"#!/bin/sh\necho \"version GLIBC_2.99 not found\"; exit 1\n";
    for (program, expected) in [(&foreign[..], "not built for"), (&old_libc[..], "GLIBC_2.99")] {
        let (code, console) =
            Guest::with_agent_toml(program, &[program], "power_off_command = []").boot();
        assert_eq!(code, Some(78), "{console}");
        assert!(console.contains(expected) && console.contains("first_boot.programs"), "{console}");
    }
}

/// A power-off command that only writes a file, and ends the script as a power-off would.
const FAKE_POWER_OFF: &str = "'power_off_command' = [\n  'sh', # a [comment]\n  '-c',\n  \
                              'echo off >>$CALLS; kill $PPID',\n]\npower_off_after_ms = 1_000\n";

#[test]
fn a_vm_that_cannot_join_powers_off() {
    let broken = b"#!/bin/sh\nexit 1\n";
    // Either no server answers, or the program does not run.
    for responses in [&[][..], &[&broken[..]]] {
        let guest = Guest::with_agent_toml(broken, responses, FAKE_POWER_OFF);
        let (_, console) = guest.boot();
        assert_eq!(guest.read("calls"), "off\n", "{console}");
        assert!(console.contains("powering off: this VM has not joined"), "{console}");
    }
}

#[test]
fn a_vm_that_has_joined_leaves_the_power_off_to_its_agent() {
    let guest = Guest::with_agent_toml(b"", &[], FAKE_POWER_OFF);
    guest.write("var/lib/yard/joined", "");
    guest.write("run/yard-first-boot/started", "-1e9");
    guest.write("bin/systemctl", "#!/bin/sh\n[ -e $CALLS ] || { : >$CALLS; exit 1; }\n");
    let (code, console) = guest.boot();
    assert!(console.contains("retrying"), "{console}");
    assert_eq!((code, guest.read("calls")), (Some(0), String::new()), "{console}");
}

#[test]
fn an_older_agent_gets_no_setting_that_it_would_refuse() {
    let old = b"#!/bin/sh\necho yard 0.10.0\n";
    let guest = Guest::new(old, &[old]);
    let (code, console) = guest.boot();
    assert_eq!(code, Some(0), "{console}");
    assert!(console.contains("warning: yard 0.10.0 does not power off"), "{console}");
    assert!(!guest.read("etc/yard/agent.toml").contains("power_off"));
}
