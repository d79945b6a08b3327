//! A follower gives the same answers as the leader.

use crate::exit_code;
use crate::world::await_true;
use crate::world::trio::{MEMBERS, Trio, TrioOptions};
use serde_json::Value;

#[test]
fn every_coordinator_shows_what_the_agents_report_as_root() {
    let cluster = Trio::start(TrioOptions { has_node: true, ..TrioOptions::default() });
    // `facts` is the node's inventory, which its agent reports only to the leader.
    let hostname_shown_by = |member| -> Value {
        cluster.yard_at(member, "node show n1 -o json").run_ok().json()["facts"]["hostname"].take()
    };
    await_true("the agent has reported", || hostname_shown_by(cluster.await_leader()).is_string());
    for member in MEMBERS {
        assert!(hostname_shown_by(member).is_string(), "coordinator {member}");
        cluster.yard_at(member, "node show n2").exits(exit_code::NOT_FOUND);
    }

    cluster
        .yard_at(cluster.await_leader(), "pool set default --image /opt/images/typo.tar")
        .run_ok();
    let has_image_warning = |member| {
        cluster.yard_at(member, "pool show default").run_ok().stderr.contains("does not exist")
    };
    await_true("the agent has checked the image", || has_image_warning(cluster.await_leader()));
    for member in MEMBERS {
        assert!(has_image_warning(member), "coordinator {member}");
    }
}
