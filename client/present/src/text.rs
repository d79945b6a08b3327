//! Formats amounts, times, enum values and exit causes for people.

use yard_common::ExitCause;
use yard_common::cause::{PrepareStep, start_error_text};
use yard_common::spec::time::format_rfc3339;
use yard_proto::v1;

pub use yard_common::spec::shell_quote;

/// Thousandths per CPU: the API counts CPUs in thousandths.
const MILLI_PER_CPU: u64 = 1_000;
/// Parts per GPU: the API counts GPUs in ten-thousandths, called parts.
const PARTS_PER_GPU: u64 = yard_common::gpu::WHOLE_GPU_PARTS as u64;

/// The placeholder for an absent value.
pub const NONE: &str = "-";

/// Sanitizes untrusted text for a terminal. Control characters, which could move the cursor, hide
/// text or change colors, become U+FFFD. Tabs and newlines are kept.
pub fn sanitize(text: &str) -> String {
    let replace_control =
        |c: char| if c.is_control() && !matches!(c, '\t' | '\n') { '\u{fffd}' } else { c };
    text.chars().map(replace_control).collect()
}

/// Like [`sanitize`], but also replaces newlines by spaces.
pub fn single_line(text: &str) -> String {
    sanitize(text).replace('\n', " ")
}

/// A job or one of its tasks, as commands name it: `812`, or `812[3]`.
pub fn job_selector(job_id: u64, task: Option<u32>) -> String {
    task.map_or(job_id.to_string(), |task| format!("{job_id}[{task}]"))
}

/// Formats a duration in its two largest units: `3d4h`, `12m5s`, `0s`.
pub fn duration(duration_ms: u64) -> String {
    yard_common::format_rounded_duration(duration_ms)
}

/// Like [`duration`], but with fractions of a second below one minute: `0.04s`, `12.3s`, `2m5s`.
pub fn precise_duration(duration_ms: u64) -> String {
    match duration_ms {
        0..10_000 => format!("{}.{:02}s", duration_ms / 1_000, duration_ms % 1_000 / 10),
        10_000..60_000 => format!("{}.{}s", duration_ms / 1_000, duration_ms % 1_000 / 100),
        _ => duration(duration_ms),
    }
}

/// Formats a Unix time in milliseconds as an RFC 3339 timestamp in UTC, truncated to the second.
pub fn timestamp(wall_ms: u64) -> String {
    format_rfc3339(wall_ms / 1_000 * 1_000)
}

/// Formats a size in the largest binary unit in which it is at least 1: `64GiB`, `1.5TiB`.
pub fn bytes(size_bytes: u64) -> String {
    /// Each unit is 2^10 times the previous one.
    const BITS_PER_UNIT: usize = 10;
    let units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut unit_index = 0;
    while unit_index + 1 < units.len() && size_bytes >> (BITS_PER_UNIT * (unit_index + 1)) > 0 {
        unit_index += 1;
    }
    let unit_bytes = 1u64 << (BITS_PER_UNIT * unit_index);
    // One decimal place, rounded down, so that a size is never overstated.
    let tenths = u128::from(size_bytes % unit_bytes) * 10 / u128::from(unit_bytes);
    match tenths {
        0 => format!("{}{}", size_bytes / unit_bytes, units[unit_index]),
        _ => format!("{}.{tenths}{}", size_bytes / unit_bytes, units[unit_index]),
    }
}

/// Formats thousandths of a CPU as a number of CPUs: `8`, `0.5`.
pub fn cpus(cpu_milli: u64) -> String {
    format_fixed_point(cpu_milli, MILLI_PER_CPU, 3)
}

/// Formats ten-thousandths of a GPU as a number of GPUs: `8`, `0.5`.
pub fn gpus(gpu_parts: u64) -> String {
    format_fixed_point(gpu_parts, PARTS_PER_GPU, 4)
}

/// Formats ten-thousandths of a GPU with their unit: `1 GPU`, `0.5 GPUs`.
pub(crate) fn gpus_with_unit(gpu_parts: u64) -> String {
    format!("{} {}", gpus(gpu_parts), if gpu_parts == PARTS_PER_GPU { "GPU" } else { "GPUs" })
}

/// Formats a price, given in millionths of a currency unit, with at least two decimal places:
/// `3.06`, `0.0052`.
pub fn price(micros: u64) -> String {
    let fraction_digits = format!("{:06}", micros % 1_000_000);
    format!("{}.{:0<2}", micros / 1_000_000, fraction_digits.trim_end_matches('0'))
}

/// Formats a cost, given in millionths of a currency unit, rounded to two decimal places.
pub fn cost(micros: u64) -> String {
    const MICROS_PER_CENT: u64 = 10_000;
    price(micros.saturating_add(MICROS_PER_CENT / 2) / MICROS_PER_CENT * MICROS_PER_CENT)
}

