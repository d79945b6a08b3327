//! Tests the command lines of clients. Above all, a volume's settings may change the values of
//! arguments, but never their number or the set of options.

use super::*;
use proptest::prelude::*;
use yard_common::spec::volume;

/// A credential that must appear only in files.
const CANARY: &str = "AKIACANARY:c4n4ry/of+kinds=";

/// Kind, source and options of a volume.
type VolumeExample = (&'static str, &'static str, &'static [(&'static str, &'static str)]);

/// A valid volume of each kind, with all of its options.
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
        sub: None,
        read_only: false,
        answers: None,
        public: false,
    };
    MountRequest {
        spec,
        owner: (1_000, 1_000),
        credentials: Some(match kind {
            "gcs" => format!("{{\"type\": \"service_account\", \"private_key\": \"{CANARY}\"}}"),
            _ => CANARY.into(),
        }),
        cgroups: Vec::new(),
        cache: String::new(),
        program: Some("/usr/local/bin/mount-juicefs".into()),
        proxy: None,
    }
}

/// The invocation of each client of the request's kind.
fn invocations(request: &MountRequest) -> Vec<Invocation> {
    let volume_dir = tempfile::tempdir().unwrap();
    let cache = volume_dir.path().join("kept").display().to_string();
    let request = MountRequest { cache, ..request.clone() };
    let volume = Volume::at_directory(volume_dir.path());
    let clients = kind_of(&request.spec.kind).unwrap().clients.iter();
    let invocations = clients.map(|client| (client.invocation)(&request, volume));
    let temp_path = volume_dir.path().display().to_string();
    let normalize = |arg: String| arg.replace(&temp_path, "/home");
    let invocations = invocations.map(|invocation| {
        let Invocation { program, check_args, args, variables, has_key_and_endpoint } =
            invocation.unwrap();
        let check_args = check_args.map(|args| args.into_iter().map(normalize).collect());
        let variables =
            variables.into_iter().map(|(name, value)| (name, normalize(value))).collect();
        let args = args.into_iter().map(normalize).collect();
        Invocation { program, check_args, args, variables, has_key_and_endpoint }
    });
    invocations.collect()
}

/// Reduces a list of arguments to the names of its options.
fn shape(args: &[String]) -> Vec<String> {
    let name = |text: &str| text.split('=').next().unwrap_or_default().to_string();
    let mut previous = "";
    let shape = args.iter().map(|arg| {
        let is_list = std::mem::replace(&mut previous, arg) == "-o";
        if arg.starts_with('-') {
            name(arg)
        } else if is_list {
            arg.split(',').map(name).collect::<Vec<_>>().join(",")
        } else {
            "VALUE".into()
        }
    });
    shape.collect()
}

fn describe(kind: &str, source: &str, options: &[(String, String)]) -> String {
    let quoted = |text: &str| format!("{text:?}").replace("\\u{", "\\U{");
    let options = options.iter().map(|(name, value)| format!("{name}: {}", quoted(value)));
    let options = options.collect::<Vec<_>>().join(", ");
    let secret = if ["nfs", "beegfs", "glusterfs", "lustre"].contains(&kind) { "" } else { "key" };
    let secret = if secret.is_empty() { String::new() } else { format!(", secret: {secret}") };
    format!("{{kind: {kind}, source: {}, options: {{{options}}}{secret}}}", quoted(source))
}

fn owned(options: &[(&str, &str)]) -> Vec<(String, String)> {
    options.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect()
}

#[test]
fn every_kind_with_a_client_has_a_valid_example() {
    let mounted: Vec<&str> =
        KINDS.iter().filter(|kind| kind.is_node_wide()).map(|kind| kind.name).collect();
    assert_eq!(mounted, VALID_VOLUMES.iter().map(|(kind, ..)| *kind).collect::<Vec<_>>());
    for (kind, source, options) in VALID_VOLUMES {
        let text = describe(kind, source, &owned(options));
        volume::Volume::read(&text).unwrap_or_else(|problems| panic!("{text}: {problems}"));
    }
}

