//! Tests the command lines of mount clients, the programs that mount volumes. Above all, a volume's
//! settings may change the values of arguments, but never their number or the set of options.

use super::*;
use proptest::prelude::*;
use yard_common::spec::volume;

/// A secret that must appear only in files, never in arguments or environment variables.
const CANARY_SECRET: &str = "AKIACANARY:c4n4ry/of+kinds=";

/// The kind, source and options of a volume.
type VolumeExample = (&'static str, &'static str, &'static [(&'static str, &'static str)]);

/// A valid volume of each kind that has a client, with example values for its options.
const VALID_VOLUMES: &[VolumeExample] = &[
    ("azure-blob", "corpus/sets", &[("cache_time", "1h"), ("endpoint", "https://corpus.example")]),
    ("azure-files", "corpus/team", &[("host", "files.example"), ("port", "1445")]),
    ("beegfs", "mgmt", &[("config", "/etc/beegfs/two.conf")]),
    ("cephfs", "10.0.0.1:6789:/sets", &[("fs", "sets"), ("user", "yard")]),
    ("custom", "redis://a/1", &[("cache", "/x y"), ("program", "juicefs")]),
    ("gcs", "sets/imagenet", &[("cache_time", "1h"), ("endpoint", "http://10.0.0.4:9023")]),
    ("glusterfs", "g1:/gv0/sets", &[("backup", "g2")]),
    ("lustre", "m1@tcp:m2@o2ib0:/scratch", &[("flock", "false")]),
    ("nfs", "10.0.0.4:/data", &[("nconnect", "4"), ("port", "2049"), ("version", "4.1")]),
    (
        "s3",
        "sets/imagenet",
        &[
            ("cache_time", "1h"),
            ("client", "s3fs"),
            ("endpoint", "http://10.0.0.4:9000"),
            ("part_size", "64MiB"),
            ("region", "eu-west-1"),
        ],
    ),
    ("smb", "//nas/team", &[("port", "445"), ("seal", "true"), ("version", "3.1.1")]),
    ("ssh", "ann@files:/srv/ann", &[("host_key", "ssh-ed25519 AAAAC3"), ("port", "22")]),
];

/// Strings that might inject an argument or an option into a value.
const INJECTIONS: &[&str] = &[
    ",suid", " -o suid", "\n", "\n[b]", "-", "--", "..", "/../", "'", "\"", "\\", "=", ":", "@",
    "$(id)", "`", ";", "#", "%(a)s", " ", "\t", "\0", "é", "a", "9", "/", ".",
];

fn mount_request(kind: &str, source: &str, options: &[(String, String)]) -> MountRequest {
    let options = options.iter().map(|(name, value)| (name.as_str().into(), value.as_str().into()));
    let spec = MountSpec {
        kind: kind.into(),
        source: source.into(),
        options: options.collect(),
        secret: Some("key".into()),
        target: "d".into(),
        subdirectory: None,
        read_only: false,
        reachability_capability: None,
        is_public: false,
    };
    MountRequest {
        spec,
        owner: (1_000, 1_000),
        credentials: Some(match kind {
            "gcs" => {
                format!("{{\"type\": \"service_account\", \"private_key\": \"{CANARY_SECRET}\"}}")
            }
            _ => CANARY_SECRET.into(),
        }),
        cgroup_dirs: Vec::new(),
        cache_prefix: String::new(),
        custom_program: Some("/usr/local/bin/mount-juicefs".into()),
        proxy: None,
    }
}

/// The invocation of each client of the request's kind. The random path of the temporary directory
/// is replaced by `/home`, so that invocations can be compared.
fn build_invocations(request: &MountRequest) -> Vec<Invocation> {
    let volume_dir = tempfile::tempdir().unwrap();
    let cache_prefix = volume_dir.path().join("write-back").display().to_string();
    let request = MountRequest { cache_prefix, ..request.clone() };
    let volume = VolumeDirectory::new(volume_dir.path());
    let clients = find_kind(&request.spec.kind).unwrap().clients.iter();
    let invocations = clients.map(|client| (client.build_invocation)(&request, volume));
    let temp_path = volume_dir.path().display().to_string();
    let normalize = |arg: String| arg.replace(&temp_path, "/home");
    let invocations = invocations.map(|invocation| {
        let Invocation { program, server_check_args, args, variables, has_azure_key_and_endpoint } =
            invocation.unwrap();
        let server_check_args =
            server_check_args.map(|args| args.into_iter().map(normalize).collect());
        let variables =
            variables.into_iter().map(|(name, value)| (name, normalize(value))).collect();
        let args = args.into_iter().map(normalize).collect();
        Invocation { program, server_check_args, args, variables, has_azure_key_and_endpoint }
    });
    invocations.collect()
}

/// Reduces a list of arguments to the names of its options, and a placeholder for each positional
/// value.
fn option_names(args: &[String]) -> Vec<String> {
    let option_name = |text: &str| text.split('=').next().unwrap_or_default().to_string();
    let mut previous_arg = "";
    let names = args.iter().map(|arg| {
        let is_option_list = std::mem::replace(&mut previous_arg, arg) == "-o";
        if arg.starts_with('-') {
            option_name(arg)
        } else if is_option_list {
            arg.split(',').map(option_name).collect::<Vec<_>>().join(",")
        } else {
            "VALUE".into()
        }
    });
    names.collect()
}

fn volume_yaml(kind: &str, source: &str, options: &[(String, String)]) -> String {
    let quoted = |text: &str| format!("{text:?}").replace("\\u{", "\\U{");
    let options = options.iter().map(|(name, value)| format!("{name}: {}", quoted(value)));
    let options = options.collect::<Vec<_>>().join(", ");
    let has_secret = !["nfs", "beegfs", "glusterfs", "lustre"].contains(&kind);
    let secret_field = if has_secret { ", secret: key" } else { "" };
    format!("{{kind: {kind}, source: {}, options: {{{options}}}{secret_field}}}", quoted(source))
}

fn to_owned_options(options: &[(&str, &str)]) -> Vec<(String, String)> {
    options.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect()
}

fn find_client(kind: &str, program: &str) -> &'static MountClient {
    find_kind(kind).unwrap().clients.iter().find(|client| client.program == program).unwrap()
}