/// Formats `value / scale` without trailing zeros. `scale` must be 10 to the power of `places`.
fn format_fixed_point(value: u64, scale: u64, places: usize) -> String {
    let remainder = value % scale;
    if remainder == 0 {
        return (value / scale).to_string();
    }
    let fraction_digits = format!("{remainder:0places$}");
    format!("{}.{}", value / scale, fraction_digits.trim_end_matches('0'))
}

/// Formats a protobuf enum value in Pascal case, without its prefix: `NODE_STATE_UP` becomes `Up`.
/// `name` is `None` for a value that this version does not know, which becomes `Unknown(number)`.
pub fn enum_value_name(name: Option<&str>, number: i32, prefix: &str) -> String {
    let Some(name) = name.and_then(|name| name.strip_prefix(prefix)) else {
        return format!("Unknown({number})");
    };
    let mut out = String::new();
    for part in name.split('_') {
        let mut letters = part.chars();
        out.extend(letters.next());
        out.push_str(&letters.as_str().to_lowercase());
    }
    out
}

/// Defines, for each listed API enum, a function that formats its values with [`enum_value_name`].
macro_rules! enum_name_functions {
    ($($(#[$doc:meta])* $name:ident($type:ident, $prefix:literal);)+) => {$(
        $(#[$doc])*
        pub fn $name(number: i32) -> String {
            let known_value = v1::$type::try_from(number).ok();
            enum_value_name(known_value.as_ref().map(v1::$type::as_str_name), number, $prefix)
        }
    )+};
}

enum_name_functions! {
    /// The state of a job.
    job_state(JobState, "JOB_STATE_");
    /// The state of a task.
    task_state(TaskState, "TASK_STATE_");
    /// The state of an attempt.
    attempt_state(AttemptState, "ATTEMPT_STATE_");
    /// The state of an assignment.
    assignment_state(AssignmentState, "ASSIGNMENT_STATE_");
    /// The state of a node.
    node_state(NodeState, "NODE_STATE_");
    /// Why a node accepts no jobs.
    node_condition(NodeCondition, "NODE_CONDITION_");
    /// The kind of interruption that a cloud has announced for a node.
    notice_kind(NoticeKind, "NOTICE_KIND_");
    /// The kind of a node's health condition.
    condition_kind(ConditionKind, "CONDITION_KIND_");
    /// The kind of a node's incident.
    incident_kind(IncidentKind, "INCIDENT_KIND_");
    /// The stage of the pool's setup script on a node.
    setup_stage(SetupStage, "SETUP_STAGE_");
    /// What a health condition excludes from scheduling: nothing, a GPU or the node.
    bars(Bars, "BARS_");
    /// Why a task is pending.
    reason(PendingReason, "PENDING_REASON_");
    /// Who is responsible for an attempt's failure. This selects the retry budget.
    fault(Fault, "FAULT_");
    /// A user's role.
    role(Role, "ROLE_");
    /// A coordinator's role in Raft.
    member_role(MemberRole, "MEMBER_ROLE_");
    /// The isolation class, which decides what happens to ranks on a partitioned node.
    isolation(IsolationClass, "ISOLATION_CLASS_");
    /// The event that an attempt with unreachable nodes waits for before it restarts elsewhere.
    loss_wait(LossWait, "LOSS_WAIT_");
    /// The kind of object that an event is about.
    object_kind(ObjectKind, "OBJECT_KIND_");
    /// The kind of an exit cause.
    exit_kind(ExitKind, "EXIT_KIND_");
    /// The name of a prepare step.
    prepare_step(PrepareStep, "PREPARE_STEP_");
    /// Why an attempt was lost.
    lost_reason(LostReason, "LOST_REASON_");
    /// The state of a machine of a managed pool.
    machine_state(MachineState, "MACHINE_STATE_");
    /// Why a machine is rebooted or removed.
    machine_reason(MachineReason, "MACHINE_REASON_");
    /// Why a pool's circuit breaker has opened.
    breaker_cause(BreakerCause, "BREAKER_CAUSE_");
    /// Why a node cannot run an assignment.
    unfit(Unfit, "UNFIT_");
    /// What a job waits for in a managed pool.
    pool_wait_kind(PoolWaitKind, "POOL_WAIT_KIND_");
    /// How much of a budget is spent.
    budget_level(BudgetLevel, "BUDGET_LEVEL_");
    /// The purchase option of a machine, such as spot or dedicated.
    capacity(Capacity, "CAPACITY_");
    /// The sequence in which a queue's jobs try spot, reserved and dedicated pools.
    capacity_order(CapacityOrder, "CAPACITY_ORDER_");
    /// What the estimate of a task's start time is based on, such as the time limits of other jobs.
    start_basis(StartBasis, "START_BASIS_");
    /// How reliable the estimate of a task's start time is.
    start_commitment(StartCommitment, "START_COMMITMENT_");
    /// The policy for the running jobs of a machine that is removed.
    running_jobs(RunningJobs, "RUNNING_JOBS_");
    /// The class of a provider's error.
    provider_error_kind(ProviderErrorKind, "PROVIDER_ERROR_KIND_");
}

/// The names of Linux signals 1 to 31, without `SIG`.
const SIGNAL_NAMES: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2",
    "PIPE", "ALRM", "TERM", "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG",
    "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO", "PWR", "SYS",
];

/// Formats a number with a noun that has a regular plural: `1 file`, `2 files`.
pub fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// The name of a Linux signal, such as `SIGSEGV`. Real-time signals have none.
pub fn signal_name(number: u8) -> Option<String> {
    let name = SIGNAL_NAMES.get(usize::from(number).checked_sub(1)?)?;
    Some(format!("SIG{name}"))
}

/// Replaces the signal number by its name in a text that ends with an exit cause: `Signaled(11)`
/// becomes `Signaled(SIGSEGV)`. All output formats are built from the same texts. Tables and event
/// lines pass them through this function, while CSV and JSON keep the number.
pub(crate) fn with_signal_name(text: &str) -> String {
    let text_with_name = text.rsplit_once("Signaled(").and_then(|(head, tail)| {
        let name = signal_name(tail.strip_suffix(')')?.parse().ok()?)?;
        Some(format!("{head}Signaled({name})"))
    });
    text_with_name.unwrap_or_else(|| text.to_string())
}

/// Formats an exit cause for people: `Exited(1)`, `Signaled(SIGSEGV)`, `PrepareFailed(Workdir)`.
pub fn cause(cause: &v1::ExitCause) -> String {
    with_signal_name(&cause_code(cause))
}

/// Like [`cause`], but a signal stays a number, for JSON and CSV: `Signaled(11)`.
pub fn cause_code(cause: &v1::ExitCause) -> String {
    let kind = exit_kind(cause.kind);
    match v1::ExitKind::try_from(cause.kind) {
        Ok(v1::ExitKind::Exited | v1::ExitKind::Signaled | v1::ExitKind::GpuFault) => {
            format!("{kind}({})", cause.number)
        }
        Ok(v1::ExitKind::StartFailed) => {
            match i32::try_from(cause.number).ok().and_then(start_error_text) {
                Some(description) => format!("{kind}({description})"),
                None => format!("{kind}(errno {})", cause.number),
            }
        }
        Ok(v1::ExitKind::PrepareFailed) => format!("{kind}({})", prepare_step(cause.step)),
        Ok(v1::ExitKind::Lost) => format!("{kind}({})", lost_reason(cause.lost)),
        Ok(_) | Err(_) => kind,
    }
}

/// Describes who is responsible for an exit cause. The text follows the label `whose fault:`.
pub fn describe_responsible_party(cause: &v1::ExitCause) -> &'static str {
    responsible_party_for(Reader::Owner, cause)
}

