//! Capabilities: what the agent of a machine can do for jobs, by name.
//!
//! A job asks only for what earlier agents cannot do ([`crate::job::NodeSelector::needs`]): an
//! agent that reports nothing goes on getting the jobs that it can run.

use crate::detail::{self, Detail};
use minicbor::{Decode, Encode};
use yard_common::limits::{CAPABILITIES_MAX, LABEL_BYTES_MAX};

/// Agents that report it carry out launch specs. Earlier ones read the job's text themselves.
pub const LAUNCH: &str = "launch";
/// Agents that report it connect the shims of a gang; `found` is the port at which they listen for
/// each other, if they do.
pub const GANG: &str = "gang";
/// Agents that report it put programs of a launcher before others on the `PATH` of jobs, and tell
/// ranks which one of their group they are.
pub const FRAMEWORKS: &str = "launch.frameworks";
/// Machines that report it see a directory which the others see too: the one that they name.
pub const SHARED: &str = "shared";

/// Agents that report it start ranks of MPICH and Intel MPI, which speak PMI with them.
pub const PMI: &str = "launch.pmi";

/// Agents that report it fetch the files that are shipped with a job.
pub const CODE: &str = "code";
/// Machines that report it make a virtual environment of the packages that a job lists.
pub const PACKAGES: &str = "packages";
/// Machines that report it do so also by a lock file, which uv alone reads.
pub const PACKAGES_LOCKED: &str = "packages.locked";
/// Nodes that report it create conda environments.
pub const PACKAGES_CONDA: &str = "packages.conda";
/// Agents that report it apply the options of `python`, such as its extras.
pub const PACKAGES_OPTIONS: &str = "packages.options";
/// Machines that report it hand secrets to ranks, and keep them in memory.
pub const SECRETS: &str = "secrets";
/// Agents that report it mask the values of secrets in logs.
pub const MASK_SECRETS: &str = "secrets.mask";
/// Agents that report it look for inputs before ranks start.
pub const INPUTS: &str = "inputs";
/// Agents that report it download inputs that are outputs of other jobs.
pub const JOB_INPUTS: &str = "inputs.jobs";
/// Agents that report it save what a job leaves before they tell of its end.
pub const SAVE: &str = "save";
/// Agents that report it collect outputs from the working directory.
pub const PATH_OUTPUTS: &str = "outputs.path";
/// Agents that report it follow files, take them, and show those on volumes.
pub const FILES: &str = "files";
/// Agents that report it take reports of checkpoints, and ask for one before they stop a job.
pub const CHECKPOINT: &str = "checkpoint";
/// Agents that report it support `checkpoint.format`, `resume_flag` and `per_task`, and check that
/// the nodes of a gang share `checkpoint.dir`.
pub const CHECKPOINT_RESUME: &str = "checkpoint.resume";
/// Agents that report it give each task of an array its own directory in simple mode. A job does
/// so only if its plan needs this, so one that was submitted below feature level 10 keeps its
/// directory.
pub const CHECKPOINT_TASKS: &str = "checkpoint.tasks";

/// Machines that report it start ranks in an image.
pub const IMAGE: &str = "images";
/// Machines that report it show the files of root in an image as those of the job's user.
pub const IMAGE_ROOT: &str = "images.root";
/// Machines that report it unpack images that are one squashfs.
pub const IMAGE_SQUASHFS: &str = "images.squashfs";

/// Agents that report it ask arbiters and are one, stop ranks before their fence kills them, and
/// keep to leases of jobs.
pub const FENCING: &str = "fencing";

/// Machines that report it serve directories to the others; `found` is the port at which they do,
/// unless all others are on the same machine.
pub const SERVE: &str = "serve";

/// How the names begin by which machines say that a volume does not answer there: `volume.` and a
/// hash of what it is. What nobody says anything of is well.
const VOLUME: &str = "volume.";

/// Of a volume, by the hash of what it is: that it answers.
#[must_use]
pub fn of_volume(hash: u64) -> Box<str> {
    format!("{VOLUME}{hash:016x}").into()
}

