//! Buckets of S3 and compatible servers, mounted with `mount-s3`, `s3fs` or `rclone`, in that order
//! of preference. `mount-s3` is used only for read-only mounts.

use super::{
    Blame, Invocation, MountClient, MountableKind, cache, configured_cache_time_s, explain_output,
    owner_options, split_credentials, volume_option,
};
use super::{mount_args_with_source, rclone, run_server_check};
use crate::mounts::MountRequest;
use crate::mounts::bind::MountFailure;
use crate::mounts::client_log::CLIENT_LOG_FILE;
use crate::mounts::client_record::ClientRecord;
use crate::mounts::volume::VolumeDirectory;
use serde_json::Value;
use yard_common::spec::volume::bucket;

pub(super) static MOUNTABLE_KIND: MountableKind = MountableKind {
    name: "s3",
    needs_mount_per_user: true,
    // Some error patterns omit their first letter, so that they match whether or not it is
    // capitalized.
    clients: &[
        MountClient {
            program: MOUNT_S3_PROGRAM,
            package: "mount-s3",
            needs_one_of_files: &[],
            // `mount-s3` can neither modify nor rename existing files.
            supports_writes: false,
            may_stay_in_foreground: true,
            build_invocation: mount_s3_invocation,
            known_errors: &[
                ("does not exist", Blame::Volume, "there is no such bucket"),
                (
                    "orbidden",
                    Blame::Volume,
                    "the key in the secret is wrong, or cannot list the bucket",
                ),
                ("onnection refused", Blame::Node, "no S3 server is listening at that address"),
            ],
        },
        MountClient {
            program: "s3fs",
            package: "s3fs",
            needs_one_of_files: &[],
            supports_writes: true,
            // In the background, s3fs would not report a wrong key.
            may_stay_in_foreground: true,
            build_invocation: s3fs_invocation,
            known_errors: &[
                ("nvalid credentials", Blame::Volume, "the server rejected the key in the secret"),
                ("ucket or key not found", Blame::Volume, "there is no such bucket"),
                ("response code 407", Blame::Node, "the proxy rejected this node's credentials"),
                // s3fs does not log the status with which a proxy refuses an HTTPS tunnel.
                (
                    "CURLE_RECV_ERROR",
                    Blame::Node,
                    "the server or a proxy refused the connection: if the node uses a proxy, check \
                     its credentials in volumes.proxy of agent.toml",
                ),
                ("nable to connect", Blame::Node, "no S3 server responds at that address"),
            ],
        },
        rclone::mount_client(rclone_invocation),
    ],
};

/// The program of Mountpoint for Amazon S3.
pub(super) const MOUNT_S3_PROGRAM: &str = "mount-s3";
const SECRET_FORMAT: &str = "KEY_ID:SECRET_KEY";
/// How long s3fs caches file attributes, unless the volume sets `cache_time`.
const S3FS_CACHE_TIME_S: u32 = 10;

/// The file from which rclone gets its S3 access key, through [`CREDENTIAL_PROCESS_SCRIPT`].
const KEY_FILE: &str = "key";
/// The environment variable that holds the path of [`KEY_FILE`].
const KEY_FILE_VARIABLE: &str = "VOLUME_KEY_FILE";
/// The script that the AWS setting `credential_process` makes rclone run. It prints credentials as
/// a JSON object: it generates the start of the object, and copies the rest from [`KEY_FILE`]. The
/// credentials expire in 5 seconds, so rclone soon runs the script again and gets any new key.
const CREDENTIAL_PROCESS_SCRIPT: &str = r#"printf '{"Version": 1, "Expiration": "%s", ' \
    "$(date -u -d '+5 seconds' +%Y-%m-%dT%H:%M:%SZ)"
cat "$VOLUME_KEY_FILE"
"#;

/// Parses the volume's secret into the key id and the secret key; `None` for a public bucket.
fn parse_access_key(request: &MountRequest) -> Result<Option<(&str, &str)>, MountFailure> {
    request
        .credentials
        .as_deref()
        .map(|secret| split_credentials(secret, SECRET_FORMAT))
        .transpose()
}

