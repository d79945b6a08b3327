//! The valid formats of volume sources and options. The agent passes them to mount programs as
//! root, so a malformed value could inject another option or argument, or point outside the volume.

use super::bucket;
use crate::spec::problem::Issue;
use crate::spec::scalar::Count;
use crate::spec::storage::{NfsExport, NfsVersion};
use crate::spec::text::{AbsPath, RelPath};
use crate::spec::walk::Scalar;
use crate::{Bytes, ErrorCode, name};

/// The format of a source or of an option's value.
#[derive(Debug)]
pub(super) struct Format {
    /// The format as error messages describe it.
    pub(super) description: &'static str,
    /// Returns whether a text has this format.
    pub(super) matches: fn(&str) -> bool,
}

impl Format {
    /// Checks that `value` has this format. `option_name` is for the error message.
    pub(super) fn check(&self, option_name: &str, value: &str) -> Result<(), Issue> {
        if (self.matches)(value) {
            Ok(())
        } else {
            let fix = format!("write {}", self.description);
            Err(Issue::new(
                ErrorCode::UnknownValue,
                format!("this is not a valid {option_name}"),
                fix,
            ))
        }
    }
}

const fn new_format(description: &'static str, matches: fn(&str) -> bool) -> Format {
    Format { description, matches }
}

pub(super) static BUCKET: Format =
    new_format("BUCKET or BUCKET/DIRECTORY", |text| match text.split_once('/') {
        Some((bucket, directory)) => is_host_like_name(bucket) && is_relative_path(directory),
        None => is_host_like_name(text),
    });
pub(super) static CACHE_TIME: Format =
    new_format("whole seconds from 1s to 30d, such as 1h", |text| {
        bucket::parse_cache_time_s(text).is_some()
    });
pub(super) static CEPH_PATH: Format = new_format("MONITOR:/DIRECTORY", |text| {
    text.split_once(":/").is_some_and(|(monitor, path)| {
        is_host_with_optional_port(monitor) && is_empty_or_relative_path(path)
    })
});
pub(super) static AZURE_CONTAINER: Format = new_format("ACCOUNT/CONTAINER", is_account_and_name);
pub(super) static COUNT_UP_TO_16: Format = new_format("1 to 16", is_positive_integer_up_to::<16>);
pub(super) static ABSOLUTE_DIRECTORY: Format =
    new_format("an absolute path without ..", |text| AbsPath::parse(text).is_ok());
pub(super) static BOOLEAN: Format =
    new_format("true or false", |text| ["true", "false"].contains(&text));
pub(super) static SHELL_SAFE_FILE_PATH: Format =
    new_format("an absolute path of letters, digits, ., - and _", |text| {
        text.strip_prefix('/').is_some_and(is_shell_safe_path)
    });
pub(super) static GLUSTER_VOLUME: Format =
    new_format("SERVER:/VOLUME or SERVER:/VOLUME/DIRECTORY", |text| {
        text.split_once(":/")
            .is_some_and(|(host, volume)| is_host_like_name(host) && is_shell_safe_path(volume))
    });
pub(super) static HOST: Format = new_format("a host name or an address", is_host_like_name);
pub(super) static HOST_KEY: Format =
    new_format("the two fields that `ssh-keyscan HOST` prints after the host name", |text| {
        text.split(' ').filter(|word| !word.is_empty()).count() == 2
            && has_only_alphanumerics_and(text, " +/=-.@")
    });
pub(super) static SSH_PATH: Format = new_format("USER@HOST:/DIRECTORY", |text| {
    let parts = text.split_once('@').and_then(|(user, rest)| Some((user, rest.split_once(':')?)));
    parts.is_some_and(|(user, (host, path))| {
        is_simple_name(user) && is_host_like_name(host) && AbsPath::parse(path).is_ok()
    })
});
pub(super) static LUSTRE_PATH: Format =
    new_format("SERVER@tcp:/FILESYSTEM, of one or more servers", |text| {
        text.split_once(":/").is_some_and(|(servers, path)| {
            servers.split(':').all(|server| {
                let (host, network) = server.split_once('@').unwrap_or((server, "tcp"));
                is_host_like_name(host) && is_host_like_name(network)
            }) && is_relative_path(path)
        })
    });
pub(super) static SIMPLE_NAME: Format =
    new_format("a name of letters, digits, ., - and _", is_simple_name);
pub(super) static NFS_EXPORT: Format =
    new_format("SERVER:/EXPORT", |text| NfsExport::parse(text).is_ok());
pub(super) static NFS_VERSION: Format =
    new_format("3, 4.0, 4.1 or 4.2", |text| NfsVersion::parse(text).is_ok());
