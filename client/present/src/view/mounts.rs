//! Volumes on machines, as people and machines read of them.

use super::report::Block;
use crate::text::{self, harmless};
use std::fmt::Write;
use yard_proto::v1;

/// The volumes of a node, a line each. `now_ms`: its time, in milliseconds since 1970.
pub(super) fn lines(mounts: &[v1::MountFacts], now_ms: u64) -> String {
    let mut out = String::new();
    for one in mounts {
        let state = match one.problem.as_str() {
            "" if one.bytes == 0 => String::new(),
            "" => {
                format!(", {} of {} free", text::bytes(one.free_bytes), text::bytes(one.bytes))
            }
            problem => format!(" {problem}, for {}", span(one, now_ms)),
        };
        let mut jobs: Vec<u64> = one.uses.iter().map(|one| one.job_id).collect();
        jobs.sort_unstable();
        jobs.dedup();
        let jobs = match jobs[..] {
            [] => ", not in use".into(),
            [job] => format!(", job {job}"),
            _ => format!(", {} jobs", jobs.len()),
        };
        let line = format!("volume  {} {}{state}{jobs}", one.kind, one.source);
        let _ = writeln!(out, "{}", harmless(&line));
    }
    out
}

/// What a job waits for: `/data: 10.0.0.4:/sets does not answer on n1, for 40s`.
pub(super) fn away(mounts: &[v1::MountFacts], now_ms: u64) -> Vec<Block> {
    let mut out = Vec::new();
    for one in mounts {
        let paths: Vec<&str> = one.uses.iter().map(|one| one.path.as_str()).collect();
        let paths = paths.join(", ");
        let span = span(one, now_ms);
        let line = format!("{paths}: {} {} on {}, for {span}", one.source, one.problem, one.node);
        out.push(Block::Detail(harmless(&line)));
    }
    out
}

fn span(mount: &v1::MountFacts, now_ms: u64) -> String {
    text::duration(now_ms.saturating_sub(mount.since_wall_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(problem: &str, jobs: &[u64]) -> v1::MountFacts {
        let one = |job: &u64| v1::MountUse {
            job_id: *job,
            path: "/data".into(),
            ..v1::MountUse::default()
        };
        v1::MountFacts {
            kind: "nfs".into(),
            source: "nas:/sets".into(),
            uses: jobs.iter().map(one).collect(),
            bytes: 4 << 40,
            free_bytes: 1 << 40,
            problem: problem.into(),
            since_wall_ms: 10_000,
            node: "n1".into(),
        }
    }

    #[test]
    fn what_does_not_answer_is_told_with_its_time() {
        let rendered = lines(&[mount("", &[8, 8, 9]), mount("does not answer", &[])], 50_000);
        let expected = "volume  nfs nas:/sets, 1TiB of 4TiB free, 2 jobs\n\
                        volume  nfs nas:/sets does not answer, for 40s, not in use\n";
        assert_eq!(rendered, expected);
        let rendered =
            crate::view::report::render(&away(&[mount("does not answer", &[8])], 50_000));
        assert_eq!(rendered, "  /data: nas:/sets does not answer on n1, for 40s\n");
        assert_eq!(crate::json::Mount::from(&mount("", &[8])).uses[0].path, "/data");
    }
}
