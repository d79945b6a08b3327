//! The status of the volumes that are mounted on nodes, as text.

use super::report::Block;
use crate::text::{self, sanitize};
use std::fmt::Write;
use yard_proto::v1;

/// A line for each volume of a node. `now_wall_ms` is the time by the node's clock.
pub(super) fn volume_lines(mounts: &[v1::MountFacts], now_wall_ms: u64) -> String {
    let mut out = String::new();
    for mount in mounts {
        let size_bytes = mount.bytes;
        let status_suffix = match mount.problem.as_str() {
            "" if size_bytes == 0 => String::new(),
            "" => {
                format!(", {} of {} free", text::bytes(mount.free_bytes), text::bytes(size_bytes))
            }
            problem => format!(" {problem}, for {}", problem_duration(mount, now_wall_ms)),
        };
        let mut job_ids: Vec<u64> = mount.uses.iter().map(|mount_use| mount_use.job_id).collect();
        job_ids.sort_unstable();
        job_ids.dedup();
        let jobs_suffix = match job_ids[..] {
            [] => ", not in use".into(),
            [job_id] => format!(", job {job_id}"),
            _ => format!(", {} jobs", job_ids.len()),
        };
        let line = format!("volume  {} {}{status_suffix}{jobs_suffix}", mount.kind, mount.source);
        let _ = writeln!(out, "{}", sanitize(&line));
    }
    out
}

/// A one-line report block for each of `mounts`, with its mount points, its problem and the
/// duration of that problem. `mounts` must be the unavailable volumes that a job waits for.
pub(super) fn unavailable_volume_blocks(mounts: &[v1::MountFacts], now_wall_ms: u64) -> Vec<Block> {
    let mut blocks = Vec::new();
    for mount in mounts {
        let paths: Vec<&str> = mount.uses.iter().map(|mount_use| mount_use.path.as_str()).collect();
        let paths = paths.join(", ");
        let duration = problem_duration(mount, now_wall_ms);
        let v1::MountFacts { source, problem, node, .. } = mount;
        let line = format!("{paths}: {source} {problem} on {node}, for {duration}");
        blocks.push(Block::Detail(sanitize(&line)));
    }
    blocks
}

fn problem_duration(mount: &v1::MountFacts, now_wall_ms: u64) -> String {
    text::duration(now_wall_ms.saturating_sub(mount.since_wall_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(problem: &str, job_ids: &[u64]) -> v1::MountFacts {
        let mount_use = |job_id: &u64| v1::MountUse {
            job_id: *job_id,
            path: "/data".into(),
            ..v1::MountUse::default()
        };
        v1::MountFacts {
            kind: "nfs".into(),
            source: "nas:/sets".into(),
            uses: job_ids.iter().map(mount_use).collect(),
            bytes: 4 << 40,
            free_bytes: 1 << 40,
            problem: problem.into(),
            since_wall_ms: 10_000,
            node: "n1".into(),
        }
    }

    #[test]
    fn unresponsive_mount_is_shown_with_the_duration_of_its_problem() {
        let rendered =
            volume_lines(&[mount("", &[8, 8, 9]), mount("does not answer", &[])], 50_000);
        let expected = "volume  nfs nas:/sets, 1TiB of 4TiB free, 2 jobs\n\
                        volume  nfs nas:/sets does not answer, for 40s, not in use\n";
        assert_eq!(rendered, expected);
        let rendered = crate::view::report::render(&unavailable_volume_blocks(
            &[mount("does not answer", &[8])],
            50_000,
        ));
        assert_eq!(rendered, "  /data: nas:/sets does not answer on n1, for 40s\n");
        assert_eq!(crate::json::Mount::from(&mount("", &[8])).uses[0].path, "/data");
    }
}
