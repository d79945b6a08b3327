//! File servers, as people and machines read of them.

use super::facts;
use crate::json::{self, to_value};
use crate::output::{Listing, Row, Tone, column};
use crate::text;
use std::fmt::Write;
use yard_proto::v1;

/// What stands where there is nothing.
const NONE: &str = "-";

/// File servers as a list.
pub fn listing(servers: &[v1::FileServer]) -> Listing {
    let titles = ["NAME", "NODE", "PATH", "STATE", "FREE", "USED BY", "REASON"];
    let columns = titles.map(column).into_iter().chain([column("WORKSPACE").wide()]).collect();
    Listing { kind: "FileServer", columns, rows: servers.iter().map(row).collect() }
}

fn row(server: &v1::FileServer) -> Row {
    let (state, tone) = state(server);
    let or_none = |text: String| if text.is_empty() { NONE.to_string() } else { text };
    Row {
        cells: vec![
            server.name.clone(),
            server.node.clone(),
            server.directory.clone(),
            state.into(),
            or_none(room(server)),
            or_none(users(server)),
            or_none(server.problem.clone()),
            server.workspace.clone(),
        ],
        value: to_value(json::FileServer::from(server)),
        name: server.name.clone(),
        tones: vec![(3, tone)],
    }
}

pub(crate) fn state(server: &v1::FileServer) -> (&'static str, Tone) {
    match (server.problem.is_empty(), server.starts) {
        (true, _) => ("Serving", Tone::Good),
        (false, true) => ("Starting", Tone::Busy),
        (false, false) => ("Away", Tone::Bad),
    }
}

fn room(server: &v1::FileServer) -> String {
    match server.bytes {
        0 => String::new(),
        bytes => format!("{} of {}", text::bytes(server.free_bytes), text::bytes(bytes)),
    }
}

/// Jobs by their ids, then pools: `812, 813 and 4 others; pool gpu`.
fn users(server: &v1::FileServer) -> String {
    let mut out: String =
        server.job_ids.iter().map(u64::to_string).collect::<Vec<String>>().join(", ");
    let others = (server.jobs as usize).saturating_sub(server.job_ids.len());
    // Writing to memory does not fail.
    let _ = match (others, out.is_empty()) {
        (0, _) => Ok(()),
        (_, true) => write!(out, "{others} jobs"),
        (_, false) => write!(out, " and {others} others"),
    };
    for pool in &server.pools {
        let gap = if out.is_empty() { "" } else { "; " };
        let _ = write!(out, "{gap}pool {pool}");
    }
    out
}

/// One for people.
pub fn describe(server: &v1::FileServer) -> String {
    facts(&[
        ("name", server.name.clone()),
        ("workspace", server.workspace.clone()),
        ("node", server.node.clone()),
        ("path", server.directory.clone()),
        ("state", state(server).0.into()),
        ("reason", server.problem.clone()),
        ("free", room(server)),
        ("jobs may", if server.read_only { "read" } else { "read and write" }.into()),
        ("used by", users(server)),
    ])
}

/// What a node serves, a line each.
pub(super) fn lines(served: &[v1::ServedDirectory]) -> String {
    let line = |one: &v1::ServedDirectory| {
        let state = match (one.problem.as_str(), one.bytes) {
            ("", 0) => String::new(),
            ("", bytes) => {
                format!(", {} of {} free", text::bytes(one.free_bytes), text::bytes(bytes))
            }
            (problem, _) => format!(": {problem}"),
        };
        text::harmless(&format!("serves  {}{state}", one.directory)) + "\n"
    };
    served.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    #[test]
    fn a_list_says_how_each_is_and_who_has_it() {
        let well = v1::FileServer {
            workspace: "default".into(),
            name: "data".into(),
            node: "n1".into(),
            directory: "/srv/data".into(),
            bytes: 4 << 40,
            free_bytes: 1 << 40,
            job_ids: vec![8, 9],
            jobs: 12,
            pools: vec!["gpu".into()],
            ..v1::FileServer::default()
        };
        let away = v1::FileServer {
            name: "old".into(),
            problem: "n2 is Lost".into(),
            job_ids: Vec::new(),
            jobs: 1,
            pools: Vec::new(),
            bytes: 0,
            ..well.clone()
        };
        let csv = listing(&[well.clone(), away]).render(Format::Csv);
        let expected = "name,node,path,state,free,used by,reason,workspace\n\
                        data,n1,/srv/data,Serving,1TiB of 4TiB,\"8, 9 and 10 others; pool gpu\",-,\
                        default\n\
                        old,n1,/srv/data,Away,-,1 jobs,n2 is Lost,default\n";
        assert_eq!(csv, expected);
        assert!(describe(&well).contains("read and write"));
    }

    #[test]
    fn a_node_says_what_it_serves() {
        let one = v1::ServedDirectory {
            directory: "/srv/data".into(),
            bytes: 4 << 30,
            free_bytes: 1 << 30,
            ..v1::ServedDirectory::default()
        };
        let away = v1::ServedDirectory { problem: "its disk is full".into(), ..one.clone() };
        let expected =
            "serves  /srv/data, 1GiB of 4GiB free\nserves  /srv/data: its disk is full\n";
        assert_eq!(lines(&[one, away]), expected);
    }
}
