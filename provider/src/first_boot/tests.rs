//! Tests of the first-boot data and the join script, which installs a fake `yard`.

use super::fake_vm::{FakeVm, RECORDING_PROGRAM};
use super::settings::AGENT_TOML_BYTES_MAX;
use super::*;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use yard_runtime::config;
use yard_runtime::digest::Sha256;

const TOKEN: &str = "yard-join-public.secret.fingerprint";
/// The join script's exit code when a retry cannot help.
const EXIT_NO_RETRY: i32 = 78;

fn first_boot_inputs() -> FirstBootInputs {
    FirstBootInputs {
        coordinator_addresses: vec!["127.0.0.1:7100".into()],
        program_sha256: [7; 32],
        vm_image: None,
        should_create_accounts: true,
    }
}

fn parse_settings(text: &str) -> Result<Settings, config::ConfigError> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), text).unwrap();
    config::read(file.path(), |root| Some(Settings::read(root)))
}

impl FakeVm {
    /// A VM that expects to download `program`. A local HTTP server answers the VM's downloads with
    /// each of `responses` in turn, and exits after the last one.
    fn new(program: &[u8], responses: &[&[u8]]) -> FakeVm {
        FakeVm::with_agent_toml(program, responses, "labels = [\"site=Köln\"]\n")
    }

    fn with_agent_toml(program: &[u8], responses: &[&[u8]], agent_toml: &str) -> FakeVm {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/yard?signature=hidden", listener.local_addr().unwrap());
        let responses: Vec<Vec<u8>> = responses.iter().map(|body| body.to_vec()).collect();
        std::thread::spawn(move || {
            for (body, mut stream) in responses.iter().zip(listener.incoming().flatten()) {
                let request_headers = BufReader::new(&stream).lines().map(Result::unwrap);
                request_headers.take_while(|line| !line.is_empty()).for_each(drop);
                stream.write_all(&[b"HTTP/1.0 200 OK\r\n\r\n", &body[..]].concat()).unwrap();
            }
        });
        let mut sha256 = Sha256::default();
        sha256.update(program);
        let download = ProgramDownload { url, sha256: hex(&sha256.finish()) };
        let builds_by_architecture = [(std::env::consts::ARCH.to_string(), download)].into();
        let settings = Settings {
            builds_by_architecture,
            agent_toml: agent_toml.into(),
            ..Settings::default()
        };
        FakeVm::with_settings(&settings)
    }

    pub(super) fn with_settings(settings: &Settings) -> FakeVm {
        FakeVm::from_user_data(&user_data("gpu-a", TOKEN, &first_boot_inputs(), settings).unwrap())
    }
}

#[test]
fn largest_settings_fit_and_cannot_inject_commands() {
    let addresses =
        (1..=5).map(|number| format!("coordinator-{number}.internal.example.org:7100").into());
    let inputs =
        FirstBootInputs { coordinator_addresses: addresses.collect(), ..first_boot_inputs() };
    let injection = "\nEND\n$(reboot) \u{2028} `x` '\n";
    let agent_toml = format!("{injection}{}", "#".repeat(AGENT_TOML_BYTES_MAX - injection.len()));
    let download = ProgramDownload { url: "u".repeat(1_024), sha256: "a".repeat(64) };
    let builds_by_architecture =
        ["x86_64", "aarch64"].map(|name| (name.to_string(), download.clone())).into();
    let settings = Settings { agent_toml, builds_by_architecture, ..Settings::default() };
    let data = user_data("gpu-a", TOKEN, &inputs, &settings).unwrap();
    assert_eq!(data, user_data("gpu-a", TOKEN, &inputs, &settings).unwrap());
    assert!(data.starts_with("#cloud-config\n") && data.is_ascii());
    // `END` appears only as the terminator of the two here-documents: the one in `agent_toml` is
    // escaped.
    assert_eq!(data.lines().filter(|line| *line == " END").count(), 2);
    let line = data.lines().find(|line| line.contains(TOKEN)).unwrap();
    let script_settings: serde_json::Value = serde_json::from_str(line).unwrap();
    assert_eq!(script_settings["agent_toml"], settings.agent_toml);
    assert_eq!(script_settings["path"], "/boot/gpu-a/public/yard");

    let oversized = Settings { agent_toml: "#".repeat(USER_DATA_BYTES_MAX), ..settings.clone() };
    let error = user_data("gpu-a", TOKEN, &inputs, &oversized).unwrap_err();
    assert!(error.message.contains("the limit is 16384"), "{error:?}");
    assert!(user_data("a\"\nruncmd: x", TOKEN, &inputs, &settings).is_err());
}

