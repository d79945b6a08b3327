//! Deterministic random numbers from a test's seed. Each use of randomness has its own stream, so
//! that an additional draw in one place does not change the numbers elsewhere.

/// A stream of random numbers (splitmix64).
#[derive(Clone, Debug)]
pub struct SeededRng(u64);

impl SeededRng {
    /// Creates a stream. `purpose` is a label that distinguishes it from the other streams of this
    /// seed.
    pub fn new(seed: u64, purpose: &str) -> SeededRng {
        let mut rng = SeededRng(seed);
        for byte in purpose.bytes() {
            rng.0 = rng.next_u64() ^ u64::from(byte);
        }
        rng
    }

    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    /// A number in the range `start..end`, which excludes `end`.
    pub fn in_range(&mut self, start: u64, end: u64) -> u64 {
        start + self.next_u64() % (end - start)
    }

    /// A random element, or `None` if the slice is empty.
    pub fn choose<T: Clone>(&mut self, items: &[T]) -> Option<T> {
        let index = usize::try_from(self.next_u64() % items.len().max(1) as u64).ok()?;
        items.get(index).cloned()
    }
}