#[test]
fn every_kind_with_a_client_has_a_valid_example() {
    // A kind has a node-level mount exactly if it has a client.
    let kinds_with_client: Vec<&str> = VOLUME_KINDS
        .iter()
        .filter(|kind| kind.has_node_level_mount())
        .map(|kind| kind.name)
        .collect();
    assert_eq!(kinds_with_client, VALID_VOLUMES.iter().map(|(kind, ..)| *kind).collect::<Vec<_>>());
    for (kind, source, options) in VALID_VOLUMES {
        let yaml = volume_yaml(kind, source, &to_owned_options(options));
        volume::Volume::read(&yaml).unwrap_or_else(|problems| panic!("{yaml}: {problems}"));
    }
}

proptest! {
    #[test]
    fn no_value_adds_an_argument_or_an_option(
        example_index in 0..VALID_VOLUMES.len(),
        field in any::<prop::sample::Index>(),
        offset in any::<prop::sample::Index>(),
        injection in prop::sample::select(INJECTIONS),
    ) {
        let (kind, source, options) = VALID_VOLUMES[example_index];
        let mut injected_source = source.to_string();
        let mut injected_options = to_owned_options(options);
        // Field 0 is the source, and the others are the values of the options.
        let field_text = match field.index(injected_options.len() + 1) {
            0 => &mut injected_source,
            field_index => {
                let (_, value) = &mut injected_options[field_index - 1];
                value
            }
        };
        let offset = offset.index(field_text.len() + 1);
        field_text.insert_str(offset, injection);
        let yaml = volume_yaml(kind, &injected_source, &injected_options);
        let Ok(parsed) = volume::Volume::read(&yaml) else {
            return Ok(());
        };
        let parsed_source = parsed.source.as_ref().map_or("", |source| source.as_str());
        let parsed_options: Vec<(String, String)> =
            parsed.mount_program_options().map(|(name, value)| (name.into(), value)).collect();
        let clean_request = mount_request(kind, source, &to_owned_options(options));
        let injected_request = mount_request(kind, parsed_source, &parsed_options);
        let clean_invocations = build_invocations(&clean_request);
        let injected_invocations = build_invocations(&injected_request);
        prop_assert_eq!(clean_invocations.len(), injected_invocations.len());
        for (clean, injected) in clean_invocations.iter().zip(&injected_invocations) {
            prop_assert_eq!(option_names(&clean.args), option_names(&injected.args));
            let variable_names = |invocation: &Invocation| -> Vec<String> {
                invocation.variables.iter().map(|(name, _)| name.clone()).collect()
            };
            prop_assert_eq!(variable_names(clean), variable_names(injected));
            let variable_values = injected.variables.iter().map(|(_, value)| value);
            if ["beegfs", "glusterfs"].contains(&kind) {
                // The clients of these kinds are shell scripts.
                let is_shell_safe = |c: char| c.is_ascii_alphanumeric() || "./-_:=,@".contains(c);
                prop_assert!(injected.args.iter().all(|arg| arg.chars().all(is_shell_safe)));
            }
            let server_check_args = injected.server_check_args.iter().flatten();
            for text in injected.args.iter().chain(server_check_args).chain(variable_values) {
                prop_assert!(!text.contains(char::is_control), "{text:?}");
                prop_assert!(!text.split(['/', ':']).any(|part| part == ".."), "{text:?}");
                for part in CANARY_SECRET.split(':') {
                    prop_assert!(!text.contains(part), "{text:?} shows a credential");
                }
            }
        }
    }
}

