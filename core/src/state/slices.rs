//! Hashes of the state, slice by slice, for the consistency check between coordinators.
//!
//! The field `State::history_hash` differs when two coordinators decide differently, but misses
//! memory corruption in data that is never read. The field `State::digest` covers only the main
//! tables, and is slow to detect such corruption, since each command adds only a few records to it.
//! So coordinators also hash the whole state in parts, called *slices*, and compare them at equal
//! log positions. Every field of the state is in some slice.
//!
//! **Invariant.** The hashed data and its order depend only on the feature level, so coordinators
//! of different versions compute equal hashes at the same level. Each hashing scheme is called a
//! *schema*, and its number accompanies every hash. Hashes of different schemas are never compared
//! (docs/adr/upgrades.md). `core/tests/suite/schema.rs` fails if a schema changes.

use super::State;
use crate::encoding::chained_hash;
use crate::feature;
use minicbor::{Decode, Encode};
use yard_common::id::{DenseId, FeatureLevel};

/// Jobs make up most of the state, so they are split by id into this many slices.
const JOB_SLICE_COUNT: u16 = 64;

/// Defines one slice for each listed field of the state, as `field => "label"`. The label is the
/// slice's name in the reports of the consistency check and in the recorded hashes of each schema.
/// So it must not change, and some labels are earlier names of their fields.
macro_rules! fields {
    ($($field:ident => $label:literal),+ $(,)?) => {
        /// The labels of the fields, in the order of their slices.
        const FIELD_LABELS: &[&str] = &[$($label),+];

        /// The hash of the field with this index in `FIELD_LABELS`.
        fn hash_of_field(state: &State, index: u16) -> u64 {
            // This pattern has no `..`, so a new field causes a compile error until it gets a
            // slice.
            let State { jobs: _, $($field),+ } = state;
            let mut to_skip = index;
            $(
                if to_skip == 0 {
                    return chained_hash(0, $field);
                }
                to_skip -= 1;
            )+
            let field_count = FIELD_LABELS.len();
            unreachable!("there are {field_count} fields, and this is number {index}: {to_skip}")
        }
    };
}

fields! {
    cluster => "cluster",
    incarnation => "incarnation",
    feature_level => "feature_level",
    leader => "leader",
    membership => "membership",
    applied_index => "applied",
    clock => "clock",
    history_hash => "history_hash",
    digest => "digest",
    workspaces => "workspaces",
    experiments => "experiments",
    experiment_names => "experiment_names",
    principals => "principals",
    tokens => "tokens",
    revocations => "revocations",
    secrets => "secrets",
    pools => "pools",
    queues => "queues",
    settings => "settings",
    volumes => "mounts",
    volume_names => "mount_names",
    quota_table => "holdings",
    nodes => "nodes",
    pending_jobs => "pending",
    dependents => "dependents",
    finished_jobs => "ended",
    task_shapes => "shapes",
    allocations => "allocations",
    scheduler_holds => "reservations",
    dedup => "dedup",
    timers => "timers",
    usage => "usage",
    members => "members",
    last_member_id => "member_last",
    feature_level_version => "level_version",
    missing_paths => "missing",
    evictable_jobs => "past",
    arbiter_sets => "rolls",
    repairs => "repairs",
    spare_or_elastic_allocations => "flexible",
    services => "services",
    managed_pools => "managed_pools",
    machines => "machines",
    last_machine_id => "machine_last",
    machine_index => "machine_index",
    outbox => "outbox",
    sharing => "sharing",
    spending => "spending",
    checkpoints => "checkpoints",
    data => "data",
    kept_jobs => "kept_jobs",
}

/// For each schema, the feature level that introduced it and the number of fields that it hashes.
/// Fields are only ever appended to `State`. A schema with the same count as the previous one
/// hashes the same fields, but the records in them may have gained fields of their own.
const SCHEMAS: &[(FeatureLevel, u16)] = &[
    (feature::replay::INITIAL, 35),
    (feature::replay::NODE_FAULTS, 35),
    (feature::replay::REQUIRED_PATHS, 36),
    (feature::replay::USER_QUOTAS, 37),
    (feature::replay::CAPABILITIES, 37),
    (feature::replay::JOB_DATA, 37),
    (feature::replay::POOL_VOLUMES, 37),
    (feature::replay::FILE_SERVERS, 37),
    (feature::replay::RECOVERY, 40),
    (feature::replay::IMAGES, 40),
    (feature::replay::RESULTS, 40),
    (feature::replay::PROVISIONING, 45),
    (feature::replay::RESTORE_AND_ACCESS, 45),
    (feature::replay::METRICS, 45),
    (feature::replay::SEARCH, 45),
    (feature::replay::PORTAL, 46),
    (feature::replay::SHARING, 47),
    (feature::replay::TASK_DEADLINES, 47),
    (feature::replay::BUDGETS, 48),
    (feature::replay::MANAGED_STORAGE, 49),
    (feature::replay::EXPERIMENTS, 49),
    (feature::replay::AUTO_RESUME, 49),
    (feature::replay::GUARANTEES, 49),
    (feature::replay::STEPS, 49),
    (feature::replay::FLEET_LEASES, 49),
    (feature::replay::HELD_DIAGNOSES, 49),
    (feature::replay::SURVIVING_CHECKPOINTS, 49),
    (feature::replay::SNAPSHOTS, 49),
    (feature::replay::RESUME_RULES, 49),
    (feature::replay::LARGE_CHECKPOINTS, 49),
    (feature::replay::PERSONAL_SECRETS, 49),
    (feature::replay::EXPIRED_REPAIRS, 49),
    (feature::VERIFIED_RESULTS, 51),
];

