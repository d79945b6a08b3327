//! Finds the backup that `--restore` names.

use crate::Error;
use crate::host::HostState;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// The argument that selects the newest scheduled backup.
pub(super) const LATEST: &str = "latest";

/// Where a backup is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Local(PathBuf),
    OnHost {
        host_index: usize,
        path: String,
    },
    /// The URL of one backup, or that of the cluster's bucket for its newest backup.
    Bucket(String),
}

impl Source {
    /// Parses any argument except [`LATEST`].
    pub(super) fn parse(text: &str, states: &[HostState]) -> Result<Source, Error> {
        if text.contains("://") {
            return Ok(Source::Bucket(text.into()));
        }
        let Some((host, path)) = text.split_once(":/").filter(|(host, _)| !host.contains('/'))
        else {
            return Ok(Source::Local(text.into()));
        };
        let name = host.rsplit('@').next().unwrap_or(host).trim_matches(['[', ']']);
        let is_named = |state: &HostState| {
            [host, name].contains(&state.display_name()) || state.host.ssh.host == name
        };
        match states.iter().position(is_named) {
            Some(host_index) => Ok(Source::OnHost { host_index, path: format!("/{path}") }),
            None => Err(Error::failed(
                format!("cannot read the backup {text}: {host} is not a host of the cluster file"),
                "copy the backup to this computer, and pass its path",
            )),
        }
    }

    pub(super) fn describe(&self, states: &[HostState]) -> String {
        match self {
            Source::Local(path) => path.display().to_string(),
            Source::OnHost { host_index, path } => {
                format!("{}:{path}", states[*host_index].display_name())
            }
            Source::Bucket(url) => url.clone(),
        }
    }
}

/// Chooses the newest of the scheduled backups, whose paths are listed by host and end in
/// `CLUSTER-TIME.backup.age`. `cluster_id` is the cluster of the surviving daemons, if any.
pub(super) fn choose_latest(
    listings: &[String],
    directory: &str,
    cluster_id: Option<&str>,
) -> Result<Source, Error> {
    let mut backups = Vec::new();
    for (host_index, listing) in listings.iter().enumerate() {
        for path in listing.lines() {
            let name = path.rsplit('/').next().and_then(|name| name.strip_suffix(".backup.age"));
            let Some((id, time)) = name.and_then(|name| name.split_once('-')) else { continue };
            let is_scheduled = id.bytes().all(|byte| byte.is_ascii_hexdigit())
                && time.len() == "20260131T235959Z".len();
            if is_scheduled && cluster_id.is_none_or(|cluster_id| cluster_id == id) {
                backups.push((time, id, host_index, path));
            }
        }
    }
    let cluster_ids: BTreeSet<&str> = backups.iter().map(|(_, id, ..)| *id).collect();
    if cluster_ids.len() > 1 {
        let ids = Vec::from_iter(cluster_ids).join(", ");
        let message = format!("the hosts have backups of several clusters: {ids}");
        return Err(Error::failed(message, format!("name one: --restore HOST:{directory}/FILE")));
    }
    let (_, _, host_index, path) = backups.into_iter().max().ok_or_else(|| {
        Error::failed(
            format!(
                "cannot find a backup: the coordinators have no `bucket.url`, and no host of the \
                 file has a scheduled backup of this cluster in {directory}"
            ),
            "add the bucket or that host to the file; or pass a backup's path instead of `latest`",
        )
    })?;
    Ok(Source::OnHost { host_index, path: path.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_argument_is_a_url_a_path_on_a_listed_host_or_a_local_path() {
        let mut state = HostState::default();
        state.host.display_name = "n1".into();
        state.host.ssh.host = "n1.lab".into();
        let parse = |text: &str| Source::parse(text, std::slice::from_ref(&state));
        let on_host = Source::OnHost { host_index: 0, path: "/b/x y".into() };
        for text in ["n1:/b/x y", "ubuntu@n1.lab:/b/x y"] {
            assert_eq!(parse(text).unwrap(), on_host);
        }
        assert_eq!(parse("s3://b/p").unwrap(), Source::Bucket("s3://b/p".into()));
        for text in ["./latest", "yard-12:00.backup", "./n1:/x"] {
            assert_eq!(parse(text).unwrap(), Source::Local(text.into()));
        }
        assert!(parse("n2:/x").unwrap_err().message.contains("n2 is not a host"));
    }

    #[test]
    fn the_latest_backup_is_the_newest_of_the_surviving_cluster_on_any_host() {
        let listings = [
            "/b/aa-20270103T090000Z.backup.age\n/b/bb-20270104T000000Z.backup.age\n".to_string(),
            "/b/aa-20270103T100000Z.backup.age\n/b/aa-mine.backup.age\n".to_string(),
        ];
        let path = "/b/aa-20270103T100000Z.backup.age".into();
        let latest = choose_latest(&listings, "/b", Some("aa")).unwrap();
        assert_eq!(latest, Source::OnHost { host_index: 1, path });
        assert!(choose_latest(&listings, "/b", None).unwrap_err().message.ends_with("aa, bb"));
        assert!(
            choose_latest(&listings, "/b", Some("cc")).unwrap_err().message.contains("cannot find")
        );
    }
}