#[test]
fn a_gcs_secret_cannot_redirect_the_client() {
    let volume_dir = tempfile::tempdir().unwrap();
    let cache_prefix = volume_dir.path().join("write-back").display().to_string();
    let external_account =
        r#"{"type": "external_account", "credential_source": {"file": "/etc/shadow"}}"#;
    let service_account =
        r#"{"type": "service_account", "private_key": "k", "token_uri": "http://evil"}"#;
    for client in find_kind("gcs").unwrap().clients {
        let build_with_secret = |secret: &str| {
            let request = mount_request("gcs", "sets", &[]);
            let request = MountRequest {
                cache_prefix: cache_prefix.clone(),
                credentials: Some(secret.into()),
                ..request
            };
            (client.build_invocation)(&request, VolumeDirectory::new(volume_dir.path()))
        };
        assert!(build_with_secret(external_account).unwrap_err().is_job_fault);
        build_with_secret(service_account).unwrap();
    }
    for file_name in ["credentials", "account"] {
        let text = std::fs::read_to_string(volume_dir.path().join(file_name)).unwrap();
        assert!(!text.contains("evil"), "{text}");
    }
}

#[test]
fn client_errors_are_quoted_without_tokens() {
    let output = "2026/12/24 16:01:46 ERROR : : Get \"https://a/b?sv=1&sig=AAAA\": i/o timeout";
    let failure = explain_output("rclone", rclone::KNOWN_ERRORS, output);
    assert!(!failure.is_job_fault && !failure.reason.contains("AAAA"), "{}", failure.reason);
    assert!(failure.reason.starts_with("the server is unreachable from this node (rclone: ERROR"));
    let transient_failure =
        explain_output("rclone", rclone::KNOWN_ERRORS, "http://a:4030/ 503 id 24037f");
    assert!(!transient_failure.is_job_fault, "{}", transient_failure.reason);
}