#[test]
fn invalid_settings_are_refused() {
    let program_table = |architecture: &str, url: &str, digest_len: usize| {
        format!("[programs.{architecture}]\nurl = {url:?}\nsha256 = {:?}", "A".repeat(digest_len))
    };
    let valid_settings = parse_settings(&program_table("aarch64", "https://a/yard", 64)).unwrap();
    assert_eq!(valid_settings.builds_by_architecture["aarch64"].sha256, "a".repeat(64));
    for invalid_text in [
        program_table("arm64", "https://a/yard", 64),
        program_table("aarch64", "file:///yard", 64),
        program_table("aarch64", "https://a/yard", 63),
        "agent_toml = \"cloud = ec2\"".into(),
        "local_disks = 'yes'".into(),
        format!("agent_toml = {:?}", "#".repeat(AGENT_TOML_BYTES_MAX + 1)),
    ] {
        assert!(parse_settings(&invalid_text).is_err(), "{invalid_text}");
    }
}

#[yard_test::needs("apt-config")]
#[test]
fn automatic_upgrades_are_off_unless_the_operator_allows_them() {
    for (settings_text, is_allowed) in [("", false), ("automatic_upgrades = true", true)] {
        let vm = FakeVm::with_settings(&parse_settings(settings_text).unwrap());
        // Query the setting as apt's daily script does.
        vm.write("apt.conf", &format!("Dir::Etc {:?};", vm.path("etc/apt")));
        let mut apt_config = vm.command("apt-config");
        apt_config.env("APT_CONFIG", vm.path("apt.conf"));
        apt_config.args(["shell", "days", "APT::Periodic::Unattended-Upgrade"]);
        let interval = String::from_utf8(apt_config.output().unwrap().stdout).unwrap();
        assert_eq!(interval, format!("days='{}'\n", u8::from(is_allowed)));
        let calls = vm.read("bootcmd-calls");
        assert_eq!(calls.contains("disable --now --no-block dnf-automatic.timer"), !is_allowed);
    }
}

#[test]
fn instance_data_is_private_before_the_service_starts() {
    let vm = FakeVm::with_settings(&Settings::default());
    assert_eq!(vm.mode("run/cloud-init/instance-data.json"), 0o600);
    assert_eq!(vm.mode("run/yard-first-boot"), 0o700);
}

