//! Tests that parse whole cluster files, in the forms in which users write them.

use super::*;
use crate::Severity;
use std::path::PathBuf;

/// Parses a file in `/lab`. All local files exist, except those whose name contains `missing`.
fn parse_bytes(bytes: &[u8]) -> Result<ParsedFile, Vec<Problem>> {
    let check_file = |path: &Path| {
        let is_missing = path.to_string_lossy().contains("missing");
        if is_missing { Err(io::ErrorKind::NotFound.into()) } else { Ok(()) }
    };
    let source = Source {
        path: Path::new("My Lab.yaml"),
        directory: Path::new("/lab"),
        home: Some(Path::new("/home/ann")),
        check_file: &check_file,
    };
    parse(bytes, source)
}

fn valid(text: &str) -> ParsedFile {
    parse_bytes(text.as_bytes()).unwrap_or_else(|problems| panic!("{text}\n{problems:#?}"))
}

/// Each error as `LINE: MESSAGE; FIX`. `LINE` is 0 for an error without a line number.
fn errors(text: &str) -> Vec<String> {
    let problems = parse_bytes(text.as_bytes()).expect_err(text);
    let errors = problems.iter().filter(|problem| problem.severity == Severity::Error);
    errors
        .map(|error| {
            let line = error.subject.strip_prefix("My Lab.yaml:").unwrap_or("0");
            format!("{line}: {}; {}", error.message, error.fix)
        })
        .collect()
}