/// Whether a machine has it as long as it does not say otherwise.
#[must_use]
pub fn is_volume(name: &str) -> bool {
    name.starts_with(VOLUME)
}

/// Of a machine with several addresses in a subnet: those that stand at no subnet, in `found`.
pub const ADDRESSES: &str = "network";

/// The kind of volumes that a node of the cluster serves.
pub const NODE: &str = "node";

/// Machines that report it mount volumes of this kind: `mount.nfs`. That is also how they mount
/// what one of them serves.
#[must_use]
pub fn of_mount(kind: &str) -> Box<str> {
    let kind = if kind == NODE { "nfs" } else { kind };
    format!("mount.{kind}").into()
}

/// The kind of volumes that programs of the node mount. Behind a point stands which one:
/// `mount.custom.juicefs`.
pub const CUSTOM: &str = "custom";

/// Whether it is for the data of a job. A coordinator that does not know these would tell nodes of
/// the job without them, and its ranks would run without their secrets and volumes.
#[must_use]
pub fn is_of_data(name: &str) -> bool {
    [CODE, PACKAGES, PACKAGES_LOCKED, SECRETS, INPUTS, SAVE].contains(&name)
        || name.starts_with("mount.")
}

/// Capabilities for job fields that coordinators below feature level 10 cannot read. A job that
/// needs one is refused until the cluster has that level.
pub(super) const OF_RESULTS: &[&str] = &[
    JOB_INPUTS,
    PACKAGES_CONDA,
    PACKAGES_OPTIONS,
    PATH_OUTPUTS,
    CHECKPOINT_RESUME,
    CHECKPOINT_TASKS,
    MASK_SECRETS,
];

/// Something that an agent can do for jobs, or could if the machine had what it takes.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Capability {
    /// Such as `launch`, `images` or `mount.nfs`.
    #[n(0)]
    pub name: Box<str>,
    /// The programs and versions that were found for it. For people.
    #[n(1)]
    pub found: Box<str>,
    /// Why the machine cannot do it, with the fix; none: it can.
    #[n(2)]
    pub lacks: Option<Box<str>>,
}

/// Why a machine cannot do something for jobs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Incapacity {
    /// Its agent, of this version, does not know of it.
    Unknown(Box<str>),
    /// What it lacks for it, with the fix.
    Lacks(Box<str>),
}

/// Checks what an agent reports.
///
/// # Errors
/// What is wrong with it.
pub fn check_capabilities(found: &[Capability]) -> Result<(), Detail> {
    if found.len() > CAPABILITIES_MAX || !found.is_sorted_by(|a, b| a.name < b.name) {
        return Err(detail::invalid_capabilities(CAPABILITIES_MAX));
    }
    let is_long = |one: &Capability| {
        let texts = [Some(&one.name), Some(&one.found), one.lacks.as_ref()];
        texts.into_iter().flatten().any(|text| text.len() > LABEL_BYTES_MAX)
    };
    match found.iter().find(|one| one.name.is_empty() || is_long(one)) {
        Some(one) => {
            let name = detail::quote(&one.name, 80);
            Err(detail::invalid_capability(name, LABEL_BYTES_MAX))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(name: &str) -> Capability {
        Capability { name: name.into(), found: "".into(), lacks: None }
    }

    #[test]
    fn reports_are_sorted_and_bounded() {
        assert_eq!(check_capabilities(&[named("image"), named(LAUNCH)]), Ok(()));
        let many: Vec<_> = (0..=CAPABILITIES_MAX).map(|at| named(&format!("{at:03}"))).collect();
        assert_eq!(check_capabilities(&many[1..]), Ok(()));
        let long = Capability { found: "x".repeat(LABEL_BYTES_MAX + 1).into(), ..named("a") };
        for bad in
            [&many[..], &[named("b"), named("a")], &[named("a"), named("a")], &[named("")], &[long]]
        {
            assert!(check_capabilities(bad).is_err(), "{:?}", bad.first());
        }
    }
}