#[yard_test::needs("python3")]
#[test]
fn vm_rejects_a_wrong_digest_and_joins_only_once() {
    let forged_program = b"#!/bin/sh\necho forged >>\"$CALLS\"\n";
    let vm =
        FakeVm::new(RECORDING_PROGRAM.as_bytes(), &[forged_program, RECORDING_PROGRAM.as_bytes()]);
    // After the `bootcmd`, cloud-init may rewrite this file and leave it world-readable. The script
    // must make it private again.
    let instance_data_path = "run/cloud-init/instance-data.json";
    vm.write(instance_data_path, &vm.read(instance_data_path));
    let (code, console) = vm.boot();
    assert_eq!(code, Some(0), "{console}");
    let agent_log_line = "agent: 2 WARN";
    assert!(console.contains("wrong digest") && console.contains(agent_log_line), "{console}");
    // The console must not show the token's secret, the URL's signature, or the `INFO` line of the
    // fake agent log.
    assert!(!["secret", "hidden", "noise"].iter().any(|word| console.contains(word)), "{console}");
    // `RECORDING_PROGRAM` records a call as its command line, then `<`, then its stdin.
    let start_call = "systemctl start --no-block yard-agent <\n";
    let join_call =
        format!("yard agent join 127.0.0.2:7100 - --name gpu-a --patience 15s <{TOKEN}\n");
    // The calls of one boot that installs the agent and joins.
    let expected_calls = format!("yard --version <\nyard agent install <\n{join_call}{start_call}");
    assert_eq!(vm.read("calls"), expected_calls);
    let config: toml::Table = vm.read("etc/yard/agent.toml").parse().unwrap();
    assert_eq!(config["address"].as_str(), Some("198.18.0.9"));
    assert_eq!(config["create_accounts"].as_bool(), Some(true));
    assert_eq!(config["labels"][0].as_str(), Some("site=Köln"));
    assert_eq!(config["power_off_command"].to_string(), r#"["systemctl", "poweroff"]"#);
    for private_file in ["etc/yard/agent.toml", instance_data_path] {
        assert_eq!(vm.mode(private_file), 0o600, "{private_file}");
    }

    // Imitate a reboot just before the join was recorded. The HTTP server has exited, so the script
    // must reuse the downloaded program.
    fs::remove_file(vm.path("var/lib/yard/joined")).unwrap();
    let (code, _) = vm.boot();
    assert_eq!(code, Some(0));
    assert_eq!(vm.read("calls"), expected_calls.repeat(2));
    // Once the VM has joined, a boot only starts the agent.
    let (code, _) = vm.boot();
    assert_eq!(code, Some(0));
    assert_eq!(vm.read("calls"), expected_calls.repeat(2) + start_call);
    assert_eq!(vm.read("etc/hosts"), "127.0.0.1 localhost\n198.18.0.9 gpu-a\n");
}

#[yard_test::needs("python3")]
#[test]
fn a_program_that_cannot_run_is_explained() {
    let wrong_architecture = [b"\x7fELF".as_slice(), &[0xff; 60]].concat();
    let needs_newer_libc = b"#!/bin/sh\necho \"version GLIBC_2.99 not found\"; exit 1\n";
    for (program, expected) in
        [(&wrong_architecture[..], "not built for"), (&needs_newer_libc[..], "GLIBC_2.99")]
    {
        let (code, console) =
            FakeVm::with_agent_toml(program, &[program], "power_off_command = []").boot();
        assert_eq!(code, Some(EXIT_NO_RETRY), "{console}");
        assert!(console.contains(expected) && console.contains("first_boot.programs"), "{console}");
    }
}

/// An `agent.toml` whose power-off command only writes to `$CALLS`, and kills the script as a real
/// power-off would.
const FAKE_POWER_OFF_TOML: &str = "'power_off_command' = [\n  'sh', # a [comment]\n  '-c',\n  \
                              'echo off >>$CALLS; kill $PPID',\n]\npower_off_after_ms = 1_000\n";

#[yard_test::needs("python3")]
#[test]
fn a_vm_that_cannot_join_powers_off() {
    let broken_program = b"#!/bin/sh\nexit 1\n";
    // Either the download fails, or the downloaded program does not run.
    for responses in [&[][..], &[&broken_program[..]]] {
        let vm = FakeVm::with_agent_toml(broken_program, responses, FAKE_POWER_OFF_TOML);
        let (_, console) = vm.boot();
        assert_eq!(vm.read("calls"), "off\n", "{console}");
        assert!(console.contains("powering off: this VM has not joined"), "{console}");
    }
}

#[yard_test::needs("python3")]
#[test]
fn a_vm_that_has_joined_leaves_the_power_off_to_its_agent() {
    let vm = FakeVm::with_agent_toml(b"", &[], FAKE_POWER_OFF_TOML);
    vm.write("var/lib/yard/joined", "");
    // Pretend that the script started long ago, so that the power-off would be due.
    vm.write("run/yard-first-boot/started", "-1e9");
    // This `systemctl` fails once, which makes the script check for a power-off before it retries.
    vm.write("bin/systemctl", "#!/bin/sh\n[ -e $CALLS ] || { : >$CALLS; exit 1; }\n");
    let (code, console) = vm.boot();
    assert!(console.contains("retrying"), "{console}");
    assert_eq!((code, vm.read("calls")), (Some(0), String::new()), "{console}");
}
