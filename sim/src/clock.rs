//! The clocks of a simulated host: a boot clock that drifts, and a wall clock with an arbitrary
//! offset.
//!
//! *True time* is the simulator's own time, in microseconds since the start of the run. The
//! simulated code never sees it.

/// True time in microseconds.
pub type Micros = u64;

/// One millisecond of true time.
pub const US_PER_MS: Micros = 1_000;
/// One second of true time.
pub const US_PER_SECOND: Micros = 1_000_000;

/// The correct wall-clock time at the start of a run: 2027-01-15 08:00 UTC.
pub(crate) const RUN_START_WALL_MS: u64 = 1_800_000_000_000;

/// The reading of the boot clock when its host boots. It is positive, so that 0 is always in the
/// past.
const BOOT_CLOCK_START_MS: u64 = 1_000;

/// The clocks of one machine or coordinator.
#[derive(Clone, Debug)]
pub struct Clock {
    /// When the host booted.
    booted_at_us: Micros,
    /// The drift of the boot clock in parts per million. A positive value makes it fast.
    drift_ppm: i64,
    /// The offset of the wall clock from the correct time.
    wall_offset_ms: i64,
}

impl Clock {
    /// The clocks of a host that boots at `booted_at_us`.
    #[must_use]
    pub fn new(booted_at_us: Micros, drift_ppm: i64) -> Clock {
        Clock { booted_at_us, drift_ppm, wall_offset_ms: 0 }
    }

    /// Restarts the boot clock. The wall clock keeps its offset.
    pub fn reboot(&mut self, now_us: Micros) {
        self.booted_at_us = now_us;
    }

    /// Sets the offset of the wall clock from the correct time.
    pub fn set_wall_offset(&mut self, offset_ms: i64) {
        self.wall_offset_ms = offset_ms;
    }

    /// The microseconds that the boot clock counts per second of true time: 1,000,000 without
    /// drift.
    fn rate_us_per_second(&self) -> u128 {
        (1_000_000 + self.drift_ppm) as u128
    }

    /// The boot clock in milliseconds. It starts at `BOOT_CLOCK_START_MS`.
    #[must_use]
    pub fn boot_ms(&self, now_us: Micros) -> u64 {
        let uptime_us = u128::from(now_us.saturating_sub(self.booted_at_us));
        BOOT_CLOCK_START_MS + (uptime_us * self.rate_us_per_second() / 1_000_000_000) as u64
    }

    /// The earliest true time at which the boot clock reads `reading_ms`.
    #[must_use]
    pub fn true_time_us(&self, reading_ms: u64) -> Micros {
        let elapsed_boot_ms = u128::from(reading_ms.saturating_sub(BOOT_CLOCK_START_MS));
        let uptime_us = (elapsed_boot_ms * 1_000_000_000).div_ceil(self.rate_us_per_second());
        self.booted_at_us.saturating_add(uptime_us as u64)
    }

    /// The wall clock in milliseconds since 1970.
    #[must_use]
    pub fn wall_ms(&self, now_us: Micros) -> u64 {
        (RUN_START_WALL_MS + now_us / US_PER_MS).saturating_add_signed(self.wall_offset_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn true_time_is_the_earliest_instant_with_the_given_reading() {
        for drift_ppm in [-1_000, -3, 0, 7, 1_000] {
            let clock = Clock::new(5_000_000, drift_ppm);
            for reading_ms in [1_001, 1_777, 50_000, 3_600_000] {
                let true_time_us = clock.true_time_us(reading_ms);
                assert!(clock.boot_ms(true_time_us) >= reading_ms, "{drift_ppm} {reading_ms}");
                assert!(clock.boot_ms(true_time_us - 1) < reading_ms, "{drift_ppm} {reading_ms}");
            }
        }
    }
}
