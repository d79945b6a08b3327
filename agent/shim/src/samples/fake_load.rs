//! The simulated utilization of fake GPUs. It lets users of `yard dev` try out a queue's handling
//! of idle GPUs.

use super::{GpuSample, GpuSamples, LOG_TARGET};
use yard_common::id::JobId;
use yard_core::launch::Variable;

/// The variable in a job's `env` that overrides the node's load for that job.
const LOAD_VARIABLE: &str = "FAKE_GPU_LOAD";

/// The utilization that fake GPUs report while a job runs on them, from 0 to 100 percent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FakeGpuLoad(u32);

impl std::str::FromStr for FakeGpuLoad {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<FakeGpuLoad, &'static str> {
        let percent = text.parse().ok().filter(|percent| *percent <= 100);
        percent.map(FakeGpuLoad).ok_or("this is not a whole number from 0 to 100")
    }
}

impl FakeGpuLoad {
    /// The samples of a job's GPUs: this load, unless the job's `env` sets another.
    pub(super) fn samples(self, job: JobId, env: &[Variable], uuids: &[String]) -> GpuSamples {
        let variable = env.iter().find(|variable| &*variable.name == LOAD_VARIABLE);
        let load = variable.map_or(Ok(self), |variable| variable.value.parse());
        let load = load.unwrap_or_else(|error| {
            tracing::warn!(target: LOG_TARGET, %job, error, "ignoring an invalid {LOAD_VARIABLE}");
            self
        });
        let sample = GpuSample { busy_percent: load.0, ..GpuSample::default() };
        uuids.iter().map(|uuid| (uuid.clone(), sample)).collect()
    }
}
