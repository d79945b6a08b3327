//! Azure Blob Storage containers, mounted with `blobfuse2` or `rclone`.

use super::{
    Blame, Invocation, MountClient, MountableKind, cache, configured_cache_time_s,
    definition_failure, owner_options, rclone, require_single_line, volume_option,
};
use crate::mounts::MountRequest;
use crate::mounts::bind::MountFailure;
use crate::mounts::client_record::ClientRecord;
use crate::mounts::volume::VolumeDirectory;

/// How the agent mounts volumes of the kind `azure-blob`.
pub(super) static MOUNTABLE_KIND: MountableKind = MountableKind {
    name: "azure-blob",
    needs_mount_per_user: true,
    clients: &[
        MountClient {
            program: BLOBFUSE_PROGRAM,
            package: "blobfuse2",
            needs_one_of_files: &[],
            supports_writes: true,
            may_stay_in_foreground: true,
            build_invocation: blobfuse_invocation,
            known_errors: &[
                ("AuthenticationFailed", Blame::Volume, "the key or token in the secret is wrong"),
                (
                    "AuthorizationFailure",
                    Blame::Volume,
                    "the token in the secret lacks the required permissions",
                ),
                ("ContainerNotFound", Blame::Volume, "the account has no such container"),
                (
                    "no such host",
                    Blame::Node,
                    "this node cannot resolve the storage account's host name",
                ),
                ("connection refused", Blame::Node, "no server is listening at that address"),
            ],
        },
        rclone::mount_client(rclone_invocation),
    ],
};

pub(super) const BLOBFUSE_PROGRAM: &str = "blobfuse2";

/// How long blobfuse2 caches file attributes, unless the volume sets `cache_time`.
const BLOBFUSE_CACHE_TIME_S: u32 = 5;

/// The account name and key of Azure's storage emulators, which are publicly documented.
const EMULATOR_CREDENTIALS: (&str, &str) = (
    "devstoreaccount1",
    "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw==",
);

/// The address of a container, and its credentials.
struct ContainerAccess<'a> {
    account: &'a str,
    container: &'a str,
    endpoint: String,
    /// The account key or a SAS token.
    secret: &'a str,
    is_sas_token: bool,
}

fn parse_container_access(request: &MountRequest) -> Result<ContainerAccess<'_>, MountFailure> {
    let parts = request.spec.source.split_once('/');
    let (account, container) =
        parts.ok_or_else(|| definition_failure("write ACCOUNT/CONTAINER"))?;
    let custom_endpoint = volume_option(request, "endpoint").map(str::to_string);
    let secret = request.credentials.as_deref().unwrap_or_default();
    let secret = require_single_line(secret)?.trim_start_matches('?');
    Ok(ContainerAccess {
        account,
        container,
        endpoint: custom_endpoint
            .unwrap_or_else(|| format!("https://{account}.blob.core.windows.net")),
        secret,
        is_sas_token: is_sas_token(secret),
    })
}

/// Whether a secret is a shared access signature (SAS) token rather than an account key. Finding
/// `sig=` is not enough, since a Base64 account key may end with those characters.
pub(super) fn is_sas_token(secret: &str) -> bool {
    secret.contains("sig=") && secret.contains('&')
}

/// Passes a new SAS token to a running blobfuse2, by rewriting its configuration file.
pub(super) fn update_blobfuse_token(
    _: &ClientRecord,
    request: &MountRequest,
    volume: VolumeDirectory<'_>,
) -> Result<(), MountFailure> {
    write_config(request, volume, &cache::path(volume)?).map(drop)
}

/// Writes the configuration of blobfuse2, and returns its path. It contains the secret, and so
/// serves as the volume's `credentials` file.
fn write_config(
    request: &MountRequest,
    volume: VolumeDirectory<'_>,
    cache_dir: &str,
) -> Result<String, MountFailure> {
    let ContainerAccess { account, container, endpoint, secret, is_sas_token } =
        parse_container_access(request)?;
    let auth_mode = if is_sas_token { "sas" } else { "key" };
    let secret_field = if is_sas_token { "sas" } else { "account-key" };
    let cache_time_s = configured_cache_time_s(request).unwrap_or(BLOBFUSE_CACHE_TIME_S);
    // YAML escapes a single quote by doubling it.
    let quoted = |text: &str| format!("'{}'", text.replace('\'', "''"));
    let config_yaml = format!(
        "components: [libfuse, file_cache, attr_cache, azstorage]\n\
         file_cache: {{path: {}, timeout-sec: 0}}\n\
         attr_cache: {{timeout-sec: {cache_time_s}}}\n\
         libfuse: {{kernel-list-cache-expiration-sec: 0}}\n\
         azstorage:\n  type: block\n  account-name: {}\n  container: {}\n  endpoint: {}\n  \
         mode: {auth_mode}\n  {secret_field}: {}\n",
        quoted(&format!("{cache_dir}/files")),
        quoted(account),
        quoted(container),
        quoted(&endpoint),
        quoted(secret),
    );
    Ok(volume.replace_file("credentials", config_yaml)?)
}

/// Builds the invocation of blobfuse2, which uploads a file when it is closed.
fn blobfuse_invocation(
    request: &MountRequest,
    volume: VolumeDirectory<'_>,
) -> Result<Invocation, MountFailure> {
    let cache_dir = cache::create(request, volume)?;
    let config_path = write_config(request, volume, &cache_dir)?;
    let mut args = vec![
        "mount".into(),
        volume.mount_point().to_string_lossy().into_owned(),
        format!("--config-file={config_path}"),
        format!("--default-working-dir={cache_dir}"),
    ];
    let fixed_args = ["--foreground=true", "--disable-version-check=true", "--log-type=silent"];
    args.extend(fixed_args.map(String::from));
    // Do not cache negative lookups: a job may be waiting for a file from another node.
    let fuse_options =
        ["allow_other", "umask=0077", "attr_timeout=5", "entry_timeout=5", "negative_timeout=0"];
    let options = fuse_options.map(String::from).into_iter().chain(owner_options(request));
    args.extend(options.flat_map(|option| ["-o".into(), option]));
    if request.spec.read_only {
        args.push("--read-only=true".into());
    }
    Ok(Invocation { args, variables: vec![("HOME".into(), cache_dir)], ..Invocation::default() })
}

fn rclone_invocation(
    request: &MountRequest,
    volume: VolumeDirectory<'_>,
) -> Result<Invocation, MountFailure> {
    let ContainerAccess { account, container, endpoint, secret, is_sas_token } =
        parse_container_access(request)?;
    let sas_url = format!("{endpoint}/{container}?{secret}");
    let mut remote_config = vec![("type", "azureblob"), ("no_check_container", "true")];
    // rclone's emulator mode works in all its versions, but ignores the key. So it is used only if
    // the secret is the emulator's published key.
    let is_emulated = (account, secret) == EMULATOR_CREDENTIALS;
    if is_sas_token {
        remote_config.push(("sas_url", &sas_url));
    } else if is_emulated {
        remote_config.push(("use_emulator", "true"));
    } else {
        remote_config.extend([("account", account), ("key", secret)]);
    }
    let custom_endpoint = volume_option(request, "endpoint").filter(|_| !is_sas_token);
    remote_config.extend(custom_endpoint.map(|url| ("endpoint", url)));
    let invocation = rclone::build_rclone_invocation(request, volume, &remote_config, container)?;
    Ok(Invocation {
        // Old versions of rclone do not support this combination; see `rclone::check_version`.
        has_azure_key_and_endpoint: custom_endpoint.is_some() && !is_emulated,
        ..invocation
    })
}