/// How the state is hashed at a feature level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct HashSchema {
    /// The schema's number, starting at 1.
    #[n(0)]
    pub number: u16,
    /// How many slices a state has.
    #[n(1)]
    pub slice_count: u16,
}

impl HashSchema {
    /// The schema of a feature level.
    #[must_use]
    pub fn for_level(level: FeatureLevel) -> HashSchema {
        let schemas_up_to_level =
            SCHEMAS.iter().take_while(|(first_level, _)| *first_level <= level);
        let (number, field_count) = schemas_up_to_level
            .enumerate()
            .last()
            .map_or((0, 0), |(index, (_, field_count))| (index as u16 + 1, *field_count));
        HashSchema { number, slice_count: JOB_SLICE_COUNT + field_count }
    }
}

/// The name of a slice in reports: the label of its field, or its number among the job slices.
#[must_use]
pub fn slice_name(slice_index: u16) -> String {
    match slice_index.checked_sub(JOB_SLICE_COUNT) {
        None => format!("jobs, part {} of {JOB_SLICE_COUNT}", slice_index + 1),
        Some(field_index) => {
            FIELD_LABELS.get(usize::from(field_index)).map_or("nothing", |label| label).to_string()
        }
    }
}

impl State {
    /// How this state is hashed.
    #[must_use]
    pub fn schema(&self) -> HashSchema {
        HashSchema::for_level(self.feature_level)
    }

    /// The hash of one slice. Equal states have equal hashes.
    ///
    /// # Panics
    /// If the slice does not exist. [`State::schema`] gives the number of slices.
    #[must_use]
    pub fn slice_hash(&self, slice_index: u16) -> u64 {
        match slice_index.checked_sub(JOB_SLICE_COUNT) {
            None => self.hash_of_job_slice(u64::from(slice_index)),
            Some(field_index) => hash_of_field(self, field_index),
        }
    }

    fn hash_of_job_slice(&self, slice: u64) -> u64 {
        let next_id = self.jobs.next_id().0;
        let first_id_of = |slice: u64| {
            let scaled_id = u128::from(next_id) * u128::from(slice) / u128::from(JOB_SLICE_COUNT);
            u64::try_from(scaled_id).unwrap_or(next_id)
        };
        let start_id = first_id_of(slice);
        let end_id = first_id_of(slice + 1);
        let first_job = DenseId::from_index(usize::try_from(start_id).unwrap_or(usize::MAX));
        let slice_jobs = self.jobs.iter_from(first_job).take_while(|(id, _)| id.0 < end_id);
        slice_jobs.fold(next_id, |hash, (id, job)| chained_hash(hash, &(id, job)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::{FeatureLevel, LogIndex};

    fn slice_hashes(state: &State) -> Vec<u64> {
        (0..state.schema().slice_count).map(|slice| state.slice_hash(slice)).collect()
    }

    /// The names of slices that differ.
    fn differing_slices(left: &State, right: &State) -> Vec<String> {
        let pairs = slice_hashes(left).into_iter().zip(slice_hashes(right));
        let differing_pairs = pairs.enumerate().filter(|(_, (left, right))| left != right);
        differing_pairs.map(|(slice, _)| slice_name(slice as u16)).collect()
    }

    #[test]
    fn a_changed_field_changes_only_its_own_slice() {
        let state = State::default();
        assert!(differing_slices(&state, &state.clone()).is_empty());
        let mut changed_state = state.clone();
        changed_state.applied_index = LogIndex(7);
        assert_eq!(differing_slices(&state, &changed_state), ["applied"]);
        changed_state = State { feature_level: feature::replay::USER_QUOTAS, ..state.clone() };
        assert_eq!(differing_slices(&state, &changed_state), ["feature_level"]);
        let mut changed_state = state.clone();
        changed_state.settings.insert("a".into(), "b".into());
        assert_eq!(differing_slices(&state, &changed_state), ["settings"]);
        assert_eq!(slice_name(state.schema().slice_count - 1), "level_version");
        assert_eq!(slice_name(63), "jobs, part 64 of 64");
    }

    #[test]
    fn every_field_is_in_the_latest_schema_and_schemas_only_grow() {
        let (_, field_count) = SCHEMAS.last().unwrap();
        assert_eq!(
            usize::from(*field_count),
            FIELD_LABELS.len(),
            "a new field needs a schema of its own"
        );
        for (&(level, count), &(next_level, next_count)) in SCHEMAS.iter().zip(&SCHEMAS[1..]) {
            assert!(level < next_level && count <= next_count);
        }
        let (first_level, _) = SCHEMAS[0];
        assert_eq!(first_level, feature::replay::INITIAL);
        assert_eq!(HashSchema::for_level(FeatureLevel(99)).number, SCHEMAS.len() as u16);
    }
}
