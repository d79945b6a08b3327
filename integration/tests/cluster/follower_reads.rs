//! A follower gives the same answers as the leader.

use crate::exit_code;
use crate::world::await_true;
use crate::world::trio::{COORDINATOR_IDS, Trio, TrioOptions};
use serde_json::Value;

/// Runs on a `Trio`, a cluster of three coordinators. `yard_at` sends a command to one of them. The
/// suffix `_as_root` marks a test that needs root.
#[test]
fn agent_reports_are_visible_on_every_coordinator_as_root() {
    let cluster = Trio::start(TrioOptions { has_node: true, ..TrioOptions::default() });
    // `facts` is the node's inventory, which its agent reports only to the leader.
    let hostname_shown_by = |coordinator| -> Value {
        cluster.yard_at(coordinator, "node show n1 -o json").run_ok().json()["facts"]["hostname"]
            .take()
    };
    await_true("the agent has reported", || hostname_shown_by(cluster.await_leader()).is_string());
    for coordinator in COORDINATOR_IDS {
        assert!(hostname_shown_by(coordinator).is_string(), "coordinator {coordinator}");
        cluster.yard_at(coordinator, "node show n2").run_expecting(exit_code::NOT_FOUND);
    }

    cluster
        .yard_at(cluster.await_leader(), "pool set default --image /opt/images/typo.tar")
        .run_ok();
    let has_image_warning = |coordinator| {
        cluster.yard_at(coordinator, "pool show default").run_ok().stderr.contains("does not exist")
    };
    await_true("the agent has checked the image", || has_image_warning(cluster.await_leader()));
    for coordinator in COORDINATOR_IDS {
        assert!(has_image_warning(coordinator), "coordinator {coordinator}");
    }
}
