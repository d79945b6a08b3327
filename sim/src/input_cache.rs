//! Each machine's cache of job inputs, and statistics of how much data is copied. The scheduler
//! prefers machines that have a job's inputs, but the leader's knowledge of the caches may be
//! stale.

use crate::world::World;
use yard_common::id::JobId;
use yard_core::locality::{CacheEntry, LocalityKey, LocalityKeys};

/// The number of inputs that a machine caches. The least recently used one is evicted first.
const CACHED_INPUTS_MAX: usize = 3;
/// The sizes of the inputs that jobs share. An input's locality key is its index in this array.
const INPUT_SIZES_GIB: [u64; 6] = [1, 2, 4, 20, 80, 300];

/// The locality keys of a job's inputs. `request_number` is the number of the request that submits
/// the job. Every third job has no input, and the others have one.
#[must_use]
pub fn input_locality_keys(request_number: u64) -> Option<Box<LocalityKeys>> {
    let key = LocalityKey(request_number / 3 % INPUT_SIZES_GIB.len() as u64);
    let keys = LocalityKeys { inputs: vec![key], packages: None, image: None };
    let has_input = !request_number.is_multiple_of(3);
    has_input.then(|| keys.into())
}

impl World {
    /// Copies a job's inputs into a machine's cache, or marks them as recently used if they are
    /// already there. Adds their sizes to the statistics.
    pub fn copy_inputs(&mut self, machine_index: usize, job_id: JobId) {
        let compiled = self.ground_truth.jobs.get(&job_id).map(|job| &job.compiled);
        let keys = compiled.and_then(|compiled| compiled.locality.as_ref());
        let cache = &mut self.machines[machine_index].cached_inputs;
        for key in keys.into_iter().flat_map(|keys| &keys.inputs) {
            let size_gib = INPUT_SIZES_GIB[key.0 as usize % INPUT_SIZES_GIB.len()];
            match cache.iter().position(|entry| entry.key == *key) {
                Some(position) => {
                    cache.remove(position);
                    self.stats.input_cache_hits_gib += size_gib;
                }
                None => self.stats.inputs_copied_gib += size_gib,
            }
            cache.push(CacheEntry { key: *key, bytes: size_gib << 30 });
            let excess_count = cache.len().saturating_sub(CACHED_INPUTS_MAX);
            cache.drain(..excess_count);
        }
    }
}
