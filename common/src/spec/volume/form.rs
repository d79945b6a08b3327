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
pub(super) struct Form {
    /// The format as error messages describe it.
    pub(super) shown: &'static str,
    pub(super) fits: fn(&str) -> bool,
}

impl Form {
    /// Checks the value of an option.
    pub(super) fn check(&self, name: &str, value: &str) -> Result<(), Issue> {
        if (self.fits)(value) {
            Ok(())
        } else {
            let fix = format!("write {}", self.shown);
            Err(Issue::new(ErrorCode::UnknownValue, format!("this is not a valid {name}"), fix))
        }
    }
}

const fn form(shown: &'static str, fits: fn(&str) -> bool) -> Form {
    Form { shown, fits }
}

pub(super) static BUCKET: Form =
    form("BUCKET or BUCKET/DIRECTORY", |text| match text.split_once('/') {
        Some((bucket, directory)) => is_name(bucket) && is_below(directory),
        None => is_name(text),
    });
pub(super) static CACHE_TIME: Form =
    form("whole seconds from 1s to 30d, such as 1h", |text| bucket::cache_time_s(text).is_some());
pub(super) static CEPH_PATH: Form = form("MONITOR:/DIRECTORY", |text| {
    text.split_once(":/").is_some_and(|(monitor, path)| is_place(monitor) && is_rest(path))
});
pub(super) static CONTAINER: Form = form("ACCOUNT/CONTAINER", is_of_account);
pub(super) static COUNT_16: Form = form("1 to 16", is_count::<16>);
pub(super) static DIRECTORY: Form =
    form("an absolute path without ..", |text| AbsPath::parse(text).is_ok());
pub(super) static FLAG: Form = form("true or false", |text| ["true", "false"].contains(&text));
pub(super) static FILE: Form = form("an absolute path of letters, digits, ., - and _", |text| {
    text.strip_prefix('/').is_some_and(is_plain)
});
pub(super) static GLUSTER_VOLUME: Form =
    form("SERVER:/VOLUME or SERVER:/VOLUME/DIRECTORY", |text| {
        text.split_once(":/").is_some_and(|(host, volume)| is_name(host) && is_plain(volume))
    });
pub(super) static HOST: Form = form("a host name or an address", is_name);
pub(super) static HOST_KEY: Form =
    form("the two fields that `ssh-keyscan HOST` prints after the host name", |text| {
        text.split(' ').filter(|word| !word.is_empty()).count() == 2 && is_made_of(text, " +/=-.@")
    });
pub(super) static LOGIN_PATH: Form = form("USER@HOST:/DIRECTORY", |text| {
    let parts = text.split_once('@').and_then(|(user, rest)| Some((user, rest.split_once(':')?)));
    parts.is_some_and(|(user, (host, path))| {
        is_login(user) && is_name(host) && AbsPath::parse(path).is_ok()
    })
});
pub(super) static LUSTRE: Form = form("SERVER@tcp:/FILESYSTEM, of one or more servers", |text| {
    text.split_once(":/").is_some_and(|(servers, path)| {
        servers.split(':').all(|server| {
            let (host, network) = server.split_once('@').unwrap_or((server, "tcp"));
            is_name(host) && is_name(network)
        }) && is_below(path)
    })
});
pub(super) static NAME: Form = form("a name of letters, digits, ., - and _", is_login);
pub(super) static NFS_EXPORT: Form = form("SERVER:/EXPORT", |text| NfsExport::parse(text).is_ok());
pub(super) static NFS_VERSION: Form =
    form("3, 4.0, 4.1 or 4.2", |text| NfsVersion::parse(text).is_ok());
pub(super) static NODE_PATH: Form =
    form("NODE:/DIRECTORY, of letters, digits, ., - and _", |text| {
        // The path is written into the file server's configuration file, and passed as an argument
        // on the other nodes.
        let is_valid_component = |component: &str| !["", "."].contains(&component);
        text.split_once(":/").is_some_and(|(node, path)| {
            name::is_name(node) && is_plain(path) && path.split('/').all(is_valid_component)
        })
    });
pub(super) static NOTHING: Form = form("no source: the volume is in memory", str::is_empty);
pub(super) static PART_SIZE: Form =
    form("whole MiB from 5MiB to 5GiB", |text| bucket::part_size_mib(text).is_some());
pub(super) static PORT: Form = form("1 to 65535", is_count::<65_535>);
pub(super) static REGION: Form =
    form("a region such as eu-west-1", |text| !text.is_empty() && is_made_of(text, "-"));
pub(super) static S3_CLIENT: Form =
    form("rclone or s3fs", |text| ["rclone", "s3fs"].contains(&text));
pub(super) static SHARE: Form = form("ACCOUNT/SHARE", is_of_account);
pub(super) static SIZE: Form = form("an amount such as 8GiB", |text| text.parse::<Bytes>().is_ok());
pub(super) static SMB_SHARE: Form = form("//SERVER/SHARE", |text| {
    let parts = text.strip_prefix("//").and_then(|rest| rest.split_once('/'));
    parts.is_some_and(|(host, share)| is_name(host) && is_below(share))
});
pub(super) static SMB_VERSION: Form =
    form("2.1, 3.0, 3.0.2 or 3.1.1", |text| ["2.1", "3.0", "3.0.2", "3.1.1"].contains(&text));
pub(super) static TEXT: Form = form("a source that its program accepts, without ..", |text| {
    !text.is_empty() && !text.split('/').any(|part| part == "..")
});
pub(super) static URL: Form = form("https://HOST:PORT", |text| {
    let rest = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    let is_valid = |rest: &str| rest.starts_with(begins) && is_made_of(rest, ".:/-[]");
    rest.is_some_and(|rest| is_valid(rest) && !rest.contains(".."))
});

fn begins(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '['
}

/// Whether `text` is an integer from 1 to `MAX`. Exponents are rejected, because mount programs
/// receive the text unchanged and cannot parse them.
fn is_count<const MAX: u32>(text: &str) -> bool {
    !text.contains(['e', 'E']) && Count::<1, MAX>::parse(text).is_ok()
}

fn is_made_of(text: &str, extra_chars: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || extra_chars.contains(c))
}

/// Whether `text` is a valid name of a host, bucket, container or share.
fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric()) && is_made_of(text, ".-")
}

fn is_login(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_') && is_made_of(text, ".-_")
}

/// Whether `text` is a host, with or without a port.
fn is_place(text: &str) -> bool {
    let (host, port) = text.split_once(':').unwrap_or((text, "1"));
    is_name(host) && (PORT.fits)(port)
}

/// Whether `text` is a relative path without `..`.
fn is_below(text: &str) -> bool {
    RelPath::parse(text).is_ok()
}

/// Whether `text` is a relative path without `..` and without shell metacharacters. Some mount
/// programs are shell scripts.
fn is_plain(text: &str) -> bool {
    is_below(text) && is_made_of(text, "./-_")
}

/// Whether `text` is valid after the leading slash of an absolute path.
fn is_rest(text: &str) -> bool {
    text.is_empty() || is_below(text)
}

/// Whether `text` is `ACCOUNT/NAME`: an Azure storage account, and a container or share in it.
fn is_of_account(text: &str) -> bool {
    let parts = text.split_once('/');
    parts.is_some_and(|(account, name)| {
        !account.is_empty() && is_made_of(account, "") && is_name(name)
    })
}
