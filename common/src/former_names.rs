//! The former names of this crate's methods and associated constants.
//!
//! They forward to the present names, so that code written for earlier releases of the Rust SDK
//! still compiles. New code uses the present names. `client/sdk/tests/released_names` checks that
//! no released name disappears.
//!
//! The former names of other items, such as types and functions, are not here. Each is an alias in
//! the item's own module, because that module is part of the released path.

use crate::amount::{AmountError, Amounts, Cpus};
use crate::cause::ExitCause;
use crate::gpu::{DeviceSet, GpuGrant};
use crate::id::TaskIndex;
use crate::image::Digest;
use crate::spec::array::{Array, Sweep};
use crate::spec::each::Each;
use crate::spec::interpreter::Interpreter;
use crate::spec::policy::Checkpoint;
use crate::spec::run::{Image, Launch};
use crate::spec::scalar::Count;
use crate::spec::search::{Method, Search};
use crate::spec::text::Ident;
use crate::spec::tree::Node;
use crate::spec::volume::Volume;
use crate::spec::{Draft, Feature, JobFields, JobSpec, Problems};

#[doc(hidden)]
impl Cpus {
    pub fn cores(count: u32) -> Result<Cpus, AmountError> {
        Self::from_cores(count)
    }
}

#[doc(hidden)]
impl Amounts {
    #[must_use]
    pub fn fits(&self, available: &Amounts) -> bool {
        self.fits_in(available)
    }
}

#[doc(hidden)]
impl ExitCause {
    #[must_use]
    pub fn blames_machine(self) -> bool {
        self.blames_node()
    }
}

#[doc(hidden)]
impl GpuGrant {
    #[must_use]
    pub fn part(position: usize, parts: u16) -> GpuGrant {
        Self::fraction(position, parts)
    }
}

#[doc(hidden)]
impl DeviceSet {
    #[must_use]
    pub fn one(position: usize) -> DeviceSet {
        Self::single(position)
    }
}

#[doc(hidden)]
impl Digest {
    #[must_use]
    pub fn of_hex(digits: &str) -> Option<Digest> {
        Self::from_hex(digits)
    }
}

#[doc(hidden)]
impl Array {
    #[must_use]
    pub fn rows(&self) -> Option<u32> {
        self.row_count()
    }
}

#[doc(hidden)]
impl Sweep {
    #[must_use]
    pub fn task(&self, index: TaskIndex) -> Vec<(&Ident, String)> {
        self.task_params(index)
    }
}

#[doc(hidden)]
impl JobSpec {
    pub fn confidential(&self) -> impl Iterator<Item = &str> {
        self.confidential_env_names()
    }

    #[must_use]
    pub fn to_json_with_class(&self) -> String {
        self.to_json_with_isolation()
    }
}

#[doc(hidden)]
impl Draft {
    #[must_use]
    pub fn notes_without_parameters(&self) -> &[String] {
        self.notes_without_single_column_note()
    }

    pub fn jobs_before(&mut self) -> Vec<&mut String> {
        self.dependency_selectors_mut()
    }

    #[must_use]
    pub fn each_file(&self) -> Option<&str> {
        self.parameter_file()
    }

    #[must_use]
    pub fn names_isolation(&self) -> bool {
        self.has_explicit_isolation()
    }

    #[must_use]
    pub fn print_resolved(&self, spec: &JobSpec) -> String {
        self.resolved_yaml(spec)
    }
}

#[doc(hidden)]
impl Each {
    #[must_use]
    pub fn count(&self) -> Option<u32> {
        self.row_count()
    }
}

#[doc(hidden)]
impl Interpreter {
    #[must_use]
    pub fn has_environment(&self) -> bool {
        self.inherits_environment()
    }
}

#[doc(hidden)]
impl Checkpoint {
    #[must_use]
    pub fn notice_ms(&self) -> u64 {
        self.wait_ms()
    }
}

#[doc(hidden)]
impl Problems {
    #[must_use]
    pub fn left_out(&self) -> usize {
        self.omitted_count()
    }
}

#[doc(hidden)]
impl JobFields {
    #[must_use]
    pub fn container(&self) -> Option<&Image> {
        self.container_image()
    }
}

#[doc(hidden)]
impl Launch {
    #[must_use]
    pub fn is_per_gpu(self) -> bool {
        self.starts_rank_per_gpu()
    }

    #[must_use]
    pub fn is_over_mpi(self) -> bool {
        self.uses_mpi()
    }
}

#[doc(hidden)]
impl<const MIN: u32, const MAX: u32> Count<MIN, MAX> {
    pub const LEAST: Self = Self::SMALLEST;
}

#[doc(hidden)]
impl Search {
    #[must_use]
    pub fn sampling(&self) -> Method {
        self.sampling_method()
    }

    #[must_use]
    pub fn count(&self) -> u32 {
        self.trial_count()
    }

    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.state_bytes()
    }
}

#[doc(hidden)]
impl Node {
    #[must_use]
    pub fn shown(&self) -> String {
        self.short_description()
    }

    #[must_use]
    pub fn joined(&self) -> Option<String> {
        self.comma_separated_items()
    }
}

#[doc(hidden)]
impl Volume {
    #[must_use]
    pub fn is_old(&self) -> bool {
        self.is_supported_before_level_6()
    }

    pub fn plain_options(&self) -> impl Iterator<Item = (&str, String)> {
        self.mount_program_options()
    }
}

#[doc(hidden)]
impl Feature {
    #[must_use]
    pub fn meanwhile(self) -> &'static str {
        self.workaround()
    }
}
