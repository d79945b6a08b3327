//! Google Cloud Storage buckets, mounted with `gcsfuse` or `rclone`.

use super::{
    Blame, Invocation, MountClient, MountableKind, cache, configured_cache_time_s,
    definition_failure, owner_options, rclone, volume_option,
};
use crate::mounts::MountRequest;
use crate::mounts::bind::MountFailure;
use crate::mounts::volume::VolumeDirectory;
use serde_json::{Map, Value};

pub(super) static MOUNTABLE_KIND: MountableKind = MountableKind {
    name: "gcs",
    needs_mount_per_user: true,
    clients: &[
        MountClient {
            program: "gcsfuse",
            package: "gcsfuse",
            needs_one_of_files: rclone::FUSE_HELPERS,
            supports_writes: true,
            may_stay_in_foreground: true,
            build_invocation: gcsfuse_invocation,
            known_errors: &[
                ("bucket doesn't exist", Blame::Volume, "there is no such bucket"),
                ("invalid_grant", Blame::Volume, "the service account in the secret is not valid"),
                (
                    "Error 403",
                    Blame::Volume,
                    "the service account in the secret lacks the required permissions",
                ),
                ("Error 401", Blame::Volume, "the bucket is not public: give the volume a secret"),
                (
                    "unknown flag",
                    Blame::Node,
                    "gcsfuse on this node is too old: upgrade to 2.12 or later",
                ),
                ("connection refused", Blame::Node, "no server is listening at that address"),
            ],
        },
        rclone::mount_client(rclone_invocation),
    ],
};

/// How long gcsfuse caches metadata, unless the volume sets `cache_time`.
const GCSFUSE_CACHE_TIME_S: u32 = 5;
/// Google's OAuth token endpoint.
const TOKEN_URI: &str = "https://oauth2.googleapis.com/token";
/// The fields that are copied from a service account file.
const SERVICE_ACCOUNT_FIELDS: [&str; 6] =
    ["type", "project_id", "private_key_id", "private_key", "client_email", "client_id"];

/// Rebuilds the secret's service account file from known fields only. Other types of Google
/// credentials can refer to files and URLs, with which a user could make `gcsfuse` or `rclone` read
/// any file as root and send it anywhere.
fn sanitize_service_account(secret: &str) -> Result<String, MountFailure> {
    let original: Value = serde_json::from_str(secret).unwrap_or_default();
    if original["type"] != "service_account" {
        return Err(definition_failure("the volume's secret must be a service account JSON file"));
    }
    let present_fields = SERVICE_ACCOUNT_FIELDS.iter().filter(|name| original[**name].is_string());
    let mut sanitized: Map<String, Value> =
        present_fields.map(|name| (name.to_string(), original[*name].clone())).collect();
    sanitized.insert("token_uri".into(), TOKEN_URI.into());
    Ok(Value::Object(sanitized).to_string())
}

/// Builds the invocation of gcsfuse. With this client, a file is uploaded when the job closes it.
/// The credentials and the machine type are passed explicitly, since gcsfuse would otherwise query
/// the node's metadata service.
fn gcsfuse_invocation(
    request: &MountRequest,
    volume: VolumeDirectory<'_>,
) -> Result<Invocation, MountFailure> {
    let (bucket, directory) = match request.spec.source.split_once('/') {
        Some((bucket, directory)) => (bucket, Some(directory)),
        None => (&*request.spec.source, None),
    };
    let fixed_args = [
        "--foreground",
        "--machine-type=other",
        "--implicit-dirs",
        "--rename-dir-limit=200000",
        "--metadata-cache-negative-ttl-secs=0",
        "--file-mode=0700",
        "--dir-mode=0700",
        "--log-severity=error",
        "--log-format=text",
        "-o=allow_other",
    ];
    let mut args: Vec<String> = fixed_args.map(String::from).into();
    args.extend(owner_options(request).into_iter().map(|option| format!("--{option}")));
    let ttl_s = configured_cache_time_s(request).unwrap_or(GCSFUSE_CACHE_TIME_S);
    args.push(format!("--metadata-cache-ttl-secs={ttl_s}"));
    args.push(format!("--temp-dir={}", cache::create(request, volume)?));
    args.push(match &request.credentials {
        Some(secret) => {
            format!(
                "--key-file={}",
                volume.write_file("credentials", &sanitize_service_account(secret)?)?
            )
        }
        None => "--anonymous-access".into(),
    });
    args.extend(volume_option(request, "endpoint").map(|url| format!("--custom-endpoint={url}")));
    args.extend(directory.map(|directory| format!("--only-dir={directory}")));
    if request.spec.read_only {
        args.push("-o=ro".into());
    }
    args.extend([bucket.to_string(), volume.mount_point().to_string_lossy().into_owned()]);
    Ok(args.into())
}

fn rclone_invocation(
    request: &MountRequest,
    volume: VolumeDirectory<'_>,
) -> Result<Invocation, MountFailure> {
    let service_account_path = match &request.credentials {
        Some(secret) => Some(volume.write_file("account", &sanitize_service_account(secret)?)?),
        None => None,
    };
    // Use uniform bucket-level access, as Google recommends: objects have no ACLs.
    let mut remote_config = vec![
        ("type", "google cloud storage"),
        ("bucket_policy_only", "true"),
        ("no_check_bucket", "true"),
        ("env_auth", "false"),
    ];
    remote_config.push(match &service_account_path {
        Some(path) => ("service_account_file", path),
        None => ("anonymous", "true"),
    });
    remote_config.extend(volume_option(request, "endpoint").map(|url| ("endpoint", url)));
    rclone::build_rclone_invocation(request, volume, &remote_config, &request.spec.source)
}