/// The reader of a text about a job. Only its owner is addressed as "you".
#[derive(Clone, Copy)]
pub(crate) enum Reader {
    Owner,
    Anyone,
}

impl Reader {
    pub(crate) fn choose(self, for_owner: &'static str, for_anyone: &'static str) -> &'static str {
        match self {
            Reader::Owner => for_owner,
            Reader::Anyone => for_anyone,
        }
    }
}

/// Like [`describe_responsible_party`], but worded for `reader`.
pub(crate) fn responsible_party_for(reader: Reader, cause: &v1::ExitCause) -> &'static str {
    if cause.kind == v1::ExitKind::DependencyFailed as i32 {
        return "a dependency's";
    }
    match v1::Fault::try_from(cause.fault) {
        Ok(v1::Fault::None) => "none: the job succeeded",
        Ok(v1::Fault::User) => match ExitCause::try_from(cause) {
            Ok(ExitCause::WritesLost) => "the storage's: it did not accept all of the job's writes",
            Ok(ExitCause::PrepareFailed(PrepareStep::ImageRefused)) => reader.choose(
                "yours: the image does not exist, is not accessible, or cannot run this job",
                "the job's: the image does not exist, is not accessible, or cannot run this job",
            ),
            Ok(ExitCause::PrepareFailed(PrepareStep::Setup)) => {
                reader.choose("yours: the job's setup failed", "the job's: the job's setup failed")
            }
            Ok(
                ExitCause::PrepareFailed(_)
                | ExitCause::StartFailed(_)
                | ExitCause::InputMissing(_),
            ) => reader.choose(
                "yours: the job cannot start as submitted",
                "the job's: the job cannot start as submitted",
            ),
            Ok(_) | Err(_) => reader.choose(
                "yours: the code failed, or exceeded a limit",
                "the job's: the code failed, or exceeded a limit",
            ),
        },
        Ok(v1::Fault::Infra) => match ExitCause::try_from(cause) {
            Ok(ExitCause::PrepareFailed(PrepareStep::ImageCredentials)) => {
                "the registry's: it no longer accepts the job's credentials"
            }
            Ok(ExitCause::PrepareFailed(PrepareStep::CodeLost)) => {
                "the cluster's: no coordinator has the job's code any more"
            }
            Ok(ExitCause::PrepareFailed(PrepareStep::SecretKey)) => {
                "the cluster's: no coordinator has the encryption key of one of the job's secrets"
            }
            Ok(cause) if cause.blames_node() => "the node's",
            Ok(_) | Err(_) => reader.choose(
                "the cluster's: an infrastructure failure, not your code",
                "the cluster's: an infrastructure failure, not the job's code",
            ),
        },
        Ok(v1::Fault::Reclaim) => "none: the cluster reclaimed the resources",
        Ok(v1::Fault::Request) => "none: the job was stopped on request",
        Ok(v1::Fault::Unspecified) | Err(_) => "unknown",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_at_most_two_units() {
        for (duration_ms, expected) in [
            (0, "0s"),
            (999, "0s"),
            (61_000, "1m1s"),
            (3_600_000, "1h"),
            (3_605_000, "1h"),
            (7_530_000, "2h5m"),
            (90_061_000, "1d1h"),
        ] {
            assert_eq!(duration(duration_ms), expected, "{duration_ms}");
        }
    }

    #[test]
    fn short_durations_have_fractions_of_a_second() {
        for (duration_ms, expected) in [
            (0, "0.00s"),
            (47, "0.04s"),
            (9_999, "9.99s"),
            (10_000, "10.0s"),
            (59_999, "59.9s"),
            (60_000, "1m"),
        ] {
            assert_eq!(precise_duration(duration_ms), expected, "{duration_ms}");
        }
    }

    #[test]
    fn amounts_are_compact_and_rounded_down() {
        assert_eq!(bytes(0), "0B");
        assert_eq!(bytes(1_023), "1023B");
        assert_eq!(bytes(64 << 30), "64GiB");
        assert_eq!(bytes((3 << 40) / 2), "1.5TiB");
        assert_eq!(bytes(u64::MAX), "16383.9PiB");
        assert_eq!(cpus(8_000), "8");
        assert_eq!(cpus(500), "0.5");
        assert_eq!(cpus(8_001), "8.001");
        assert_eq!(gpus(PARTS_PER_GPU / 2), "0.5");
    }

    #[test]
    fn known_enum_values_are_named_and_unknown_ones_keep_their_number() {
        assert_eq!(job_state(v1::JobState::Running.into()), "Running");
        assert_eq!(reason(v1::PendingReason::NodesInDoubt.into()), "NodesInDoubt");
        assert_eq!(job_state(99), "Unknown(99)");
    }

    #[test]
    fn signals_are_named_for_people_and_numbered_for_programs() {
        let kind = v1::ExitKind::Signaled.into();
        for (number, expected_name) in
            [(1, "SIGHUP"), (11, "SIGSEGV"), (31, "SIGSYS"), (0, "0"), (34, "34"), (300, "300")]
        {
            let signaled = v1::ExitCause { kind, number, ..Default::default() };
            assert_eq!(cause(&signaled), format!("Signaled({expected_name})"));
            let expected_code = format!("Signaled({number})");
            assert_eq!(crate::view::exit_cause_json(Some(&signaled))["text"], expected_code);
        }
    }

    #[test]
    fn causes_include_their_exit_code_step_or_error() {
        let exited =
            v1::ExitCause { kind: v1::ExitKind::Exited.into(), number: 3, ..Default::default() };
        assert_eq!(cause(&exited), "Exited(3)");
        let prepare_failed = v1::ExitCause {
            kind: v1::ExitKind::PrepareFailed.into(),
            step: v1::PrepareStep::Workdir.into(),
            ..Default::default()
        };
        assert_eq!(cause(&prepare_failed), "PrepareFailed(Workdir)");
        let start_failure_text = |number| {
            let kind = v1::ExitKind::StartFailed.into();
            cause(&v1::ExitCause { kind, number, ..Default::default() })
        };
        assert_eq!(start_failure_text(2), "StartFailed(not found)");
        assert_eq!(start_failure_text(13), "StartFailed(not executable)");
        assert_eq!(start_failure_text(5), "StartFailed(errno 5)");
        let node_lost = v1::ExitCause { kind: v1::ExitKind::NodeLost.into(), ..Default::default() };
        assert_eq!(cause(&node_lost), "NodeLost");
    }
}