fn mount_s3_invocation(
    request: &MountRequest,
    volume_dir: VolumeDirectory<'_>,
) -> Result<Invocation, MountFailure> {
    let (bucket, directory) = match request.spec.source.split_once('/') {
        Some((bucket, directory)) => (bucket, Some(directory)),
        None => (&*request.spec.source, None),
    };
    let fixed_args = ["--foreground", "--read-only", "--allow-other", "--file-mode=0500"];
    let mut args =
        vec![bucket.to_string(), volume_dir.mount_point().to_string_lossy().into_owned()];
    args.extend(fixed_args.map(String::from));
    args.push("--dir-mode=0500".into());
    args.extend(owner_options(request).into_iter().map(|option| format!("--{option}")));
    args.extend(directory.map(|prefix| format!("--prefix={}/", prefix.trim_end_matches('/'))));
    if let Some(endpoint) = volume_option(request, "endpoint") {
        args.extend([format!("--endpoint-url={endpoint}"), "--force-path-style".into()]);
    }
    args.extend(volume_option(request, "region").map(|region| format!("--region={region}")));
    let mut variables = vec![("AWS_CONFIG_FILE".into(), "/dev/null".into())];
    args.extend(
        configured_cache_time_s(request).map(|seconds| format!("--metadata-ttl={seconds}")),
    );
    match write_mount_s3_credentials(request, volume_dir)? {
        Some(path) => variables.push(("AWS_SHARED_CREDENTIALS_FILE".into(), path)),
        None => args.push("--no-sign-request".into()),
    }
    Ok(Invocation { args, variables, ..Invocation::default() })
}

/// Writes the credentials file of `mount-s3`, and returns its path; `None` for a public bucket.
pub(super) fn write_mount_s3_credentials(
    request: &MountRequest,
    volume_dir: VolumeDirectory<'_>,
) -> Result<Option<String>, MountFailure> {
    let Some((key_id, secret_key)) = parse_access_key(request)? else { return Ok(None) };
    let text =
        format!("[default]\naws_access_key_id={key_id}\naws_secret_access_key={secret_key}\n");
    Ok(Some(volume_dir.replace_file("credentials", text)?))
}

fn part_size_mib(request: &MountRequest) -> Option<u64> {
    volume_option(request, bucket::PART_SIZE_OPTION).and_then(bucket::parse_part_size_mib)
}

/// Builds the invocation of s3fs, which uploads a file when it is closed. So other nodes see the
/// file as soon as `close` returns.
fn s3fs_invocation(
    request: &MountRequest,
    volume_dir: VolumeDirectory<'_>,
) -> Result<Invocation, MountFailure> {
    let mut options = owner_options(request);
    let fixed_options = [
        "allow_other",
        "umask=0077",
        // By default s3fs does not log failed uploads.
        "dbglevel=err",
        "connect_timeout=20",
        "readwrite_timeout=30",
    ];
    options.extend(fixed_options.map(String::from));
    let ttl_s = configured_cache_time_s(request).unwrap_or(S3FS_CACHE_TIME_S);
    options.push(format!("stat_cache_expire={ttl_s}"));
    options.extend(part_size_mib(request).map(|mib| format!("multipart_size={mib}")));
    options.push(format!("tmpdir={}", cache::create(request, volume_dir)?));
    match parse_access_key(request)? {
        Some((key_id, secret_key)) => {
            let path = volume_dir.write_file("credentials", &format!("{key_id}:{secret_key}\n"))?;
            options.push(format!("passwd_file={path}"));
        }
        None => options.push("public_bucket=1".into()),
    }
    if let Some(endpoint) = volume_option(request, "endpoint") {
        options.extend([format!("url={endpoint}"), "use_path_request_style".into()]);
    }
    // s3fs calls the region `endpoint`.
    options.extend(volume_option(request, "region").map(|region| format!("endpoint={region}")));
    // s3fs expects `BUCKET:/DIRECTORY`.
    let source = request.spec.source.replacen('/', ":/", 1);
    let mut args = mount_args_with_source(source, request, volume_dir, options);
    args.push("-f".into());
    // Name the log file explicitly. s3fs flushes each line to a log file, but buffers its standard
    // output until it exits.
    let variables = vec![(
        "S3FS_LOGFILE".into(),
        volume_dir.file_path(CLIENT_LOG_FILE).to_string_lossy().into_owned(),
    )];
    Ok(Invocation { args, variables, ..Invocation::default() })
}

