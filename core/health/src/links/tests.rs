//! Tests of the conditions of network links.

use super::*;

const NO_CONDITIONS: [&str; 0] = [];

fn up(name: &str, rate_gbit: u64) -> LinkReading {
    LinkReading {
        name: name.into(),
        model: "cx7".into(),
        is_needed_by_gangs: true,
        state: LinkState::Up,
        rate_mbit: Some(rate_gbit * 1_000),
        down_count: Some(0),
    }
}

fn down(name: &str) -> LinkReading {
    LinkReading { state: LinkState::Down("Polling".into()), ..up(name, 10) }
}

/// A tracker and its node's clocks.
struct Node {
    tracker: LinkTracker,
    wall_ms: u64,
    uptime_ms: u64,
}

impl Node {
    fn new() -> Node {
        let tracker = LinkTracker::new(LinkHistory::default());
        Node { tracker, wall_ms: 0, uptime_ms: BOOT_GRACE_MS }
    }

    /// Records a poll ten seconds after the last, and returns each condition as `KIND: REASON`.
    fn poll(&mut self, readings: &[LinkReading]) -> Vec<String> {
        self.wall_ms += 10_000;
        self.uptime_ms += 10_000;
        self.tracker.record_poll(readings.to_vec(), self.wall_ms, self.uptime_ms);
        let conditions = self.tracker.history().conditions.iter();
        conditions.map(|condition| format!("{}: {}", condition.kind, condition.reason)).collect()
    }

    fn poll_twice(&mut self, readings: &[LinkReading]) -> Vec<String> {
        self.poll(readings);
        self.poll(readings)
    }

    fn reboot(&mut self) {
        let stored = minicbor::to_vec(self.tracker.history()).unwrap();
        self.tracker = LinkTracker::new(minicbor::decode(&stored).unwrap());
        self.uptime_ms = 0;
    }
}

#[test]
fn only_a_link_that_was_up_and_is_enabled_can_be_down() {
    let mut node = Node::new();
    assert_eq!(node.poll_twice(&[up("a", 400), down("b")]), NO_CONDITIONS);
    assert_eq!(node.poll(&[down("a"), down("b")]), NO_CONDITIONS, "one poll is not enough");
    assert_eq!(node.poll(&[down("a"), down("b")]), ["LinkDown: a is down (Polling)"]);
    assert_eq!(node.poll(&[up("a", 400), down("b")]), NO_CONDITIONS);
    assert_eq!(
        node.poll_twice(&[LinkReading { state: LinkState::Disabled, ..down("a") }]),
        NO_CONDITIONS
    );
}

#[test]
fn a_link_that_jobs_do_not_depend_on_only_warns_and_may_disappear() {
    let mut node = Node::new();
    node.poll(&[LinkReading { is_needed_by_gangs: false, ..up("a", 25) }]);
    let conditions = node.poll_twice(&[LinkReading { is_needed_by_gangs: false, ..down("a") }]);
    assert_eq!(conditions, ["LinkDegraded: a is down (Polling)"]);
    assert_eq!(node.poll_twice(&[]), NO_CONDITIONS);
}

#[test]
fn links_are_remembered_across_a_reboot_and_get_time_to_come_up() {
    let mut node = Node::new();
    node.poll(&[up("a", 400), up("b", 400)]);
    node.reboot();
    assert_eq!(node.poll_twice(&[down("a")]), NO_CONDITIONS);
    node.uptime_ms = BOOT_GRACE_MS;
    let expected = ["LinkDown: a is down (Polling); b has disappeared"];
    assert_eq!(node.poll(&[down("a")]), expected);
    node.reboot();
    assert_eq!(node.poll(&[down("a")]), expected, "a reboot is no repair");
    assert_eq!(node.poll(&[down("a")]), expected);
    assert_eq!(node.poll(&[up("a", 400), up("renamed", 400)]), NO_CONDITIONS);
}

#[test]
fn a_link_flaps_until_it_has_been_stable_for_the_whole_window() {
    let mut node = Node::new();
    let after_downs = |count| [LinkReading { down_count: Some(count), ..up("a", 400) }];
    assert_eq!(node.poll_twice(&after_downs(200)), NO_CONDITIONS, "old events do not count");
    assert_eq!(node.poll(&after_downs(0)), NO_CONDITIONS, "the counter was reset");
    assert_eq!(node.poll(&after_downs(2)), NO_CONDITIONS);
    node.wall_ms += FLAP_WINDOW_MS / 2;
    let expected = ["LinkFlapping: a went down 3 times in 10 minutes"];
    assert_eq!(node.poll(&after_downs(3)), expected);
    node.wall_ms += FLAP_WINDOW_MS / 2;
    assert_eq!(node.poll(&after_downs(3)), expected);
    node.wall_ms += FLAP_WINDOW_MS / 2;
    assert_eq!(node.poll(&after_downs(3)), NO_CONDITIONS);
    // If the driver's counter does not rise, changes of state are counted instead.
    for _ in 0..FLAP_COUNT_MIN {
        node.poll(&[down("a")]);
        node.poll(&[up("a", 400)]);
    }
    assert_eq!(node.poll(&[up("a", 400)]), expected);
}

#[test]
fn a_link_is_slow_below_its_own_best_rate_or_below_all_of_at_least_two_siblings() {
    let mut node = Node::new();
    node.poll(&[up("a", 400)]);
    let conditions = node.poll_twice(&[up("a", 100)]);
    assert_eq!(conditions, ["LinkSlow: a runs at 100 Gbit/s, but has run at 400 Gbit/s"]);
    assert_eq!(node.poll_twice(&[LinkReading { rate_mbit: None, ..up("a", 0) }]), NO_CONDITIONS);

    let conditions = Node::new().poll_twice(&[up("a", 400), up("b", 400), up("c", 200)]);
    assert_eq!(conditions, ["LinkSlow: c runs at 200 Gbit/s, and identical ports at 400 Gbit/s"]);
    assert_eq!(Node::new().poll_twice(&[up("a", 25), up("b", 10)]), NO_CONDITIONS);
    let two_networks = [up("a", 400), up("b", 400), up("c", 200), up("d", 200)];
    assert_eq!(Node::new().poll_twice(&two_networks), NO_CONDITIONS);
}

#[test]
fn a_reset_accepts_the_present_state_but_no_later_change() {
    let mut node = Node::new();
    node.poll(&[up("a", 400), up("b", 400), up("c", 400), up("d", 400)]);
    let mut readings = [up("a", 400), up("b", 400), up("c", 200), down("d")];
    assert_eq!(node.poll_twice(&readings).len(), 2);
    let reset_number = 1;
    node.tracker.reset(reset_number, &readings);
    assert_eq!(node.poll_twice(&readings), NO_CONDITIONS);
    readings[2] = up("c", 100);
    assert_eq!(node.poll_twice(&readings).len(), 1);
}

#[test]
fn a_cabled_port_that_was_never_active_warns_until_it_is_accepted() {
    let mut node = Node::new();
    let inactive = |name| LinkReading { state: LinkState::Inactive("INIT".into()), ..down(name) };
    let readings = [up("a", 400), inactive("b")];
    let expected = ["LinkDegraded: b is cabled, but has never been active (INIT)"];
    assert_eq!(node.poll_twice(&readings), expected);
    node.tracker.reset(/* reset_number */ 1, &readings);
    assert_eq!(node.poll_twice(&readings), NO_CONDITIONS);
    assert_eq!(node.poll_twice(&[inactive("a"), inactive("b")]), ["LinkDown: a is down (INIT)"]);
}