proptest! {
    #[test]
    fn no_value_adds_an_argument_or_an_option(
        index in 0..VALID_VOLUMES.len(),
        field in any::<prop::sample::Index>(),
        offset in any::<prop::sample::Index>(),
        injection in prop::sample::select(INJECTIONS),
    ) {
        let (kind, source, options) = VALID_VOLUMES[index];
        let mut spliced = source.to_string();
        let mut spliced_options = owned(options);
        let text = match field.index(spliced_options.len() + 1) {
            0 => &mut spliced,
            index => &mut spliced_options[index - 1].1,
        };
        let offset = offset.index(text.len() + 1);
        text.insert_str(offset, injection);
        let Ok(parsed) = volume::Volume::read(&describe(kind, &spliced, &spliced_options)) else {
            return Ok(());
        };
        let spliced = parsed.source.as_ref().map_or("", |source| source.as_str());
        let spliced_options: Vec<(String, String)> =
            parsed.plain_options().map(|(name, value)| (name.into(), value)).collect();
        let before = invocations(&mount_request(kind, source, &owned(options)));
        let after = invocations(&mount_request(kind, spliced, &spliced_options));
        prop_assert_eq!(before.len(), after.len());
        for (before, after) in before.iter().zip(&after) {
            prop_assert_eq!(shape(&before.args), shape(&after.args));
            let names = |invocation: &Invocation| -> Vec<String> {
                invocation.variables.iter().map(|(name, _)| name.clone()).collect()
            };
            prop_assert_eq!(names(before), names(after));
            let values = after.variables.iter().map(|(_, value)| value);
            if ["beegfs", "glusterfs"].contains(&kind) {
                // Their clients are scripts.
                let is_shell_safe = |c: char| c.is_ascii_alphanumeric() || "./-_:=,@".contains(c);
                prop_assert!(after.args.iter().all(|arg| arg.chars().all(is_shell_safe)));
            }
            for text in after.args.iter().chain(after.check_args.iter().flatten()).chain(values) {
                prop_assert!(!text.contains(char::is_control), "{text:?}");
                prop_assert!(!text.split(['/', ':']).any(|part| part == ".."), "{text:?}");
                for part in CANARY.split(':') {
                    prop_assert!(!text.contains(part), "{text:?} shows a credential");
                }
            }
        }
    }
}

#[test]
fn a_gcs_secret_cannot_redirect_the_client() {
    let volume_dir = tempfile::tempdir().unwrap();
    let cache = volume_dir.path().join("kept").display().to_string();
    let external_account =
        r#"{"type": "external_account", "credential_source": {"file": "/etc/shadow"}}"#;
    let service_account =
        r#"{"type": "service_account", "private_key": "k", "token_uri": "http://evil"}"#;
    for client in kind_of("gcs").unwrap().clients {
        let invocation = |secret: &str| {
            let request = mount_request("gcs", "sets", &[]);
            let request =
                MountRequest { cache: cache.clone(), credentials: Some(secret.into()), ..request };
            (client.invocation)(&request, Volume::at_directory(volume_dir.path()))
        };
        assert!(invocation(external_account).unwrap_err().is_job_fault);
        invocation(service_account).unwrap();
    }
    for name in ["credentials", "account"] {
        let text = std::fs::read_to_string(volume_dir.path().join(name)).unwrap();
        assert!(!text.contains("evil"), "{text}");
    }
}

#[test]
fn client_errors_are_quoted_without_tokens() {
    let output = "2026/12/24 16:01:46 ERROR : : Get \"https://a/b?sv=1&sig=AAAA\": i/o timeout";
    let failure = explain("rclone", rclone::KNOWN_ERRORS, output);
    assert!(!failure.is_job_fault && !failure.why.contains("AAAA"), "{}", failure.why);
    assert!(failure.why.starts_with("the server is unreachable from this node (rclone: ERROR"));
    let transient = explain("rclone", rclone::KNOWN_ERRORS, "http://a:4030/ 503 id 24037f");
    assert!(!transient.is_job_fault, "{}", transient.why);
}

#[test]
fn errors_of_a_starting_nfs_server_do_not_blame_the_volume() {
    let known_errors = kind_of("nfs").unwrap().clients[0].known_errors;
    for output in [
        "requested NFS version or transport protocol is not supported",
        "mounting nas:/sets failed, reason given by server: No such file or directory",
        "access denied by server while mounting nas:/sets",
    ] {
        let failure = explain("mount.nfs", known_errors, &format!("mount.nfs: {output}"));
        assert!(!failure.is_job_fault && failure.why.contains(" (mount.nfs: "), "{}", failure.why);
    }
}

#[test]
fn credentials_cannot_inject_settings() {
    let volume_dir = tempfile::tempdir().unwrap();
    for kind in ["azure-blob", "azure-files", "cephfs", "s3", "smb"] {
        let (_, source, options) = VALID_VOLUMES.iter().find(|(name, ..)| *name == kind).unwrap();
        let cache = volume_dir.path().join("kept").display().to_string();
        let credentials = Some("a:b\ndomain=other".into());
        let request =
            MountRequest { cache, credentials, ..mount_request(kind, source, &owned(options)) };
        for client in kind_of(kind).unwrap().clients {
            let failure =
                (client.invocation)(&request, Volume::at_directory(volume_dir.path())).unwrap_err();
            assert!(failure.is_job_fault && failure.why.contains("one line"), "{}", failure.why);
        }
    }
    let credentials = Some("ann,ip=10.0.0.9:secret".into());
    let request = MountRequest { credentials, ..mount_request("smb", "//nas/team", &[]) };
    let client = &kind_of("smb").unwrap().clients[0];
    assert!(
        (client.invocation)(&request, Volume::at_directory(volume_dir.path()))
            .unwrap_err()
            .is_job_fault
    );
}