pub(super) static NODE_PATH: Format =
    new_format("NODE:/DIRECTORY, of letters, digits, ., - and _", |text| {
        // The path is written into the file server's configuration file, and passed as an argument
        // on the other nodes.
        let is_valid_component = |component: &str| !["", "."].contains(&component);
        text.split_once(":/").is_some_and(|(node, path)| {
            name::is_name(node)
                && is_shell_safe_path(path)
                && path.split('/').all(is_valid_component)
        })
    });
pub(super) static NO_SOURCE: Format =
    new_format("no source: the volume is in memory", str::is_empty);
pub(super) static PART_SIZE: Format =
    new_format("whole MiB from 5MiB to 5GiB", |text| bucket::parse_part_size_mib(text).is_some());
pub(super) static PORT: Format = new_format("1 to 65535", is_positive_integer_up_to::<65_535>);
pub(super) static REGION: Format = new_format("a region such as eu-west-1", |text| {
    !text.is_empty() && has_only_alphanumerics_and(text, "-")
});
pub(super) static S3_CLIENT: Format =
    new_format("rclone or s3fs", |text| ["rclone", "s3fs"].contains(&text));
pub(super) static AZURE_SHARE: Format = new_format("ACCOUNT/SHARE", is_account_and_name);
pub(super) static SIZE: Format =
    new_format("an amount such as 8GiB", |text| text.parse::<Bytes>().is_ok());
pub(super) static SMB_SHARE: Format = new_format("//SERVER/SHARE", |text| {
    let parts = text.strip_prefix("//").and_then(|rest| rest.split_once('/'));
    parts.is_some_and(|(host, share)| is_host_like_name(host) && is_relative_path(share))
});
pub(super) static SMB_VERSION: Format =
    new_format("2.1, 3.0, 3.0.2 or 3.1.1", |text| ["2.1", "3.0", "3.0.2", "3.1.1"].contains(&text));
pub(super) static CUSTOM_PROGRAM_ARGUMENT: Format =
    new_format("a source that its program accepts, without ..", |text| {
        !text.is_empty() && !text.split('/').any(|part| part == "..")
    });
pub(super) static URL: Format = new_format("https://HOST:PORT", |text| {
    let rest = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    let is_valid = |rest: &str| {
        rest.starts_with(can_start_url_host) && has_only_alphanumerics_and(rest, ".:/-[]")
    };
    rest.is_some_and(|rest| is_valid(rest) && !rest.contains(".."))
});

fn can_start_url_host(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '['
}

/// Whether `text` is an integer from 1 to `MAX`. Exponents are rejected, because mount programs
/// receive the text unchanged and cannot parse them.
fn is_positive_integer_up_to<const MAX: u32>(text: &str) -> bool {
    !text.contains(['e', 'E']) && Count::<1, MAX>::parse(text).is_ok()
}

fn has_only_alphanumerics_and(text: &str, extra_chars: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || extra_chars.contains(c))
}

/// Whether `text` has the syntax of a host name. Buckets, Azure containers and file shares use the
/// same syntax.
fn is_host_like_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric()) && has_only_alphanumerics_and(text, ".-")
}

/// Whether `text` is a valid name of a user or of a Ceph file system.
fn is_simple_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
        && has_only_alphanumerics_and(text, ".-_")
}

/// Whether `text` is a host, with or without a port.
fn is_host_with_optional_port(text: &str) -> bool {
    let placeholder_port = "1";
    let (host, port) = text.split_once(':').unwrap_or((text, placeholder_port));
    is_host_like_name(host) && (PORT.matches)(port)
}

/// Whether `text` is a relative path without `..`.
fn is_relative_path(text: &str) -> bool {
    RelPath::parse(text).is_ok()
}

/// Whether `text` is a relative path without `..` and without shell metacharacters. Some mount
/// programs are shell scripts.
fn is_shell_safe_path(text: &str) -> bool {
    is_relative_path(text) && has_only_alphanumerics_and(text, "./-_")
}

/// Whether `text` is empty, or a relative path without `..`. Such a text may follow the leading
/// slash of an absolute path.
fn is_empty_or_relative_path(text: &str) -> bool {
    text.is_empty() || is_relative_path(text)
}

/// Whether `text` is `ACCOUNT/NAME`: an Azure storage account, and a container or file share in it.
fn is_account_and_name(text: &str) -> bool {
    let parts = text.split_once('/');
    parts.is_some_and(|(account, name)| {
        !account.is_empty() && has_only_alphanumerics_and(account, "") && is_host_like_name(name)
    })
}