/// Asserts that the file of each case has exactly one error, which contains the expected text.
fn assert_single_errors(cases: &[(&str, &str)]) {
    let failures = cases.iter().filter_map(|(text, expected)| {
        let errors = errors(text);
        let is_expected = errors.len() == 1 && errors[0].contains(expected);
        (!is_expected).then(|| format!("{text:?}: expected {expected:?}, got {errors:?}"))
    });
    let failures: Vec<String> = failures.collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// The hosts as `[NAME=][USER@]HOST[/PORT]`, separated by spaces.
fn describe_hosts(file: &ParsedFile) -> String {
    let describe = |host: &Host| {
        let name = host.name.as_ref().map(|name| format!("{name}=")).unwrap_or_default();
        let user = host.ssh.user.as_ref().map(|user| format!("{user}@")).unwrap_or_default();
        let port = host.ssh.port.map(|port| format!("/{port}")).unwrap_or_default();
        format!("{name}{user}{}{port}", host.ssh.host)
    };
    file.cluster.hosts.iter().map(describe).collect::<Vec<_>>().join(" ")
}

#[test]
fn lists_of_hosts_are_read_in_all_common_forms() {
    for (text, expected) in [
        ("a\nb", "a b"),
        ("# lab\n\n\ta  # head\n  b\t\n", "a b"),
        ("a, b,c;d e\tf,\n", "a b c d e f"),
        ("---\n- a\n- \"b\"\n* c\n", "a b c"),
        ("```\na\n```\n", "a"),
        ("a\n\u{feff}b", "a b"),
        ("null\nno", "null no"),
        (
            "ann@a:2222\nssh://ben@b:22/\nann@corp.example@c",
            "ann@a/2222 ben@b/22 ann@corp.example@c",
        ),
        ("[::1]:2200\n2001:db8::\nann@[fe80::1%eth0]", "::1/2200 2001:db8:: ann@fe80::1%eth0"),
        ("gpu[08-10,7],head", "gpu08 gpu09 gpu10 gpu7 head"),
        ("r[1-2]n[1:2]", "r1n1 r1n2 r2n1 r2n2"),
        ("ann@10.0.0.[9-10]:2222", "ann@10.0.0.9/2222 ann@10.0.0.10/2222"),
        ("10.0.0.1 10.0.0.2", "10.0.0.1 10.0.0.2"),
        ("10.0.0.1, b", "10.0.0.1 b"),
        ("ssh -p 2222 root@192.0.2.4\n$ ssh b -lann -p22", "root@192.0.2.4/2222 ann@b/22"),
        ("Web_1 ansible_host=10.0.0.1 ansible_user=ann ansible_port=23", "web-1=ann@10.0.0.1/23"),
        ("[\"a\", \"b\"]", "a b"),
        ("{\"hosts\":[\"a\",{\"host\":\"b\",\"port\":23}]}", "a b/23"),
        ("{\n\t\"hosts\": [\n\t\t\"a\"\n\t]\n}", "a"),
        ("- a\n- host: b\n  user: ann", "a ann@b"),
        ("hosts: a, gpu[1-2]", "a gpu1 gpu2"),
        ("hosts:\n  a\n  b", "a b"),
        ("hosts: |\n  a # head\n  ssh -p 23 b\n", "a b/23"),
        ("hosts:\n- ann@a:23\n- gpu[1,3]\n- '[::1]:22'", "ann@a/23 gpu1 gpu3 ::1/22"),
    ] {
        let file = valid(text);
        assert_eq!(
            (describe_hosts(&file).as_str(), file.warnings),
            (expected, Vec::new()),
            "{text}"
        );
    }
}

#[test]
fn encodings_and_line_breaks_do_not_matter() {
    for text in ["a\nann@b:23\n", "hosts:\n  - a\n  - ann@b:23\n"] {
        let windows_text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16 = windows_text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [utf16, windows_text.into_bytes(), text.replace('\n', "\r").into_bytes()] {
            assert_eq!(parse_bytes(&bytes), Ok(valid(text)), "{bytes:?}");
        }
    }
}

#[test]
fn ignored_and_ambiguous_parts_get_one_warning() {
    for (text, expected, warning) in [
        ("a slots=8\nb slots=8", "a b", "`slots=` is ignored"),
        ("a:8\nb:8", "a/8 b/8", "read as the SSH port"),
        ("10.0.0.1\tn1.lab n1\n10.0.0.2 n2", "n1=10.0.0.1 n2=10.0.0.2", "as in /etc/hosts"),
        ("127.0.0.1 localhost\nff02::1 ip6-allnodes\na", "a", "loopback"),
        ("[head]\na\n[gpus]\nb", "a b", "groups of an Ansible inventory"),
        ("ssh -p 23 root@a -L 8080:localhost:8080", "root@a/23", "`-L` of the ssh command"),
        ("hosts: [{ host: a, roles: coordinator }]", "a", "no job can run"),
        ("hosts: [a]\npools: { gpu: { provider: aws } }", "a", "`aws` is not a provider"),
        ("hosts: [{ host: a, roles: [agent, portal] }]", "a", "https://a:8443"),
    ] {
        let file = valid(text);
        assert_eq!(describe_hosts(&file), expected);
        assert_eq!(file.warnings.len(), 1, "{text}: {:?}", file.warnings);
        assert!(file.warnings[0].message.contains(warning), "{text}: {:?}", file.warnings);
    }
}

#[test]
fn empty_files_and_other_kinds_of_files_get_one_specific_error() {
    assert_single_errors(&[
        ("", "0: the file lists no hosts"),
        ("# a\n\n", "0: the file lists no hosts"),
        ("name: lab\nhosts: []", "2: the file lists no hosts"),
        ("name: train\ncommand: python train.py", "this is a job file"),
        ("#!/bin/sh\necho hi", "this is a script"),
        ("-----BEGIN OPENSSH PRIVATE KEY-----\nabc", "this is a key"),
        ("<<EOT\nhosts: [a]\nEOT", "tofu output -raw"),
        ("Host a\n  HostName 10.0.0.1", "1: this is an SSH configuration"),
        ("[cluster]\nhosts = [\"a\"]", "2: this is TOML"),
        ("hostname,ip\na,10.0.0.1", "1: `hostname,ip` is a table heading"),
        ("a\n[all:vars]\nansible_user=ann", "2: the `:vars` and `:children`"),
        ("all:\n  hosts:\n    a:\n", "Ansible inventory in YAML"),
        ("NodeName=gpu[1-4] CPUs=8", "`NodeName=` is not supported"),
        (&"a".repeat(JOB_FILE_BYTES_MAX + 1), "larger than"),
    ]);
}

#[test]
fn invalid_hosts_are_reported_with_their_line() {
    assert_single_errors(&[
        ("a\nb:http", "2: hosts: `http` is not a port"),
        ("a:0", "`0` is not a port"),
        ("a 22", "`22` is not an IP address"),
        ("10.0.0.256", "is not an IP address"),
        ("10.0.0.1-4", "10.0.0.[1-4]"),
        ("10.0.0.0/24", "is not a host"),
        ("https://a", "is not an SSH address"),
        ("gpu\u{2013}1", "a typographic dash"),
        ("gpu[4-1]", "`[4-1]` is not a range"),
        ("gpu[1-4", "no closing bracket"),
        ("gpu[0-4294967295]", "more than 1000 hosts"),
        ("a[1-40]b[1-40]", "more than 1000 hosts"),
        ("a[1-1000]\nb", "2: hosts: there are more than 1000 hosts"),
        ("a 10.0.0.1", "may be one host or several"),
        ("a\nb\nann@A:22", "3: hosts: `A` is already listed on line 1"),
        ("a pool=gpu", "`pool=` is not supported"),
        ("ssh a nvidia-smi", "`nvidia-smi` follows the host"),
        ("ssh -p 23 a:24", "the port is both `24` and `23`"),
        ("ssh -i missing a", "cannot read /lab/missing"),
        ("hosts:a", "a space after `hosts:`"),
        ("hosts:\n\t- a", "2: hosts: the indentation contains a tab"),
        ("hosts: [head, gpu[1-4]]", "put the host in quotes"),
        ("hosts:\n  - { host: gpu[1-4] }", "2: YAML reads the brackets"),
        ("hosts:\n  - [::1]:22", "put the host in quotes"),
        ("hosts:\n  - a\n  -\n", "the value is missing"),
        ("hosts:\n  - a: { roles: agent }", "2: hosts: the entry has no key `host`"),
        ("hosts: [a]\n---\nhosts: [b]", "one cluster per file"),
    ]);
}

#[test]
fn no_value_becomes_an_ssh_option_or_shell_syntax() {
    assert_single_errors(&[
        ("-v", "is not a host"),
        ("ann@-v", "is not a host"),
        ("-v@a", "is not a login"),
        ("a$(id)", "is not a host"),
        ("`id`@a", "is not a login"),
        ("fe80::1%$x", "is not a host"),
        ("ssh -E log a", "`-E` is not supported"),
        ("hosts: [{ host: a, jump: -v }]", "hosts.jump: `-v` is not a host"),
        ("hosts: [{ host: a, address: 'a b' }]", "is not an address"),
        ("hosts: [a]\nssh: { user: 'a b' }", "is not a login"),
        ("hosts: [a]\nssh: { options: [-v] }", "is not an SSH option"),
        ("hosts: [a]\nssh: { options: { Port: \"1\\nUser b\" } }", "is not an SSH option"),
        ("hosts: [a]\nagent: { files: { ../passwd: x } }", "is not a plain file name"),
        ("hosts: [a]\npools: { gpu: { context: other } }", "pools.gpu.context: unknown key"),
    ]);
}

#[test]
fn passwords_are_not_shown() {
    for text in
        ["ann:hunter2@a", "a ansible_ssh_pass=hunter2", "hosts: a\nssh: {password: hunter2}"]
    {
        let errors = errors(text).concat();
        assert!(errors.contains("ssh-copy-id") && !errors.contains("hunter2"), "{errors}");
    }
}

#[test]
fn inconsistent_sections_are_reported() {
    assert_single_errors(&[
        ("hosts: [a, b]\ncoordinators: 2", "2: coordinators: `2` is not a valid number"),
        ("hosts: [a, b]\ncoordinators: 3", "exceeds the number of hosts, 2"),
        ("hosts: [a, b]\ncoordinators: [a, b]", "the list has 2 different hosts"),
        ("hosts: [head]\ncoordinators: haed", "did you mean `head`?"),
        ("hosts: [a:23, a:24]\ncoordinators: a", "matches several hosts"),
        ("hosts: [{ host: a, roles: coordinator }, b, c]\ncoordinators: 3", "differs from"),
        ("hosts: [{ host: a, roles: coordinator }, b]\ncoordinators: b", "the list differs"),
        ("hosts: [{ host: 'a[1-2]', roles: coordinator }]", "2 hosts have the role"),
        ("hosts: [a]\ncoordinator: a", "write `coordinators`"),
        ("hosts: [{ host: a, roles: [worker] }]", "did you mean `agent`?"),
        ("hosts: [{ host: a, roles: [] }]", "the list is empty"),
        ("hosts: [{ host: a, roles: provider }]", "`provider.config.driver` is missing"),
        ("hosts: [{ host: a, roles: provider }]\nprovider: {}", "`config.driver` is missing"),
        ("hosts: [a]\nprovider: { config: { driver: aws } }", "2: provider: no host has this role"),
        ("hosts: [{ host: 'a[1-2]', roles: portal }]", "`portal.config.url` is missing"),
        ("hosts: [{ host: a, roles: coordinator, pool: x }]", "hosts.pool: the host runs no agent"),
        ("hosts: [{ host: 'a[1-2]', name: n }]", "cannot share a `name`"),
        ("hosts: [{ host: a, name: b }, b]", "`b` also names the host on line 1"),
        ("hosts: [{ host: a, address: x }, { host: b, address: x }]", "is also the address"),
        ("hosts: [{ host: a, labels: { Rack: 1 } }]", "`Rack=1` is not a label"),
        ("hosts: [a]\nusers: [ben, ben]", "`ben` is listed twice"),
        ("hosts: [a]\nusers: [{ name: b, uid: 7 }, { name: c, uid: 7 }]", "UID 7 conflicts"),
        ("hosts: [{ host: a, jump: [none, b] }]", "`none` cannot be combined"),
        ("hosts: [{ host: a, config: { directory: /d } }]", "name the daemon"),
        ("hosts: [{ host: a, portal: { config: {} } }]", "does not have this role"),
        ("hosts: [a]\nadmin: [ann, ann]", "listed twice"),
        ("hosts: [a]\nproxy: ann:sesame@proxy:3128", "proxy: this is not an HTTP"),
        ("hosts: [a]\nproxy: { url: 'http://p', no_proxy: ['a b'] }", "is not a host"),
        ("hosts: [a]\nadmin: root", "cannot be the account"),
        ("hosts: [a]\nprogram: ~ben/yard", "cannot be expanded"),
        ("hosts: [a]\nagent: { files: { agent.toml: x } }", "is generated"),
        ("hosts: [a]\nagent: { files: { k: x } }\ncoordinator: { files: { k: x } }", "also a file"),
        ("hosts: [a]\npools: { p: { vm_image: a, vm-image: b } }", "duplicate key"),
    ]);
}

#[test]
fn all_errors_are_reported_in_line_order() {
    let text =
        "hosts:\n  - a:x\n  - { host: b, role: agent }\nname: Lab\nprogram: missing\nuser: b";
    let expected = [
        "2: hosts: `x` is not a port",
        "3: hosts.role: unknown key; did you mean `roles`?",
        "4: name: `Lab` is not a name",
        "5: program: cannot read /lab/missing",
        "6: user: unknown key; did you mean `users`?",
    ];
    let found = errors(text);
    assert_eq!(found.len(), expected.len(), "{found:?}");
    for (error, start) in found.iter().zip(expected) {
        assert!(error.starts_with(start), "{error}");
    }
    let found = errors("a[1-150]\na[1-150]");
    assert!(found.len() == 101 && found[100].contains("50 more errors"), "{found:?}");
}

#[test]
fn a_host_overrides_the_ssh_defaults() {
    let file = valid(
        "ssh: { user: ann, port: 23, jump: [j1, 'ssh://b@[::1]:24'], options: { A: 1, B: 2 } }\n\
         hosts: [a, { host: 'ben@a:24', jump: none, identity_file: ~/id, options: [b 3] }]",
    );
    let [first, second] = &file.cluster.hosts[..] else { panic!("{file:?}") };
    assert_eq!(describe_hosts(&file), "ann@a/23 ben@a/24");
    assert_eq!([&first.display_name, &second.display_name], ["a:23", "a:24"]);
    assert_eq!(first.ssh.jump.as_deref(), Some("j1,b@[::1]:24"));
    assert_eq!(second.ssh.jump.as_deref(), Some("none"));
    assert_eq!(second.ssh.options, ["b=3", "A=1"]);
    assert_eq!(second.ssh.identity_file, Some(PathBuf::from("/home/ann/id")));
    assert_eq!(file.cluster.name, "my-lab");
}

#[test]
fn coordinators_are_a_count_or_a_list() {
    assert_eq!(valid("hosts: a b c\ncoordinators: 3").cluster.coordinator_count, Some(3));
    let cluster = valid("hosts: n[1-4]\ncoordinators: n[2-4]").cluster;
    let role_counts: Vec<_> = cluster.hosts.iter().map(|host| host.roles.len()).collect();
    assert_eq!((role_counts, cluster.coordinator_count), (vec![1, 2, 2, 2], None));
}

#[test]
fn pool_keys_become_flags() {
    for (keys, expected) in [
        ("spot: true, create_accounts: false", "--spot --no-create-accounts"),
        ("spot: false, reserved: no", "--dedicated"),
        ("spot: false, reserved: true", "--reserved"),
        ("spot: true, reserved: false, dedicated: false", "--spot"),
        ("spot: false, reserved: true, dedicated: null", "--reserved"),
        ("spot: true, dedicated: true", "--spot --dedicated"),
        // An unknown key, such as this misspelled `spot`, is passed on as a flag too.
        ("sopt: false, max: null", "--sopt=false"),
        ("shape: [a, b], zone: [], description: --x", "--shape=a,b --zone= --description=--x"),
        ("price: { a: 1.50, b: 2 }", "--price=a=1.50 --price=b=2"),
        (
            "setup: ./s.sh, setup_env: [A=1, B=2]",
            "--setup=/lab/s.sh --setup-env=A=1 --setup-env=B=2",
        ),
        ("resources: { cpus: 8, gpu_model: l4 }", "--resources=cpus=8,gpu-model=l4"),
        ("resources: { a: { gpu_model: l4 } }", "--resources=a:gpu-model=l4"),
    ] {
        let cluster = valid(&format!("hosts: a\npools: {{ gpu: {{ {keys} }} }}")).cluster;
        assert_eq!(cluster.pools[0].flags.join(" "), expected);
    }
}

#[test]
fn config_becomes_toml_without_losing_digits() {
    let config = "{ a: 1, b: '1', c: 012, d: 1.10, e: 0.5, f: true, g: null, h: { i: [x, 2] } }";
    let cluster = valid(&format!("hosts: a\nagent: {{ config: {config} }}")).cluster;
    let expected = "a = 1\nb = '1'\nc = '012'\nd = '1.10'\ne = 0.5\nf = true\nh.i = ['x', 2]";
    assert_eq!(cluster.daemons[&Role::Agent].config, expected.parse().unwrap());
}

#[test]
fn the_examples_of_the_reference_page_are_valid() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/cluster-file.md");
    let page = std::fs::read_to_string(path).unwrap();
    let examples = page.split("```").skip(1).step_by(2);
    let files: Vec<_> = examples.map(|block| valid(block.split_once('\n').unwrap().1)).collect();
    assert!(files.iter().all(|file| file.warnings.is_empty()), "{files:?}");
    let cluster = &files.last().unwrap().cluster;
    assert_eq!(cluster.provider_name, "aws");
    assert_eq!(cluster.daemons[&Role::Portal].config["url"], "https://203.0.113.5:8443".into());
    assert_eq!(
        cluster.daemons[&Role::Coordinator].files["bucket.key"],
        Path::new("/lab/bucket.key")
    );
}

#[test]
fn local_paths_are_relative_to_the_file_and_not_checked_for_destroy() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("lab.yaml");
    assert!(
        read(&path, Mode::Apply).unwrap_err()[0].message.contains("cannot read the cluster file")
    );
    std::fs::write(&path, "hosts: a\nprogram: ./yard").unwrap();
    assert!(read(&path, Mode::Apply).unwrap_err()[0].message.contains("No such file"));
    assert!(read(&path, Mode::Destroy).is_ok());
    std::fs::write(directory.path().join("yard"), "").unwrap();
    assert_eq!(read(&path, Mode::Apply).unwrap().cluster.programs, [directory.path().join("yard")]);
}
