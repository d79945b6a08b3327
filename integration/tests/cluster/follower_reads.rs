//! A follower gives the same answers as the leader.

use crate::world::await_true;
use crate::world::trio::{MEMBERS, Setup, Trio};
use serde_json::Value;

#[test]
fn every_coordinator_shows_what_the_agents_report_as_root() {
    let cluster = Trio::start(Setup { node: true, ..Setup::default() });
    let hostname = |member| -> Value {
        cluster.ask(member, "node show n1 -o json").ok().json()["facts"]["hostname"].take()
    };
    await_true("the agent has reported", || hostname(cluster.leader()).is_string());
    for member in MEMBERS {
        assert!(hostname(member).is_string(), "coordinator {member}");
        cluster.ask(member, "node show n2").exits(66);
    }

    cluster.ask(cluster.leader(), "pool set default --image /opt/images/typo.tar").ok();
    let warns =
        |member| cluster.ask(member, "pool show default").ok().err.contains("does not exist");
    await_true("the agent has checked the image", || warns(cluster.leader()));
    for member in MEMBERS {
        assert!(warns(member), "coordinator {member}");
    }
}