fn rclone_invocation(
    request: &MountRequest,
    volume_dir: VolumeDirectory<'_>,
) -> Result<Invocation, MountFailure> {
    let endpoint = volume_option(request, "endpoint");
    let region = volume_option(request, "region");
    let provider = if endpoint.is_some() { "Other" } else { "AWS" };
    let access_key = parse_access_key(request)?;
    let mut remote_config = vec![
        ("type", "s3"),
        ("provider", provider),
        ("env_auth", if access_key.is_some() { "true" } else { "false" }),
        ("no_check_bucket", "true"),
    ];
    let chunk_size = part_size_mib(request).map(|mib| format!("{mib}M"));
    // Set the cutoff too: by default, rclone uploads a file of up to 200 MiB in one request.
    let size_settings =
        chunk_size.as_deref().map(|size| [("chunk_size", size), ("upload_cutoff", size)]);
    remote_config.extend(size_settings.into_iter().flatten());
    remote_config.extend(
        endpoint.into_iter().flat_map(|url| [("endpoint", url), ("force_path_style", "true")]),
    );
    remote_config.extend(region.map(|region| ("region", region)));
    let mut invocation =
        rclone::build_rclone_invocation(request, volume_dir, &remote_config, &request.spec.source)?;
    if let Some(access_key) = access_key {
        let script_path = volume_dir.write_file("key.sh", CREDENTIAL_PROCESS_SCRIPT)?;
        let profile = format!("[default]\ncredential_process = /bin/sh {script_path}\n");
        invocation.variables = vec![
            ("AWS_CONFIG_FILE".into(), volume_dir.write_file("profile", &profile)?),
            // Root's own credentials would otherwise take precedence.
            ("AWS_SHARED_CREDENTIALS_FILE".into(), "/dev/null".into()),
            (
                KEY_FILE_VARIABLE.into(),
                volume_dir.replace_file(KEY_FILE, key_json_fields(access_key))?,
            ),
        ];
    }
    Ok(invocation)
}

/// Passes a new key to the running rclone, unless the server rejects the key: a typo must not break
/// running jobs.
pub(super) fn update_rclone_key(
    record: &ClientRecord,
    request: &MountRequest,
    volume_dir: VolumeDirectory<'_>,
) -> Result<(), MountFailure> {
    let Some((access_key, check_args)) =
        parse_access_key(request)?.zip(record.server_check_args.as_ref())
    else {
        return Ok(());
    };
    // Check the new key first, from a separate file. The appended `KEY_FILE_VARIABLE` overrides the
    // one in `record.variables`, so that the credential script reads that file.
    let mut variables = record.variables.clone();
    variables.push((
        KEY_FILE_VARIABLE.into(),
        volume_dir.replace_file("key.new", key_json_fields(access_key))?,
    ));
    run_server_check(rclone::PROGRAM, check_args, &variables)
        .map_err(|output| explain_output(rclone::PROGRAM, rclone::KNOWN_ERRORS, &output))?;
    volume_dir.replace_file(KEY_FILE, key_json_fields(access_key))?;
    Ok(())
}

/// Formats an access key as the end of the JSON object that [`CREDENTIAL_PROCESS_SCRIPT`] prints.
fn key_json_fields((key_id, secret_key): (&str, &str)) -> String {
    format!(
        "\"AccessKeyId\": {}, \"SecretAccessKey\": {}}}\n",
        Value::from(key_id),
        Value::from(secret_key)
    )
}
