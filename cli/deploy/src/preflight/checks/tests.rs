use super::*;
use crate::Severity::{self, Error, Warning};
use crate::preflight::fixtures::{NOW_MS, facts, host};

fn program() -> Program {
    let architecture = "x86_64".to_string();
    Program { architecture, glibc: Some((2, 28)), size_bytes: 50 * MIB, ..Program::default() }
}

/// The check of a host that has a coordinator installed, but no agent. So the coordinator's port
/// may be in use if the coordinator is running, whereas any use of the agent's port is a conflict.
fn host_check<'a>(host: &'a Host, facts: &'a HostFacts, program: &'a Program) -> HostCheck<'a> {
    HostCheck {
        host,
        facts,
        program: Some(program),
        installed_roles: [Role::Coordinator].into(),
        ports: vec![(Role::Coordinator, 7100), (Role::Agent, 7101)],
        data_directories: vec![(Role::Agent, "/data/yard".into())],
    }
}

fn problems(roles: &[Role], facts: &HostFacts) -> Vec<Problem> {
    let cluster = ClusterFile { restrict_metadata: true, ..ClusterFile::default() };
    check_hosts(&cluster, &[host_check(&host("n1", roles), facts, &program())])
}

#[track_caller]
fn assert_problem(facts: &HostFacts, severity: Severity, text: &str) {
    let problems = problems(&Role::ALL, facts);
    let [problem] = problems.as_slice() else { panic!("expected only {text:?}: {problems:#?}") };
    assert_eq!(problem.severity, severity, "{problem:?}");
    assert!(format!("{} {}", problem.message, problem.fix).contains(text), "{problem:?}");
}

#[test]
fn each_fault_is_reported_once() {
    // The values of `clock` are the host's time, and how long the script had run by then.
    let clock = |offset_ms: i64| format!("clock {} 0", NOW_MS.saturating_add_signed(offset_ms));
    // Each case appends lines to the output of `facts.sh` on a healthy host, and expects one
    // problem with this severity and text. A directory's values are its free blocks, the block size
    // in bytes, and its mount options.
    let cases = [
        ("kernel FreeBSD\nsystemd 1", Error, "runs FreeBSD"),
        ("systemd 239", Error, "systemd 239 is older"),
        ("cloud_init_running", Warning, "cloud-init"),
        ("architecture aarch64", Error, "build for aarch64"),
        ("glibc 2.9", Error, "needs glibc 2.28, but the host has 2.9"),
        ("glibc", Error, "musl"),
        ("packaged_program", Error, "package manager"),
        ("missing_tool flock", Error, "util-linux"),
        ("missing_tool /usr/sbin/nft", Error, "nftables"),
        (&clock(-3_600_000), Error, "1h behind"),
        (&clock(60_000), Warning, "correct this computer's clock"),
        ("ntp no\nntp_synchronized no", Warning, "set-ntp"),
        ("listening_port 7101\nrunning agent", Error, "port 7101"),
        ("listening_port 7100", Error, "port 7100"),
        ("program_directory 9999 1048576 ro,relatime", Error, "read-only"),
        ("program_directory 9999 1048576 rw,noexec", Error, "noexec"),
        ("program_directory 99 1048576 rw", Error, "at least 200 MiB"),
        ("storage_file_system 9999 1048576 ro", Error, "read-only"),
        ("storage_file_system 9999 1048576 rw,noexec", Warning, "noexec"),
        ("storage_file_system 100 1048576 rw", Error, "/data/yard has only 100 MiB"),
        ("system_proxy", Warning, "/etc/environment"),
        ("storage_file_system 500 1048576 rw", Warning, "only 500 MiB"),
        ("cgroup_file_system tmpfs", Warning, "cgroup v2"),
        ("pci_gpu", Warning, "no NVIDIA driver"),
        ("pci_gpu\ndriver_gpu\ngpu_driver 550.1", Warning, "libnvidia-ml.so.1"),
        ("pci_gpu\ngpu_driver 550.1\nnvml_library /l.so.560.2", Warning, "NVML has 560.2"),
        ("pci_gpu\ngpu_driver 550.1\nnvidia_smi_error No devices", Warning, "No devices"),
        ("pci_gpu\npci_gpu\nnvidia_smi GPU 0: L4", Warning, "1 of 2"),
    ];
    for (lines, severity, text) in cases {
        assert_problem(&facts(lines), severity, text);
    }
    let container = HostFacts { systemd: None, ..facts("init tini") };
    assert_problem(&container, Error, "configuration.md#without-systemd");
}

#[test]
fn harmless_facts_are_not_reported() {
    let cases = [
        "",
        "glibc 2.28",
        "system_proxy\nunit_proxy",
        "ntp_synchronized no",
        "listening_port 7100\nrunning coordinator",
        "pci_gpu\nnvidia_smi GPU 0: L4",
    ];
    for lines in cases {
        assert_eq!(problems(&Role::ALL, &facts(lines)), [], "{lines}");
    }
    let other_roles_faults = facts("pci_gpu\ncgroup_file_system tmpfs\nmissing_tool /usr/sbin/nft");
    assert_eq!(problems(&[Role::Coordinator], &other_roles_faults), []);
}

#[test]
fn all_faults_are_reported_together() {
    assert_eq!(problems(&Role::ALL, &facts("systemd 239\nglibc 2.17\npci_gpu")).len(), 3);
}

#[test]
fn an_alias_is_a_duplicate_host_but_a_cloned_vm_or_a_container_is_not() {
    let machine = |display_name: &str, boot_id: &str, namespace: u32| {
        let lines = format!("machine_id same\nboot_id {boot_id}\npid_namespace pid:[{namespace}]");
        (host(display_name, &[Role::Agent]), facts(&lines))
    };
    let machines = [
        machine("first", "a", 1),
        machine("clone", "b", 1),
        machine("container", "a", 2),
        machine("alias", "a", 1),
    ];
    let program = program();
    let checks: Vec<_> =
        machines.iter().map(|(host, facts)| host_check(host, facts, &program)).collect();
    let problems = check_hosts(&ClusterFile::default(), &checks);
    let found: Vec<_> =
        problems.iter().map(|problem| (&*problem.subject, &*problem.message)).collect();
    assert_eq!(found, [("alias", "the host is the same machine as first")]);
}

#[test]
fn only_a_bucket_with_an_http_endpoint_needs_no_ca_certificates() {
    for (bucket, expected) in [
        ("", true),
        ("allow_http = false", true),
        ("allow_http = true", true),
        ("allow_http = true\nendpoint = 'https://storage.example'", true),
        ("allow_http = true\nendpoint = 'http://storage.example'", false),
    ] {
        let mut cluster = ClusterFile::default();
        cluster.daemons.entry(Role::Coordinator).or_default().config =
            format!("[bucket]\n{bucket}").parse().unwrap();
        assert_eq!(calls_https(&cluster, Role::Agent), expected, "{bucket}");
    }
}