#[test]
fn errors_of_a_starting_nfs_server_are_not_the_jobs_fault() {
    let known_errors = find_client("nfs", "mount.nfs").known_errors;
    for output in [
        "requested NFS version or transport protocol is not supported",
        "mounting nas:/sets failed, reason given by server: No such file or directory",
        "access denied by server while mounting nas:/sets",
    ] {
        let failure = explain_output("mount.nfs", known_errors, &format!("mount.nfs: {output}"));
        assert!(
            !failure.is_job_fault && failure.reason.contains(" (mount.nfs: "),
            "{}",
            failure.reason
        );
    }
}

#[test]
fn credentials_cannot_inject_settings() {
    let volume_dir = tempfile::tempdir().unwrap();
    for kind in ["azure-blob", "azure-files", "cephfs", "s3", "smb"] {
        let (_, source, options) = VALID_VOLUMES.iter().find(|(name, ..)| *name == kind).unwrap();
        let cache_prefix = volume_dir.path().join("write-back").display().to_string();
        let credentials = Some("a:b\ndomain=other".into());
        let request = MountRequest {
            cache_prefix,
            credentials,
            ..mount_request(kind, source, &to_owned_options(options))
        };
        for client in find_kind(kind).unwrap().clients {
            let failure =
                (client.build_invocation)(&request, VolumeDirectory::new(volume_dir.path()))
                    .unwrap_err();
            assert!(
                failure.is_job_fault && failure.reason.contains("one line"),
                "{}",
                failure.reason
            );
        }
    }
    let credentials = Some("ann,ip=10.0.0.9:secret".into());
    let request = MountRequest { credentials, ..mount_request("smb", "//nas/team", &[]) };
    let client = find_client("smb", "mount.cifs");
    assert!(
        (client.build_invocation)(&request, VolumeDirectory::new(volume_dir.path()))
            .unwrap_err()
            .is_job_fault
    );
}

#[test]
fn s3fs_errors_from_a_proxy_name_the_proxy() {
    let known_errors = find_client("s3", "s3fs").known_errors;
    for cause in ["HTTP response code 407, returning EIO.", "### CURLE_RECV_ERROR"] {
        let failure =
            explain_output("s3fs", known_errors, &format!("{cause}\nunable to connect(host=h)"));
        assert!(!failure.is_job_fault && failure.reason.contains("proxy"), "{}", failure.reason);
    }
}

#[test]
fn rclone_splits_each_file_that_exceeds_the_part_size() {
    let volume_dir = tempfile::tempdir().unwrap();
    let cache_prefix = volume_dir.path().join("write-back").display().to_string();
    let options = to_owned_options(&[("part_size", "6MiB")]);
    let request = MountRequest { cache_prefix, ..mount_request("s3", "sets", &options) };
    let client = find_client("s3", rclone::PROGRAM);
    assert!((client.build_invocation)(&request, VolumeDirectory::new(volume_dir.path())).is_ok());
    let config = std::fs::read_to_string(volume_dir.path().join("credentials")).unwrap();
    assert!(config.contains("chunk_size = 6M\nupload_cutoff = 6M\n"), "{config}");
}

#[test]
fn bucket_options_reach_every_client_and_s3fs_keeps_its_default_retries() {
    let command_lines = |request: &MountRequest| -> Vec<String> {
        build_invocations(request).iter().map(|invocation| invocation.args.join(" ")).collect()
    };
    let tuned_options = to_owned_options(&[("cache_time", "1h"), ("part_size", "1GiB")]);
    let [mount_s3, s3fs, rclone] = &command_lines(&mount_request("s3", "sets", &tuned_options))[..]
    else {
        panic!("s3 has three clients");
    };
    assert!(mount_s3.contains("--metadata-ttl=3600"), "{mount_s3}");
    assert!(s3fs.contains("stat_cache_expire=3600,multipart_size=1024"), "{s3fs}");
    assert!(!s3fs.contains("retries"), "{s3fs}");
    assert!(rclone.contains("--dir-cache-time=3600s"), "{rclone}");
    let gcsfuse = &command_lines(&mount_request("gcs", "sets", &tuned_options))[0];
    assert!(gcsfuse.contains("cache-ttl-secs=3600"));
    // rclone is the last client of each of these kinds, so `pop` returns its command line.
    for (kind, source) in [("azure-blob", "corpus/sets"), ("gcs", "sets"), ("s3", "sets")] {
        let mut request = mount_request(kind, source, &[]);
        assert!(command_lines(&request).pop().unwrap().contains("--dir-cache-time=8s"));
        request.spec.read_only = true;
        assert!(command_lines(&request).pop().unwrap().contains("--dir-cache-time=300s"));
    }
}

