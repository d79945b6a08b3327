//! The random inputs of one simulated run of the lease protocol, with a single node and its
//! coordinators: numbers, clocks and network phases.

/// The number of machines that can run a coordinator. Any nonempty subset of them may be Raft's
/// voters.
pub(crate) const MACHINE_COUNT: usize = 5;
/// The minimum initial value of a boot clock. Each clock adds a random offset.
pub(crate) const CLOCK_OFFSET_MS_MIN: u64 = 10_000_000;

/// Sebastiano Vigna's splitmix64 generator: it is small, and gives the same numbers on every
/// platform. The field is the generator's state, initially the seed.
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    /// A number in `0..end`.
    pub(crate) fn number_below(&mut self, end: u64) -> u64 {
        self.next_u64() % end
    }

    /// Returns `true` with a probability of `percent` in 100.
    pub(crate) fn chance_percent(&mut self, percent: u64) -> bool {
        self.number_below(100) < percent
    }

    pub(crate) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.number_below(choices.len() as u64) as usize]
    }
}

/// A boot clock (`CLOCK_BOOTTIME`): an offset, and a rate that is off by at most 0.1 %.
#[derive(Clone, Copy)]
pub(crate) struct Clock {
    offset_ms: u64,
    drift_ppm: i64,
}

impl Clock {
    pub(crate) fn random(rng: &mut Random) -> Clock {
        let drift_ppm = rng.pick(&[-1_000, -1_000, 0, 1_000, 1_000]);
        Clock { offset_ms: CLOCK_OFFSET_MS_MIN + rng.number_below(CLOCK_OFFSET_MS_MIN), drift_ppm }
    }

    /// The reading of this clock at the real time `real_time_ms`.
    pub(crate) fn reading_at(self, real_time_ms: u64) -> u64 {
        let million = 1_000_000;
        self.offset_ms + real_time_ms * (million + self.drift_ppm) as u64 / million as u64
    }
}

/// A period of constant network conditions. The arrays have one entry per machine, for its
/// coordinator (a *member*, in Raft's terms).
#[derive(Default)]
pub(crate) struct NetworkPhase {
    pub(crate) ends_at_ms: u64,
    /// Whether the link from the node to the member is down.
    pub(crate) is_node_to_member_down: [bool; MACHINE_COUNT],
    /// Whether the link from the member to the node is down.
    pub(crate) is_member_to_node_down: [bool; MACHINE_COUNT],
    /// Whether the link between the member and the leader is down.
    pub(crate) is_leader_link_down: [bool; MACHINE_COUNT],
    pub(crate) delay_ms_max: u64,
    pub(crate) loss_percent: u64,
}

impl NetworkPhase {
    pub(crate) fn random(rng: &mut Random, now_ms: u64) -> NetworkPhase {
        let mut phase = NetworkPhase {
            ends_at_ms: now_ms + rng.pick(&[500, 2_000, 4_000, 8_000]),
            delay_ms_max: rng.pick(&[5, 5, 50, 500, 2_500]),
            loss_percent: rng.pick(&[0, 0, 10, 30]),
            ..NetworkPhase::default()
        };
        let failure_pattern = rng.number_below(6);
        for machine_index in 0..MACHINE_COUNT {
            let mut chance_percent = |percent| rng.chance_percent(percent);
            match failure_pattern {
                // All links are up.
                0 => {}
                // The node can only receive.
                1 => phase.is_node_to_member_down[machine_index] = true,
                // The node can only send.
                2 => phase.is_member_to_node_down[machine_index] = true,
                // Some members cannot reach the leader.
                3 => phase.is_leader_link_down[machine_index] = chance_percent(50),
                // Some of the node's links are down in both directions.
                4 => {
                    phase.is_node_to_member_down[machine_index] = chance_percent(50);
                    phase.is_member_to_node_down[machine_index] =
                        phase.is_node_to_member_down[machine_index];
                }
                // Links of all kinds fail independently.
                _ => {
                    phase.is_node_to_member_down[machine_index] = chance_percent(40);
                    phase.is_member_to_node_down[machine_index] = chance_percent(40);
                    phase.is_leader_link_down[machine_index] = chance_percent(20);
                }
            }
        }
        phase
    }
}
