//! Derives the conditions of network links from successive readings of their state.
//!
//! **Invariants:** only a link that has been up can be down, so a port without a cable raises
//! nothing, and a cabled one that never came up only warns. Only a *critical* link blocks new work.
//! Speed alone never does.

use crate::condition_tracker::truncated_reason;
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};
use yard_common::condition::ConditionKind;
use yard_core::command::Condition;

/// A link flaps if it goes down this many times within [`FLAP_WINDOW_MS`].
const FLAP_COUNT_MIN: usize = 3;
/// A link stops flapping when this much time has passed since it last went down.
const FLAP_WINDOW_MS: u64 = 10 * 60_000;
/// For this long after a boot, links are still being trained and configured, so no new condition is
/// raised.
const BOOT_GRACE_MS: u64 = 2 * 60_000;
/// A link is compared with its siblings only if it has at least this many, and is then slow if all
/// of them are faster. One sibling is too few, since the two ports of one card often serve
/// different networks.
const SIBLINGS_MIN: usize = 2;
/// The most links that are remembered. Further ones are not monitored.
const LINKS_MAX: usize = 128;

/// One poll's result for a physical port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkReading {
    /// The link's name, such as `eth0` or `mlx5_0/1`.
    pub name: String,
    /// Identifies the kind of adapter and network; empty if unknown. Links with the same model are
    /// *siblings*.
    pub model: String,
    /// Whether multi-node jobs depend on the link: it is an RDMA link that no other link can
    /// replace.
    pub is_needed_by_gangs: bool,
    /// Whether the link can carry traffic.
    pub state: LinkState,
    /// The negotiated rate in Mbit/s, if the driver reports one.
    pub rate_mbit: Option<u64>,
    /// How many times the link has gone down, if the driver counts that. The counter can be reset.
    pub down_count: Option<u64>,
}

/// The state of a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkState {
    /// The link can carry traffic.
    Up,
    /// The link cannot carry traffic. The value is the kernel's name for its state.
    Down(String),
    /// Like `Down`, but the physical link is up, as on InfiniBand without a subnet manager.
    Inactive(String),
    /// An administrator has switched the link off.
    Disabled,
}

/// What a node remembers of its links across restarts and reboots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct LinkHistory {
    /// The links that have been up, by name.
    #[n(0)]
    links: BTreeMap<String, KnownLink>,
    /// The current conditions, sorted by kind.
    #[n(1)]
    pub conditions: Vec<Condition>,
    /// The sequence number of the last operator request to accept the links as they are.
    #[n(2)]
    pub reset_number: u32,
    /// The links that were inactive at that request, and so raise no warning.
    #[n(3)]
    #[cbor(default)]
    accepted_inactive_links: BTreeSet<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
struct KnownLink {
    #[n(0)]
    model: String,
    #[n(1)]
    is_needed_by_gangs: bool,
    /// The highest rate at which the link has run.
    #[n(2)]
    best_rate_mbit: u64,
    /// Whether an operator has accepted the link's rate, so that it is not compared with the rates
    /// of its siblings.
    #[n(3)]
    is_rate_accepted: bool,
    /// The most recent times at which the link went down, oldest first: at most [`FLAP_COUNT_MIN`].
    #[n(4)]
    down_times_wall_ms: Vec<u64>,
    #[n(5)]
    is_flapping: bool,
}

/// Tracks the links of one node from one poll to the next.
#[derive(Clone, Debug)]
pub struct LinkTracker {
    history: LinkHistory,
    /// `None` before the first poll.
    previous_readings: Option<Vec<LinkReading>>,
}

impl LinkTracker {
    /// A tracker that continues from a stored history.
    #[must_use]
    pub fn new(history: LinkHistory) -> LinkTracker {
        LinkTracker { history, previous_readings: None }
    }

    /// The history to store, with the current conditions.
    #[must_use]
    pub fn history(&self) -> &LinkHistory {
        &self.history
    }

    /// Forgets the history, and accepts `readings` as the normal state.
    pub fn reset(&mut self, reset_number: u32, readings: &[LinkReading]) {
        *self = LinkTracker::new(LinkHistory { reset_number, ..LinkHistory::default() });
        self.update_known_links(readings);
        self.history.links.values_mut().for_each(|link| link.is_rate_accepted = true);
        let inactive = readings.iter().filter(|reading| inactive_state(reading).is_some());
        self.history.accepted_inactive_links =
            inactive.take(LINKS_MAX).map(|reading| reading.name.clone()).collect();
    }