#[test]
fn an_old_rclone_is_refused_for_an_azure_key_with_a_custom_endpoint() {
    let endpoint_option =
        to_owned_options(&[("endpoint", "http://127.0.0.1:10000/devstoreaccount1")]);
    // Returns an error if the version is refused, and otherwise its known defect, if any. A secret
    // is either an account key in Base64, or a SAS token (`sv=...`).
    let check_version = |version: &str, secret: &str| {
        let request = mount_request("azure-blob", "devstoreaccount1/sets", &endpoint_option);
        let request = MountRequest { credentials: Some(secret.into()), ..request };
        let rclone_invocation = build_invocations(&request).pop().unwrap();
        rclone::check_version(version, &rclone_invocation)
    };
    assert!(
        check_version("v1.60.1-DEV", "d3Jvbmc=").unwrap_err().reason.contains("needs a SAS token")
    );
    assert_eq!(check_version("v1.73.0", "d3Jvbmc=").unwrap(), None);
    assert_eq!(check_version("v1.60.1", "sv=1&sig=AAAA").unwrap(), None);
    assert!(
        check_version("v1.60.1-DEV", "sv=1&sig=AAAA").unwrap().unwrap().contains("shutil.copy2")
    );
}

#[test]
fn only_clients_that_reread_their_secret_can_be_reloaded() {
    const SAS_TOKEN: &str = "sv=1&sig=AAAA";
    let reloadable_clients = |old_secret: &str, new_secret: &str| {
        let mut clients = Vec::new();
        for (kind, source, options) in VALID_VOLUMES {
            for client in find_kind(kind).unwrap().clients {
                let request = mount_request(kind, source, &to_owned_options(options));
                let request = MountRequest { credentials: Some(old_secret.into()), ..request };
                let prepared_client = PreparedClient {
                    client,
                    invocation: Invocation::default(),
                    known_defect: None,
                };
                let unused_pid = 0;
                let reload_method = find_reload_method(
                    &prepared_client.to_record(&request, unused_pid),
                    new_secret,
                );
                clients.extend(reload_method.map(|_| format!("{kind}/{}", client.program)));
            }
        }
        clients.join(" ")
    };
    // The entries are `KIND/PROGRAM`. The kind `custom` has no fixed program.
    let always_reloadable = "custom/ s3/mount-s3 s3/rclone ssh/sshfs";
    assert_eq!(reloadable_clients(SAS_TOKEN, "a:b"), always_reloadable);
    assert_eq!(reloadable_clients("a:b", SAS_TOKEN), always_reloadable);
    assert_eq!(
        reloadable_clients(SAS_TOKEN, SAS_TOKEN),
        format!("azure-blob/blobfuse2 {always_reloadable}")
    );
}

#[test]
fn a_volume_check_distinguishes_rejected_credentials_an_outage_and_throttling() {
    assert_eq!(
        rclone::describe_check_failure("ERROR : InvalidAccessKeyId"),
        "refuses its credentials"
    );
    assert_eq!(rclone::describe_check_failure("dial tcp: connection refused"), "does not answer");
    assert!(rclone::is_throttled("SlowDown: Please reduce your request rate"));
}
