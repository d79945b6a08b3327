//! A pool's setup script, and the progress of its nodes in running it.

use super::format_fields;
use crate::json::{self, to_value};
use crate::text::{self, NONE, sanitize};
use serde_json::Value;
use yard_proto::v1;

/// The table cell with the number of a pool's nodes whose setup succeeded, such as `2/4, 1 failed`.
pub fn cell(pool: &v1::Pool) -> String {
    let Some(setup) = &pool.setup else { return NONE.into() };
    let failed_suffix = match setup.nodes_failed {
        0 => String::new(),
        count => format!(", {count} failed"),
    };
    format!("{}/{}{failed_suffix}", setup.nodes_done, pool.nodes)
}

/// A pool's setup, as JSON.
pub fn json_value(pool: &v1::Pool) -> Value {
    to_value(pool.setup.as_ref().map(json::PoolSetup::from))
}

/// The setup section of `yard pool show`; empty if the pool has no setup.
pub fn describe(pool: &v1::Pool) -> String {
    let Some(setup) = &pool.setup else { return String::new() };
    let done_count = setup.nodes_done;
    let failed_count = setup.nodes_failed;
    let pending_count = setup.nodes_due;
    let mut fields = vec![
        ("setup", format!("revision {}", setup.revision)),
        ("nodes", format!("{done_count} done, {failed_count} failed, {pending_count} pending")),
    ];
    let script = setup.setup.as_ref();
    if let Some(script) = script {
        fields.push(("time", format!("at most {}", text::duration(script.timeout_ms))));
        let variables =
            script.variables.iter().map(|variable| format!("{}={}", variable.name, variable.value));
        fields.push(("env", sanitize(&variables.collect::<Vec<_>>().join(" "))));
    }
    let mut out = format!("\n{}", format_fields(&fields));
    if let Some(script) = script {
        for line in script.command.lines() {
            out.push_str(&format!("    {}\n", sanitize(line)));
        }
    }
    out
}

/// The progress of a node's setup, as JSON.
pub fn node_json_value(node: &v1::Node) -> Value {
    to_value(node.setup.as_ref().map(json::NodeSetup::from))
}

/// The progress of a node's setup, for `yard node show`; empty if its pool has no setup.
pub fn node_line(node: &v1::Node) -> String {
    let Some(setup) = &node.setup else { return String::new() };
    let since = text::timestamp(setup.since_wall_ms);
    let reported_revision = setup.told_revision;
    if reported_revision != setup.revision {
        return format!("revision {} pending", setup.revision);
    }
    let stage = match setup.stage() {
        v1::SetupStage::Done => "done",
        v1::SetupStage::Running => "running",
        v1::SetupStage::Failed => "failed; see `yard node logs`",
        v1::SetupStage::Refused => "not allowed on this node",
        v1::SetupStage::Unspecified => "in a state unknown to this version",
    };
    format!("revision {} {stage}, since {since}", setup.revision)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool() -> v1::Pool {
        let variable = v1::SetupVariable { name: "A".into(), value: "1".into() };
        let script = v1::Setup {
            command: "set -e\napt-get install -y x".into(),
            variables: vec![variable],
            timeout_ms: 900_000,
        };
        let setup = v1::PoolSetup {
            revision: 3,
            setup: Some(script),
            nodes_done: 2,
            nodes_failed: 1,
            nodes_due: 1,
        };
        v1::Pool { nodes: 4, setup: Some(setup), ..v1::Pool::default() }
    }

    #[test]
    fn pool_shows_its_setup_script_and_progress() {
        assert_eq!(cell(&pool()), "2/4, 1 failed");
        assert_eq!(cell(&v1::Pool::default()), "-");
        assert_eq!(
            describe(&pool()),
            "\nsetup  revision 3\nnodes  2 done, 1 failed, 1 pending\n\
             time   at most 15m\nenv    A=1\n    set -e\n    apt-get install -y x\n"
        );
        assert_eq!(json_value(&pool())["variables"]["A"], "1");
        assert_eq!(describe(&v1::Pool::default()), "");
    }

    #[test]
    fn node_shows_its_setup_stage() {
        let mut setup = v1::NodeSetup { revision: 3, due: true, ..v1::NodeSetup::default() };
        let line = |setup: &v1::NodeSetup| {
            node_line(&v1::Node { setup: Some(*setup), ..v1::Node::default() })
        };
        assert_eq!(line(&setup), "revision 3 pending");
        // The node reports that it has the current revision.
        setup.told_revision = 3;
        setup.stage = v1::SetupStage::Failed.into();
        assert!(line(&setup).starts_with("revision 3 failed; see `yard node logs`, since "));
        assert_eq!(node_line(&v1::Node::default()), "");
    }
}