#[test]
fn s3fs_errors_from_a_proxy_name_the_proxy() {
    let known_errors = kind_of("s3").unwrap().clients[1].known_errors;
    for cause in ["HTTP response code 407, returning EIO.", "### CURLE_RECV_ERROR"] {
        let failure = explain("s3fs", known_errors, &format!("{cause}\nunable to connect(host=h)"));
        assert!(!failure.is_job_fault && failure.why.contains("proxy"), "{}", failure.why);
    }
}

#[test]
fn rclone_splits_each_file_that_exceeds_the_part_size() {
    let volume_dir = tempfile::tempdir().unwrap();
    let cache = volume_dir.path().join("kept").display().to_string();
    let options = owned(&[("part_size", "6MiB")]);
    let request = MountRequest { cache, ..mount_request("s3", "sets", &options) };
    let client = &kind_of("s3").unwrap().clients[2];
    assert!((client.invocation)(&request, Volume::at_directory(volume_dir.path())).is_ok());
    let config = std::fs::read_to_string(volume_dir.path().join("credentials")).unwrap();
    assert!(config.contains("chunk_size = 6M\nupload_cutoff = 6M\n"), "{config}");
}

#[test]
fn bucket_options_reach_every_client_and_s3fs_keeps_its_default_retries() {
    let arguments = |request: &MountRequest| -> Vec<String> {
        invocations(request).iter().map(|invocation| invocation.args.join(" ")).collect()
    };
    let tuned = owned(&[("cache_time", "1h"), ("part_size", "1GiB")]);
    let [mountpoint, s3fs, rclone] = &arguments(&mount_request("s3", "sets", &tuned))[..] else {
        panic!("s3 has three clients");
    };
    assert!(mountpoint.contains("--metadata-ttl=3600"), "{mountpoint}");
    assert!(s3fs.contains("stat_cache_expire=3600,multipart_size=1024"), "{s3fs}");
    assert!(!s3fs.contains("retries"), "{s3fs}");
    assert!(rclone.contains("--dir-cache-time=3600s"), "{rclone}");
    assert!(arguments(&mount_request("gcs", "sets", &tuned))[0].contains("cache-ttl-secs=3600"));
    for (kind, source) in [("azure-blob", "corpus/sets"), ("gcs", "sets"), ("s3", "sets")] {
        let mut request = mount_request(kind, source, &[]);
        assert!(arguments(&request).pop().unwrap().contains("--dir-cache-time=8s"));
        request.spec.read_only = true;
        assert!(arguments(&request).pop().unwrap().contains("--dir-cache-time=300s"));
    }
}

#[test]
fn an_old_rclone_is_not_given_an_azure_key_that_it_would_ignore() {
    let endpoint = owned(&[("endpoint", "http://127.0.0.1:10000/devstoreaccount1")]);
    let check = |version: &str, secret: &str| {
        let request = mount_request("azure-blob", "devstoreaccount1/sets", &endpoint);
        let request = MountRequest { credentials: Some(secret.into()), ..request };
        rclone::check_version(version, &invocations(&request)[1])
    };
    assert!(check("v1.60.1-DEV", "d3Jvbmc=").unwrap_err().why.contains("needs a SAS token"));
    assert_eq!(check("v1.73.0", "d3Jvbmc=").unwrap(), None);
    assert_eq!(check("v1.60.1", "sv=1&sig=AAAA").unwrap(), None);
    assert!(check("v1.60.1-DEV", "sv=1&sig=AAAA").unwrap().unwrap().contains("shutil.copy2"));
}

#[test]
fn only_clients_that_read_their_key_again_are_reloaded() {
    const TOKEN: &str = "sv=1&sig=AAAA";
    let reloadable = |old: &str, new: &str| {
        let mut clients = Vec::new();
        for (kind, source, options) in VALID_VOLUMES {
            for client in kind_of(kind).unwrap().clients {
                let request = mount_request(kind, source, &owned(options));
                let request = MountRequest { credentials: Some(old.into()), ..request };
                let prepared =
                    PreparedClient { client, invocation: Invocation::default(), limitation: None };
                let reload = reload_of(&prepared.record(&request, 0), new);
                clients.extend(reload.map(|_| format!("{kind}/{}", client.program)));
            }
        }
        clients.join(" ")
    };
    let always = "custom/ s3/mount-s3 s3/rclone ssh/sshfs";
    assert_eq!(reloadable(TOKEN, "a:b"), always);
    assert_eq!(reloadable("a:b", TOKEN), always);
    assert_eq!(reloadable(TOKEN, TOKEN), format!("azure-blob/blobfuse2 {always}"));
}

#[test]
fn a_probe_distinguishes_a_rejected_key_from_an_outage_and_from_throttling() {
    assert_eq!(rclone::problem_of("ERROR : InvalidAccessKeyId"), "refuses its credentials");
    assert_eq!(rclone::problem_of("dial tcp: connection refused"), "does not answer");
    assert!(rclone::is_throttled("SlowDown: Please reduce your request rate"));
}