    /// Forgets the links whose names satisfy `is_ignored`.
    pub fn forget(&mut self, is_ignored: impl Fn(&str) -> bool) {
        self.history.links.retain(|name, _| !is_ignored(name));
    }

    /// Records a poll, `uptime_ms` after the boot. A link is down or slow only if two polls in a
    /// row find it so.
    pub fn record_poll(&mut self, readings: Vec<LinkReading>, wall_ms: u64, uptime_ms: u64) {
        self.update_known_links(&readings);
        let previous_readings = self.previous_readings.replace(readings.clone());
        let Some(previous_readings) = previous_readings else { return };
        let is_booting = uptime_ms < BOOT_GRACE_MS;
        let mut reasons_by_kind: BTreeMap<ConditionKind, Vec<String>> = BTreeMap::new();
        for (name, link) in &mut self.history.links {
            let new_down_count =
                if is_booting { 0 } else { count_downs(name, &previous_readings, &readings) };
            link.record_downs(new_down_count, wall_ms);
            let lasting_problem = link.problem(name, &readings).filter(|(kind, _)| {
                link.problem(name, &previous_readings).is_some_and(|(earlier, _)| earlier == *kind)
            });
            for (kind, reason) in lasting_problem.into_iter().chain(link.flapping_problem(name)) {
                reasons_by_kind.entry(kind).or_default().push(reason);
            }
        }
        for reading in &readings {
            let LinkReading { name, .. } = reading;
            if let Some(state) = inactive_state(reading)
                && find_reading(&previous_readings, name).and_then(inactive_state).is_some()
                && !self.history.links.contains_key(name)
                && !self.history.accepted_inactive_links.contains(name)
            {
                let reason = format!("{name} is cabled, but has never been active ({state})");
                reasons_by_kind.entry(ConditionKind::LinkDegraded).or_default().push(reason);
            }
        }
        let previous_conditions = std::mem::take(&mut self.history.conditions);
        for (kind, reasons) in reasons_by_kind {
            let previous = previous_conditions.iter().find(|condition| condition.kind == kind);
            if is_booting && previous.is_none() {
                continue;
            }
            self.history.conditions.push(Condition {
                kind,
                device_index: None,
                since_wall_ms: previous.map_or(wall_ms, |condition| condition.since_wall_ms),
                reason: truncated_reason(&reasons.join("; ")),
                persists_until_reboot: false,
            });
        }
    }

    /// Remembers the links that are up. Forgets a link that is disabled or has a different model
    /// now, and a non-critical link that has disappeared.
    fn update_known_links(&mut self, readings: &[LinkReading]) {
        let links = &mut self.history.links;
        // Non-critical interfaces may disappear: clouds detach them, and containers take them.
        links.retain(|name, link| match find_reading(readings, name) {
            Some(reading) => reading.state != LinkState::Disabled && reading.model == link.model,
            None => link.is_needed_by_gangs,
        });
        for reading in readings.iter().filter(|reading| reading.state == LinkState::Up) {
            if !links.contains_key(&reading.name) {
                // A new link takes the place of a missing sibling, which was renamed or replaced.
                let missing_sibling = links.iter().find(|(name, link)| {
                    link.model == reading.model && find_reading(readings, name).is_none()
                });
                let old_name = missing_sibling.map(|(name, _)| name.clone());
                let link = old_name.and_then(|name| links.remove(&name)).unwrap_or_default();
                if links.len() < LINKS_MAX {
                    links.insert(reading.name.clone(), link);
                }
            }
            if let Some(link) = links.get_mut(&reading.name) {
                link.model.clone_from(&reading.model);
                link.is_needed_by_gangs = reading.is_needed_by_gangs;
                link.best_rate_mbit = link.best_rate_mbit.max(reading.rate_mbit.unwrap_or(0));
            }
        }
    }
}

impl KnownLink {
    fn record_downs(&mut self, new_count: u64, wall_ms: u64) {
        let times = &mut self.down_times_wall_ms;
        times.retain(|down_wall_ms| down_wall_ms.abs_diff(wall_ms) < FLAP_WINDOW_MS);
        times.extend((0..new_count).take(FLAP_COUNT_MIN).map(|_| wall_ms));
        times.drain(..times.len().saturating_sub(FLAP_COUNT_MIN));
        self.is_flapping = times.len() == FLAP_COUNT_MIN || self.is_flapping && !times.is_empty();
    }

