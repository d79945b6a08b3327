//! Exit causes: why an attempt ended. The set is closed, and users see the variant names.

use minicbor::{Decode, Encode};
use std::fmt;

/// Why an attempt (or one rank of it) ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum ExitCause {
    /// The process exited with this code; 0 is success.
    #[n(0)]
    Exited(#[n(0)] i32),
    /// The process was killed by this signal, which Trainyard did not send.
    #[n(1)]
    Signaled(#[n(0)] i32),
    /// The kernel killed the process at its memory limit. This differs from an exit with code 137.
    #[n(2)]
    OutOfMemory,
    /// The attempt's time limit expired.
    #[n(3)]
    TimedOut,
    /// The scheduler took the attempt's resources for other work, such as a task of higher
    /// priority.
    #[n(4)]
    Preempted,
    /// An operator drained one of the attempt's nodes.
    #[n(5)]
    Drained,
    /// A user suspended the job.
    #[n(6)]
    Suspended,
    /// A node was shut down, or is about to be, for example after a cloud's notice.
    #[n(7)]
    PlannedEvent,
    /// An elastic gang changed its size.
    #[n(8)]
    Resized,
    /// A user requested a new attempt.
    #[n(9)]
    Requeued,
    /// A user cancelled the job.
    #[n(10)]
    Cancelled,
    /// A job that this job depends on finished without the required outcome.
    #[n(11)]
    DependencyFailed,
    /// A node of the gang became unreachable or died.
    #[n(12)]
    NodeLost,
    /// A GPU failed, with this XID (the driver's error number).
    #[n(13)]
    GpuFault(#[n(0)] u32),
    /// The attempt used more disk space on a node than the job requests. The node's disk need not
    /// be full.
    #[n(14)]
    DiskFull,
    /// The attempt stalled (showed no activity) or hung (made no progress) for too long.
    #[n(15)]
    Stalled,
    /// The rank was stopped because another rank of the gang exited first. This cause is never
    /// reported as the reason for a failure.
    #[n(16)]
    StoppedWithGang,
    /// The process could not be started, with this `errno`.
    #[n(17)]
    StartFailed(#[n(0)] i32),
    /// A prepare step failed.
    #[n(18)]
    PrepareFailed(#[n(0)] PrepareStep),
    /// The exit status is unknown. Trainyard never guesses it, and never shows it as success. A
    /// lost node is `NodeLost` instead.
    #[n(19)]
    Lost(#[n(0)] LostReason),
    /// The node ran out of memory, and the kernel killed a process of the attempt even though the
    /// attempt was within its own limit.
    #[n(20)]
    NodeOutOfMemory,
    /// An input of the job was missing on the node. The number is its position among the inputs,
    /// sorted by name.
    #[n(21)]
    InputMissing(#[n(0)] u16),
    /// The ranks succeeded, but some of their writes did not reach the disk or a volume's server.
    #[n(22)]
    WritesLost,
}

/// Why the preparation of an attempt failed. Most variants name the prepare step that failed, and
/// some a more specific cause. Users see the variant names, as in `PrepareFailed(Mount)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(index_only)]
pub enum PrepareStep {
    /// The owner's Unix account does not exist on the node, or may not run jobs.
    #[n(0)]
    Account,
    /// The working directory does not exist on the node.
    #[n(1)]
    Workdir,
    /// The code could not be fetched or unpacked.
    #[n(2)]
    Code,
    /// A volume could not be mounted, or data such as an input could not be provided. A mount that
    /// fails through the job's fault is `Setup` instead.
    #[n(3)]
    Mount,
    /// The container image could not be fetched.
    #[n(4)]
    Image,
    /// A secret could not be read or delivered.
    #[n(5)]
    Secret,
    /// The job's own `prepare` command failed, or another step failed through the job's fault, such
    /// as an invalid mount. This is unrelated to a pool's setup script.
    #[n(6)]
    Setup,
    /// A GPU of the assignment did not respond, or was not idle.
    #[n(7)]
    GpuCheck,
    /// Resource limits or a cgroup could not be set up.
    #[n(8)]
    Limits,
    /// The gang did not pass its start barrier, where all nodes wait for each other: it timed out,
    /// a port was unavailable, or a network check between its nodes failed.
    #[n(9)]
    Barrier,
    /// The node's disk is nearly full.
    #[n(10)]
    Disk,
    /// The node failed the custom health check that its operator configured.
    #[n(11)]
    NodeCheck,
    /// The directory for the log export (`logs.dir`) cannot be created.
    #[n(12)]
    LogDir,
    /// The owner has no Unix login, so nodes have no account to run the job as.
    #[n(13)]
    Login,
    /// The job's image does not exist, is not accessible with the job's credentials, or cannot run.
    #[n(14)]
    ImageRefused,
    /// The registry rejects the credentials of a job that had access to its image before.
    #[n(15)]
    ImageCredentials,
    /// No coordinator has the job's code any more. Another attempt cannot help.
    #[n(16)]
    CodeLost,
    /// No coordinator can decrypt one of the job's secrets.
    #[n(17)]
    SecretKey,
}

/// Why an exit status is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(index_only)]
pub enum LostReason {
    /// The shim that watched the process died.
    #[n(0)]
    Shim,
    /// The node rebooted before the exit was recorded.
    #[n(1)]
    Reboot,
    /// The record of the exit was damaged on the node's disk.
    #[n(2)]
    Record,
    /// The agent has no record of the assignment.
    #[n(3)]
    Unknown,
    /// The node's lease expired, so its shim killed the ranks.
    #[n(4)]
    LeaseExpired,
}

/// Who is responsible for the end of an attempt. This selects the retry budget that is charged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// The attempt succeeded.
    None,
    /// The user's code or limits.
    User,
    /// A node, a disk, a network, or Trainyard itself.
    Infra,
    /// The cluster took the resources back: for a drain, a planned event, a resize, or any
    /// preemption, not only one that enforces a guarantee.
    Reclaim,
    /// The job's owner or an operator requested the stop.
    Request,
}

impl ExitCause {
    /// Whether the cause is exit code 0, the only success.
    #[must_use]
    pub fn is_success(self) -> bool {
        self == ExitCause::Exited(0)
    }

    /// Who is responsible for this cause. Users rely on this mapping.
    #[must_use]
    pub fn fault(self) -> Fault {
        match self {
            ExitCause::Exited(0) => Fault::None,
            ExitCause::Exited(_)
            | ExitCause::Signaled(_)
            | ExitCause::OutOfMemory
            | ExitCause::DiskFull
            | ExitCause::TimedOut
            | ExitCause::Stalled
            | ExitCause::InputMissing(_)
            | ExitCause::WritesLost
            | ExitCause::DependencyFailed => Fault::User,
            ExitCause::Preempted
            | ExitCause::Drained
            | ExitCause::PlannedEvent
            | ExitCause::Resized => Fault::Reclaim,
            ExitCause::Suspended | ExitCause::Requeued | ExitCause::Cancelled => Fault::Request,
            ExitCause::NodeLost
            | ExitCause::NodeOutOfMemory
            | ExitCause::GpuFault(_)
            | ExitCause::StoppedWithGang
            | ExitCause::Lost(_) => Fault::Infra,
            ExitCause::StartFailed(_) => Fault::User,
            ExitCause::PrepareFailed(step) => step.fault(),
        }
    }

    /// Whether the cause is blamed on the node where it occurred. Users then see the node named as
    /// the culprit, and the failure counts against that node. A node is not blamed for a problem
    /// with something that the job asks for, such as its image. Nor is it blamed for events that
    /// may be intentional, such as stopping the agent, the node or the coordinators.
    #[must_use]
    pub fn blames_node(self) -> bool {
        match self {
            ExitCause::GpuFault(_)
            | ExitCause::NodeOutOfMemory
            | ExitCause::Lost(LostReason::Record) => true,
            ExitCause::PrepareFailed(step) => step.blames_node(),
            ExitCause::Exited(_)
            | ExitCause::Signaled(_)
            | ExitCause::OutOfMemory
            | ExitCause::DiskFull
            | ExitCause::TimedOut
            | ExitCause::Stalled
            | ExitCause::StartFailed(_)
            | ExitCause::InputMissing(_)
            | ExitCause::WritesLost
            | ExitCause::DependencyFailed
            | ExitCause::Preempted
            | ExitCause::Drained
            | ExitCause::PlannedEvent
            | ExitCause::Resized
            | ExitCause::Suspended
            | ExitCause::Requeued
            | ExitCause::Cancelled
            | ExitCause::NodeLost
            | ExitCause::StoppedWithGang
            | ExitCause::Lost(
                LostReason::Shim
                | LostReason::Reboot
                | LostReason::Unknown
                | LostReason::LeaseExpired,
            ) => false,
        }
    }
}

/// A short description of the common `errno` values with which a program fails to start. The
/// numbers are those of Linux.
#[must_use]
pub fn start_error_text(errno: i32) -> Option<&'static str> {
    match errno {
        // ENOENT, ENOTDIR.
        2 | 20 => Some("not found"),
        // EACCES.
        13 => Some("not executable"),
        // ENOEXEC.
        8 => Some("not a program"),
        // E2BIG.
        7 => Some("too many arguments"),
        _ => None,
    }
}

impl PrepareStep {
    /// Whose fault a failure of this step is.
    #[must_use]
    pub fn fault(self) -> Fault {
        match self {
            PrepareStep::Workdir
            | PrepareStep::Setup
            | PrepareStep::Secret
            | PrepareStep::LogDir
            | PrepareStep::Login
            | PrepareStep::ImageRefused => Fault::User,
            PrepareStep::Account
            | PrepareStep::Code
            | PrepareStep::CodeLost
            | PrepareStep::SecretKey
            | PrepareStep::Mount
            | PrepareStep::Image
            | PrepareStep::ImageCredentials
            | PrepareStep::GpuCheck
            | PrepareStep::Limits
            | PrepareStep::Barrier
            | PrepareStep::Disk
            | PrepareStep::NodeCheck => Fault::Infra,
        }
    }

    /// Whether a failure of this step is blamed on the node. The node is not blamed if the step
    /// depends on something that the job names, such as its image, because it would fail in the
    /// same way on every node.
    fn blames_node(self) -> bool {
        match self {
            PrepareStep::GpuCheck
            | PrepareStep::Limits
            | PrepareStep::Disk
            | PrepareStep::NodeCheck => true,
            PrepareStep::Account
            | PrepareStep::Workdir
            | PrepareStep::Code
            | PrepareStep::CodeLost
            | PrepareStep::Mount
            | PrepareStep::Image
            | PrepareStep::Secret
            | PrepareStep::SecretKey
            | PrepareStep::Setup
            | PrepareStep::Barrier
            | PrepareStep::LogDir
            | PrepareStep::Login
            | PrepareStep::ImageRefused
            | PrepareStep::ImageCredentials => false,
        }
    }
}

/// The name of a standard Linux signal, such as `SIGSEGV` for 11. Real-time signals have none.
#[must_use]
pub fn signal_name(signal: i32) -> Option<&'static str> {
    const NAMES: &str = "SIGHUP SIGINT SIGQUIT SIGILL SIGTRAP SIGABRT SIGBUS SIGFPE SIGKILL \
        SIGUSR1 SIGSEGV SIGUSR2 SIGPIPE SIGALRM SIGTERM SIGSTKFLT SIGCHLD SIGCONT SIGSTOP SIGTSTP \
        SIGTTIN SIGTTOU SIGURG SIGXCPU SIGXFSZ SIGVTALRM SIGPROF SIGWINCH SIGIO SIGPWR SIGSYS";
    NAMES.split(' ').nth(usize::try_from(signal).ok()?.checked_sub(1)?)
}

/// `{}` is the stable form that programs read, as in `YARD_LAST_CAUSE`: `Signaled(11)`. `{:#}` is
/// for people, and names the signal: `Signaled(SIGSEGV)`.
impl fmt::Display for ExitCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ExitCause::Exited(code) => write!(f, "Exited({code})"),
            ExitCause::Signaled(signal) => match signal_name(*signal).filter(|_| f.alternate()) {
                Some(name) => write!(f, "Signaled({name})"),
                None => write!(f, "Signaled({signal})"),
            },
            ExitCause::GpuFault(xid) => write!(f, "GpuFault(xid {xid})"),
            ExitCause::StartFailed(errno) => match start_error_text(*errno) {
                Some(description) => write!(f, "StartFailed({description})"),
                None => write!(f, "StartFailed(errno {errno})"),
            },
            ExitCause::PrepareFailed(step) => write!(f, "PrepareFailed({step:?})"),
            ExitCause::Lost(reason) => write!(f, "Lost({reason:?})"),
            // The failure report names the input; its position would mean nothing to users.
            ExitCause::InputMissing(_) => write!(f, "InputMissing"),
            other => write!(f, "{other:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_alternate_form_names_the_signal() {
        for (signal, name) in [(1, "SIGHUP"), (11, "SIGSEGV"), (31, "SIGSYS"), (37, "37"), (0, "0")]
        {
            let cause = ExitCause::Signaled(signal);
            assert_eq!(format!("{cause:#}"), format!("Signaled({name})"));
            assert_eq!(cause.to_string(), format!("Signaled({signal})"));
        }
    }

    #[test]
    fn only_exit_zero_is_success() {
        assert!(ExitCause::Exited(0).is_success());
        for cause in [ExitCause::Exited(1), ExitCause::Signaled(9), ExitCause::StoppedWithGang] {
            assert!(!cause.is_success(), "{cause}");
        }
    }

    #[test]
    fn nodes_are_blamed_only_for_their_own_faults() {
        let lost = ExitCause::Lost;
        for cause in [ExitCause::GpuFault(79), lost(LostReason::Record)] {
            assert!(cause.blames_node() && cause.fault() == Fault::Infra, "{cause}");
        }
        let prepare_failed = ExitCause::PrepareFailed;
        for cause in [
            ExitCause::StartFailed(2),
            ExitCause::DiskFull,
            ExitCause::StoppedWithGang,
            lost(LostReason::Shim),
            lost(LostReason::Reboot),
            lost(LostReason::LeaseExpired),
            prepare_failed(PrepareStep::Account),
            prepare_failed(PrepareStep::Barrier),
        ] {
            assert!(!cause.blames_node(), "{cause}");
        }
    }

    #[test]
    fn start_failures_describe_common_errnos() {
        assert_eq!(ExitCause::StartFailed(2).to_string(), "StartFailed(not found)");
        assert_eq!(ExitCause::StartFailed(13).to_string(), "StartFailed(not executable)");
        assert_eq!(ExitCause::StartFailed(5).to_string(), "StartFailed(errno 5)");
    }

    #[test]
    fn a_cause_takes_at_most_8_bytes() {
        // The state stores a cause for every range of tasks of every array.
        assert!(std::mem::size_of::<ExitCause>() <= 8);
        assert!(minicbor::to_vec(ExitCause::Exited(137)).unwrap().len() <= 8);
    }
}
