//! What machines keep of the inputs of jobs, and how much of it is copied. The scheduler prefers
//! machines that have it; what a leader knows of that may be old, or wrong.

use crate::world::World;
use yard_common::id::JobId;
use yard_core::locality::{Kept, LocalityKey, LocalityKeys};

/// Things that a machine has room for; what was used longest ago goes first.
const KEPT_MAX: usize = 3;
/// Inputs that jobs share, and how large each is.
const SIZES_GIB: [u64; 6] = [1, 2, 4, 20, 80, 300];

/// What a job reads: every third reads nothing.
#[must_use]
pub fn inputs_of(nth: u64) -> Option<Box<LocalityKeys>> {
    let key = LocalityKey(nth / 3 % SIZES_GIB.len() as u64);
    let keys = LocalityKeys { inputs: vec![key], packages: None, image: None };
    (!nth.is_multiple_of(3)).then(|| keys.into())
}

impl World {
    /// A machine copies what a job reads, unless it has it.
    pub fn copy_inputs(&mut self, at: usize, job: JobId) {
        let plan = self.truth.jobs.get(&job).map(|known| &known.plan);
        let keys = plan.and_then(|plan| plan.locality.as_ref());
        let kept = &mut self.machines[at].kept;
        for key in keys.into_iter().flat_map(|keys| &keys.inputs) {
            let gib = SIZES_GIB[key.0 as usize % SIZES_GIB.len()];
            match kept.iter().position(|one| one.key == *key) {
                Some(before) => {
                    kept.remove(before);
                    self.stats.found_gib += gib;
                }
                None => self.stats.copied_gib += gib,
            }
            kept.push(Kept { key: *key, bytes: gib << 30 });
            let more = kept.len().saturating_sub(KEPT_MAX);
            kept.drain(..more);
        }
    }
}
