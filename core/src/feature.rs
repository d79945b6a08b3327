//! Feature levels: their names, what each adds, and the version that introduced it.
//!
//! Code compares the cluster's level with these names, never with numbers. The levels in [`replay`]
//! occur only in stored data. docs/adr/upgrades.md describes how to add a level.

use yard_common::id::FeatureLevel;
pub use yard_common::version::FEATURE_LEVEL_MIN;

/// One row of [`LEVELS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Level {
    /// The number that the cluster stores.
    pub number: FeatureLevel,
    /// The name of its constant.
    pub name: &'static str,
    /// The first version that supports it.
    pub version: &'static str,
    /// A description of the features that the level adds.
    pub adds: &'static str,
}

/// Defines a constant per level, and the table of all levels.
macro_rules! levels {
    (replay { $($replayed:tt)* } $($current:tt)*) => {
        /// The levels up to [`FEATURE_LEVEL_MIN`], which every cluster has once it serves requests.
        /// Only the state machine compares with them, so that an old log replays as it was applied.
        pub mod replay {
            use super::FeatureLevel;
            levels!(constants $($replayed)*);
        }
        levels!(constants $($current)*);
        levels!(table $($replayed)* $($current)*);
    };
    (constants $($number:literal $name:ident $version:literal $adds:literal,)*) => {
        $(#[doc = $adds]
        pub const $name: FeatureLevel = FeatureLevel($number);)*
    };
    (table $($number:literal $name:ident $version:literal $adds:literal,)*) => {
        /// All levels, in ascending order.
        pub const LEVELS: &[Level] = &[$(Level {
            number: FeatureLevel($number),
            name: stringify!($name),
            version: $version,
            adds: $adds,
        }),*];
    };
}

levels! { replay {
    0 INITIAL "0.1.0" "The commands of the first release.",
    1 NODE_FAULTS "0.1.0" "Cordons for node faults only, taking back unstarted tasks from nodes, \
        and looser rules for user names and logins.",
    2 REQUIRED_PATHS "0.1.0" "Jobs avoid nodes that lack a path; quotas count unstarted tasks.",
    3 USER_QUOTAS "0.1.0" "Per-user quotas on jobs and requests; revocation of users.",
    4 CAPABILITIES "0.1.0" "Agents report capabilities, and jobs can require them.",
    5 JOB_DATA "0.2.0" "Jobs with uploaded code, secrets and volumes.",
    6 POOL_VOLUMES "0.2.0" "Cloud and pool volumes, placement by inputs, removal of jobs.",
    7 FILE_SERVERS "0.2.0" "File servers, public volumes, placement by cached data.",
    8 RECOVERY "0.2.0" "Fencing, checkpoints, gang repair, spares, elastic jobs, cloud notices.",
    9 IMAGES "0.2.0" "Container images and registry credentials.",
    10 RESULTS "0.3.0" "Stricter rules for success; fields that protect outputs and checkpoints.",
    11 PROVISIONING "0.4.0" "Managed pools, provider services, and spot machines.",
    12 RESTORE_AND_ACCESS "0.5.0"
        "Checkpoints and attempt numbers that survive a restore; access control.",
    13 METRICS "0.6.0" "Jobs with metric sources or an external tracker.",
    14 SEARCH "0.7.0" "Hyperparameter searches and batch scoring.",
    15 PORTAL "0.8.0" "The portal and single sign-on; network restrictions; on-demand fallback.",
    16 SHARING "0.9.0" "Queue policies, preemption, fair share, reservations and `any_of`.",
    17 TASK_DEADLINES "0.10.0" "Taking back queued array tasks keeps the current task's deadline.",
    18 BUDGETS "0.11.0" "Budgets, limits on wasted machine time, and users that are linked to \
        single sign-on accounts by issuer and subject.",
    19 MANAGED_STORAGE "0.13.0" "Checkpoints and batch scoring results without shared storage.",
    20 EXPERIMENTS "0.14.0" "Retries of failed trials and unfinished batches, ranking by the best \
        value, and parameters of any type.",
    21 AUTO_RESUME "0.15.0" "Hang detection by progress, `auto_resume`, the memory of bad nodes, \
        and conditions of network links.",
    22 GUARANTEES "0.17.0" "Promised holds, queue rules, guarantees and quotas per GPU model, \
        and reservations that repeat and begin on time.",
    23 STEPS "0.18.0" "Job steps, annotations, and requeueing at the time limit.",
    24 FLEET_LEASES "0.19.0" "A default lease that grows with the number of nodes.",
    25 HELD_DIAGNOSES "0.20.0" "`auto_resume` decides about a failure while its job is on hold.",
    26 SURVIVING_CHECKPOINTS "0.21.0" "After a restore, jobs resume from managed checkpoints that \
        are newer than the backup.",
    27 SNAPSHOTS "0.22.0" "Snapshots of `checkpoint.path`, and `checkpoint.resume_args`.",
    28 RESUME_RULES "0.23.0" "`auto_resume` retries any error after progress, fails no job for an \
        uncertain hang, and blames a node only on evidence.",
    29 LARGE_CHECKPOINTS "0.24.0" "Large files of checkpoints are verified in chunks, replicas are \
        balanced, and a restore does not time out while it advances.",
    30 PERSONAL_SECRETS "0.25.0" "Personal secrets, `singleton` jobs, and a limit on `after.each` \
        that counts only such dependents.",
    31 EXPIRED_REPAIRS "0.26.0" "A gang releases its nodes on time even if the leader was paused \
        during its diagnosis.",
}
    32 VERIFIED_RESULTS "0.27.0" "Nodes report all of their subnets, and get no jobs while their \
        control stream is broken. A job fails if a part of its command, a write or a scored item \
        does. A retry of an array has all of its tasks. Named data. Attempts free their resources \
        while their outputs are copied, and a job with stored files stays until it is removed. A \
        job whose checkpoints do not load fails instead of starting over. All nodes of a job get \
        the same Python packages. One command changes a pool and its budgets.",
}

