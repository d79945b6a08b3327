//! The listing and the description of file servers.

use super::format_fields;
use crate::json::{self, to_value};
use crate::output::{Listing, Row, Tone, column};
use crate::text::{self, NONE};
use std::fmt::Write;
use yard_proto::v1;

/// The listing of file servers.
pub fn listing(servers: &[v1::FileServer]) -> Listing {
    let titles = ["NAME", "NODE", "PATH", "STATE", "FREE", "USED BY", "REASON"];
    let columns = titles.map(column).into_iter().chain([column("WORKSPACE").wide()]).collect();
    Listing { kind: "FileServer", columns, rows: servers.iter().map(server_row).collect() }
}

fn server_row(server: &v1::FileServer) -> Row {
    const STATE_COLUMN: usize = 3;
    let (state_name, tone) = state_name_and_tone(server);
    let dash_if_empty = |text: String| if text.is_empty() { NONE.to_string() } else { text };
    Row {
        cells: vec![
            server.name.clone(),
            server.node.clone(),
            server.directory.clone(),
            state_name.into(),
            dash_if_empty(free_space(server)),
            dash_if_empty(mounting_jobs_and_pools(server)),
            dash_if_empty(server.problem.clone()),
            server.workspace.clone(),
        ],
        value: to_value(json::FileServer::from(server)),
        name: server.name.clone(),
        tones: vec![(STATE_COLUMN, tone)],
    }
}

/// The state that users see. `Away` means that the server is unavailable.
pub(crate) fn state_name_and_tone(server: &v1::FileServer) -> (&'static str, Tone) {
    let is_starting = server.starts;
    if server.problem.is_empty() {
        ("Serving", Tone::Good)
    } else if is_starting {
        ("Starting", Tone::Busy)
    } else {
        ("Away", Tone::Bad)
    }
}

/// The free space and the capacity, such as `1TiB of 4TiB`; empty if the capacity is unknown.
fn free_space(server: &v1::FileServer) -> String {
    match server.bytes {
        0 => String::new(),
        capacity_bytes => {
            format!("{} of {}", text::bytes(server.free_bytes), text::bytes(capacity_bytes))
        }
    }
}

/// Lists the jobs and pools that mount the server: `812, 813 and 4 others; pool gpu`.
fn mounting_jobs_and_pools(server: &v1::FileServer) -> String {
    let mut out: String =
        server.job_ids.iter().map(u64::to_string).collect::<Vec<String>>().join(", ");
    let job_count = server.jobs as usize;
    // `job_ids` has only the first few jobs that the caller may see.
    let unlisted_count = job_count.saturating_sub(server.job_ids.len());
    // Writing to a String never fails.
    if unlisted_count > 0 {
        let _ = if out.is_empty() {
            write!(out, "{}", text::count(unlisted_count as u64, "job"))
        } else {
            write!(out, " and {}", crate::text::count(unlisted_count as u64, "other"))
        };
    }
    for pool in &server.pools {
        let separator = if out.is_empty() { "" } else { "; " };
        let _ = write!(out, "{separator}pool {pool}");
    }
    out
}

/// Describes one file server, with a line per property.
pub fn describe(server: &v1::FileServer) -> String {
    let (state_name, _tone) = state_name_and_tone(server);
    format_fields(&[
        ("name", server.name.clone()),
        ("workspace", server.workspace.clone()),
        ("node", server.node.clone()),
        ("path", server.directory.clone()),
        ("state", state_name.into()),
        ("reason", server.problem.clone()),
        ("free", free_space(server)),
        ("jobs may", if server.read_only { "read" } else { "read and write" }.into()),
        ("used by", mounting_jobs_and_pools(server)),
    ])
}

/// A line for each directory that a node serves.
pub(super) fn served_directory_lines(served_directories: &[v1::ServedDirectory]) -> String {
    let to_line = |served_directory: &v1::ServedDirectory| {
        let status_suffix = match (served_directory.problem.as_str(), served_directory.bytes) {
            ("", 0) => String::new(),
            ("", capacity_bytes) => {
                format!(
                    ", {} of {} free",
                    text::bytes(served_directory.free_bytes),
                    text::bytes(capacity_bytes)
                )
            }
            (problem, _) => format!(": {problem}"),
        };
        text::sanitize(&format!("serves  {}{status_suffix}", served_directory.directory)) + "\n"
    };
    served_directories.iter().map(to_line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    #[test]
    fn listing_shows_state_free_space_and_mounting_jobs() {
        let healthy_server = v1::FileServer {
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
        let unavailable_server = v1::FileServer {
            name: "old".into(),
            problem: "n2 is Lost".into(),
            job_ids: Vec::new(),
            jobs: 1,
            pools: Vec::new(),
            bytes: 0,
            ..healthy_server.clone()
        };
        let csv = listing(&[healthy_server.clone(), unavailable_server]).render(Format::Csv);
        let expected = "name,node,path,state,free,used by,reason,workspace\n\
                        data,n1,/srv/data,Serving,1TiB of 4TiB,\"8, 9 and 10 others; pool gpu\",-,\
                        default\n\
                        old,n1,/srv/data,Away,-,1 job,n2 is Lost,default\n";
        assert_eq!(csv, expected);
        assert!(describe(&healthy_server).contains("read and write"));
    }

    #[test]
    fn served_directory_line_shows_free_space_or_the_problem() {
        let healthy_directory = v1::ServedDirectory {
            directory: "/srv/data".into(),
            bytes: 4 << 30,
            free_bytes: 1 << 30,
            ..v1::ServedDirectory::default()
        };
        let full_directory =
            v1::ServedDirectory { problem: "its disk is full".into(), ..healthy_directory.clone() };
        let expected =
            "serves  /srv/data, 1GiB of 4GiB free\nserves  /srv/data: its disk is full\n";
        assert_eq!(served_directory_lines(&[healthy_directory, full_directory]), expected);
    }
}