    fn flapping_problem(&self, name: &str) -> Option<(ConditionKind, String)> {
        let minutes = FLAP_WINDOW_MS / 60_000;
        self.is_flapping.then(|| {
            let reason = format!("{name} went down {FLAP_COUNT_MIN} times in {minutes} minutes");
            (condition_kind_for(self.is_needed_by_gangs, ConditionKind::LinkFlapping), reason)
        })
    }

    /// The condition and its reason, if the link is missing, down or slow in one poll.
    fn problem(&self, name: &str, readings: &[LinkReading]) -> Option<(ConditionKind, String)> {
        let Some(reading) = find_reading(readings, name) else {
            return Some((ConditionKind::LinkDown, format!("{name} has disappeared")));
        };
        match &reading.state {
            LinkState::Disabled => None,
            LinkState::Down(state) | LinkState::Inactive(state) => {
                let kind = condition_kind_for(reading.is_needed_by_gangs, ConditionKind::LinkDown);
                Some((kind, format!("{name} is down ({state})")))
            }
            LinkState::Up => {
                let rate_mbit = reading.rate_mbit?;
                let comparison = if rate_mbit < self.best_rate_mbit {
                    format!("but has run at {}", format_rate(self.best_rate_mbit))
                } else {
                    let sibling_rate_mbit =
                        slowest_sibling_rate_mbit(reading, readings).filter(|sibling_rate| {
                            *sibling_rate > rate_mbit && !self.is_rate_accepted
                        })?;
                    format!("and identical ports at {}", format_rate(sibling_rate_mbit))
                };
                let reason = format!("{name} runs at {}, {comparison}", format_rate(rate_mbit));
                Some((ConditionKind::LinkSlow, reason))
            }
        }
    }
}

fn inactive_state(reading: &LinkReading) -> Option<&str> {
    match &reading.state {
        LinkState::Inactive(state) => Some(state),
        LinkState::Up | LinkState::Down(_) | LinkState::Disabled => None,
    }
}

/// Returns `blocking_kind` for a critical link. Any other link only gets a warning.
fn condition_kind_for(is_needed_by_gangs: bool, blocking_kind: ConditionKind) -> ConditionKind {
    if is_needed_by_gangs { blocking_kind } else { ConditionKind::LinkDegraded }
}

fn find_reading<'a>(readings: &'a [LinkReading], name: &str) -> Option<&'a LinkReading> {
    readings.iter().find(|reading| reading.name == name)
}

/// How many times a link went down between two polls.
fn count_downs(name: &str, earlier_readings: &[LinkReading], readings: &[LinkReading]) -> u64 {
    let (Some(earlier), Some(reading)) =
        (find_reading(earlier_readings, name), find_reading(readings, name))
    else {
        return 0;
    };
    // InfiniBand's counter stops at 255, so a change of state counts even if the counter has not
    // risen.
    let has_gone_down = earlier.state == LinkState::Up && reading.state != LinkState::Up;
    let counted = match (earlier.down_count, reading.down_count) {
        (Some(earlier_count), Some(count)) => count.saturating_sub(earlier_count),
        (None, _) | (_, None) => 0,
    };
    counted.max(has_gone_down.into())
}

/// The lowest rate among the siblings that are up; `None` if they are too few to compare with.
fn slowest_sibling_rate_mbit(reading: &LinkReading, readings: &[LinkReading]) -> Option<u64> {
    let siblings = readings.iter().filter(|other| {
        other.name != reading.name && other.model == reading.model && other.state == LinkState::Up
    });
    let rates_mbit: Vec<u64> = siblings.filter_map(|sibling| sibling.rate_mbit).collect();
    let is_comparable = !reading.model.is_empty() && rates_mbit.len() >= SIBLINGS_MIN;
    rates_mbit.into_iter().min().filter(|_| is_comparable)
}

fn format_rate(rate_mbit: u64) -> String {
    match (rate_mbit / 1_000, rate_mbit % 1_000 / 100) {
        (0, _) => format!("{rate_mbit} Mbit/s"),
        (gigabits, 0) => format!("{gigabits} Gbit/s"),
        (gigabits, tenths) => format!("{gigabits}.{tenths} Gbit/s"),
    }
}

#[cfg(test)]
mod tests;