/// The highest feature level that this version supports.
pub const FEATURE_LEVEL_MAX: FeatureLevel = LEVELS[LEVELS.len() - 1].number;

/// The version of the data format that a cluster writes at this feature level.
/// docs/operating/upgrade.md lists these versions.
#[must_use]
pub const fn data_format(level: FeatureLevel) -> u32 {
    level.0 + 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::HashSchema;

    /// The major and minor numbers of a version. A patch release keeps the level of its minor
    /// version.
    fn major_and_minor(version: &str) -> (u32, u32) {
        let mut numbers = version.split('.').map(|number| number.parse().unwrap());
        (numbers.next().unwrap(), numbers.next().unwrap())
    }

    #[test]
    fn every_new_level_has_its_own_version() {
        // Versions before 0.3.0 covered several levels each.
        let later_levels = &LEVELS[replay::IMAGES.0 as usize..];
        for (previous_level, level) in later_levels.iter().zip(&later_levels[1..]) {
            let is_newer = major_and_minor(previous_level.version) < major_and_minor(level.version);
            assert!(is_newer, "level {} needs a new minor version", level.name);
        }
        let newest_level = LEVELS.last().unwrap();
        let current_version = env!("CARGO_PKG_VERSION");
        assert!(
            major_and_minor(current_version) >= major_and_minor(newest_level.version),
            "raise the version in Cargo.toml"
        );
        let changelog = include_str!("../../CHANGELOG.md");
        assert!(
            changelog.contains(&format!("\n## {current_version}\n")),
            "add {current_version} to CHANGELOG.md"
        );
    }

    #[test]
    fn the_lowest_served_level_is_that_of_the_oldest_supported_version() {
        let version = LEVELS[FEATURE_LEVEL_MIN.0 as usize].version;
        assert_eq!(version, yard_common::version::PEER_VERSION_MIN);
    }

    #[test]
    fn levels_are_consecutive_and_each_has_a_data_format() {
        for (number, level) in (0..).zip(LEVELS) {
            assert_eq!(level.number, FeatureLevel(number));
            assert_eq!(
                data_format(level.number),
                u32::from(HashSchema::for_level(level.number).number)
            );
        }
    }
}
