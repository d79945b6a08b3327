//! The machines of managed pools, as listings and descriptions.

use super::format_fields;
use crate::json::{self, to_value};
use crate::output::{Item, Listing, Row, Tone, column};
use crate::text::{self, NONE, sanitize};
use serde_json::Value;
use yard_proto::v1::{self, MachineReason, MachineState, ProviderErrorKind};

/// The index of the `STATE` column in [`listing`].
const STATE_COLUMN: usize = 2;
/// The maximum number of job ids that [`describe_jobs`] lists.
const JOBS_LISTED_MAX: usize = 8;

/// The listing of machines. `now` is the coordinator's current time.
pub fn listing(machines: &[v1::Machine], now: &v1::Stamp) -> Listing {
    let columns = vec![
        column("NAME"),
        column("POOL"),
        column("STATE"),
        column("SHAPE"),
        column("ZONE"),
        column("CAPACITY"),
        column("JOBS").right(),
        column("AGE").right(),
        column("IDLE").right().wide(),
        column("REBOOTS").right().wide(),
        column("COST").right().wide(),
        column("REASON"),
    ];
    let rows = machines.iter().map(|machine| row(machine, now)).collect();
    Listing { kind: "Machine", columns, rows }
}

fn row(machine: &v1::Machine, now: &v1::Stamp) -> Row {
    let or_dash = |text: String| if text.is_empty() { NONE.into() } else { text };
    // `time` has the machine's total times and cost. Without a price, the cost is unknown.
    let totals = machine.time.filter(|_| machine.price_micros.is_some());
    let cost = totals.map(|totals| text::cost(totals.cost_micros));
    let reason_cell = match (&machine.retrying, &machine.unsaved) {
        (Some(error), _) => format!("retrying: {}", describe_provider_error(error)),
        (None, Some(_)) if is_kept_for_unsaved_data(machine) => {
            "kept: holds the only copy of data".into()
        }
        (None, _) => state_reason(machine),
    };
    let cells = vec![
        machine.name.clone(),
        machine.pool.clone(),
        text::machine_state(machine.state),
        machine.shape.clone(),
        or_dash(machine.zone.clone()),
        // The API's `capacity` is the purchase option, such as spot.
        text::capacity(machine.capacity).to_lowercase(),
        machine.job_ids.len().to_string(),
        text::duration(now.wall_ms.saturating_sub(machine.ordered_wall_ms)),
        machine.idle_ms.map_or(NONE.into(), text::duration),
        machine.reboots.to_string(),
        or_dash(cost.unwrap_or_default()),
        or_dash(reason_cell),
    ];
    let tone = match machine.state() {
        MachineState::Idle | MachineState::Busy => Tone::Good,
        // `Tone::Busy` marks a transition that is in progress, or that an operator must finish.
        MachineState::Requested
        | MachineState::Booting
        | MachineState::Setup
        | MachineState::Draining
        | MachineState::Drained => Tone::Busy,
        MachineState::Unhealthy | MachineState::Rebooting => Tone::Bad,
        MachineState::Deleting | MachineState::Deleted | MachineState::Unspecified => Tone::Dim,
    };
    Row {
        cells,
        value: json_value(machine),
        name: machine.name.clone(),
        tones: vec![(STATE_COLUMN, tone)],
    }
}

/// Whether a machine is draining, or is being or has been deleted.
pub fn is_being_removed(state: MachineState) -> bool {
    matches!(state, MachineState::Draining | MachineState::Deleting | MachineState::Deleted)
}

/// Whether a machine's removal was cancelled because it has the only copy of some data.
pub fn is_kept_for_unsaved_data(machine: &v1::Machine) -> bool {
    machine.unsaved.is_some() && !is_being_removed(machine.state())
}

/// The note for an operator who drains the node of this machine.
pub fn drain_note(machine: &v1::Machine) -> String {
    format!(
        "the node's VM keeps running and costing money, even if it is idle; `yard machine rm {}` \
         deletes it",
        machine.name
    )
}

/// Why a machine is kept or being removed, or why it was last rebooted; otherwise empty.
fn state_reason(machine: &v1::Machine) -> String {
    let reason = describe_reason(machine.reason, machine.error.as_ref());
    match machine.state() {
        state if is_being_removed(state) || state == MachineState::Rebooting => reason,
        MachineState::Drained => "kept until you undrain or remove it".into(),
        _ if machine.reboots > 0 && !reason.is_empty() => format!("was rebooted: {reason}"),
        _ => String::new(),
    }
}

/// Describes the `MachineReason` with this number: why a machine is rebooted or removed. Empty if
/// the reason is unspecified.
pub fn describe_reason(reason_number: i32, error: Option<&v1::ProviderError>) -> String {
    let Ok(machine_reason) = MachineReason::try_from(reason_number) else {
        return text::machine_reason(reason_number);
    };
    let description = match machine_reason {
        MachineReason::Unspecified => "",
        MachineReason::Idle => "idle",
        MachineReason::Resized => "the pool was scaled down",
        MachineReason::Operator => "removed by an operator",
        MachineReason::OrderIncomplete => "other machines for its gang did not arrive",
        MachineReason::CreateFailed => "cannot create the VM",
        MachineReason::NotJoined => "the agent did not join within the boot timeout",
        MachineReason::SetupFailed => "the setup script failed or timed out",
        MachineReason::Unhealthy => "the node stayed unhealthy",
        MachineReason::Unreachable => "the node stayed unreachable",
        MachineReason::Reclaimed => "reclaimed by the cloud",
        MachineReason::Stopped => "stopped or deleted from outside the cluster",
        MachineReason::KeptTooLong => "deleted with its unsaved data after --keep-at-most",
    };
    error.map_or(description.into(), |error| {
        format!("{description}: {}", describe_provider_error(error))
    })
}

/// A provider's error on one line, followed by its kind if that is lack of capacity, a quota or
/// throttling.
pub fn describe_provider_error(error: &v1::ProviderError) -> String {
    let message = sanitize_to_one_line(&error.message);
    match error.kind() {
        ProviderErrorKind::Capacity => format!("{message} (no capacity)"),
        ProviderErrorKind::Quota => format!("{message} (cloud quota)"),
        ProviderErrorKind::Throttled => format!("{message} (throttled)"),
        ProviderErrorKind::Invalid
        | ProviderErrorKind::Transient
        | ProviderErrorKind::Unspecified => message,
    }
}

/// Replaces the control characters and line breaks of an untrusted text.
pub(super) fn sanitize_to_one_line(text: &str) -> String {
    sanitize(text.trim()).replace('\n', " ")
}

/// `SHAPE in zone ZONE`, or the shape alone in the default zone.
pub(super) fn describe_offering(shape: &str, zone: &str) -> String {
    sanitize_to_one_line(&if zone.is_empty() {
        shape.into()
    } else {
        format!("{shape} in zone {zone}")
    })
}

/// `job 8`, `jobs 8 9`, or the number of jobs if there are many.
pub fn describe_jobs(ids: &[u64]) -> String {
    match ids {
        [job_id] => format!("job {job_id}"),
        _ if ids.len() <= JOBS_LISTED_MAX => {
            format!("jobs {}", ids.iter().map(u64::to_string).collect::<Vec<_>>().join(" "))
        }
        _ => format!("{} jobs", ids.len()),
    }
}

/// The data of which a machine holds the only copy: `2GiB of outputs and logs of job 8`.
pub fn describe_unsaved_data(data: &v1::UnsavedData) -> String {
    let jobs_suffix = match data.job_ids.as_slice() {
        [] => String::new(),
        [job_id] => format!(" of job {job_id}"),
        // List all jobs, since the operator must save their files before a forced removal.
        ids => format!(" of jobs {}", ids.iter().map(u64::to_string).collect::<Vec<_>>().join(" ")),
    };
    if data.bytes == 0 {
        // The data is checkpoints, metrics or a served volume, whose sizes are not measured.
        return format!("data{jobs_suffix}");
    }
    format!("{} of outputs and logs{jobs_suffix}", text::bytes(data.bytes))
}

/// The problem and the fix for a machine that [`is_kept_for_unsaved_data`]; `None` for any other
/// machine.
pub fn unsaved_data_problem(machine: &v1::Machine) -> Option<(String, String)> {
    let data = machine.unsaved.as_ref().filter(|_| is_kept_for_unsaved_data(machine))?;
    let name = &machine.name;
    let cause = sanitize_to_one_line(&data.why);
    let problem = format!(
        "machine {name} is kept, because it has the only copy of {}: {cause}",
        describe_unsaved_data(data)
    );
    let remedy = if data.bytes == 0 {
        "remove that cause"
    } else {
        "download the data, delete its jobs with `yard rm JOB`"
    };
    let fix = format!(
        "{remedy}, and run `yard machine rm {name}`; or discard the data with `yard machine rm \
         {name} --force`; `yard pool set POOL --keep-at-most DURATION` limits how long machines \
         are kept"
    );
    Some((problem, fix))
}

/// Lines about unsaved data that prevents a machine's removal, and about provider calls that keep
/// failing.
pub(super) fn problem_lines(machine: &v1::Machine) -> String {
    let unsaved_data_lines =
        unsaved_data_problem(machine).map(|(problem, fix)| format!("{problem}\n  fix: {fix}\n"));
    let retry_line = machine.retrying.as_ref().map(|error| {
        let error = describe_provider_error(error);
        format!("provider calls for machine {} fail and are retried: {error}\n", machine.name)
    });
    unsaved_data_lines.into_iter().chain(retry_line).collect()
}

/// One machine with its errors and boot logs, as `yard machine show` prints it.
pub fn details(response: v1::GetMachineResponse) -> Item {
    let value = to_value(json::MachineDetails::from(&response));
    let machine = response.machine.unwrap_or_default();
    let mut text = field_lines(&machine) + &problem_lines(&machine);
    for error in &response.errors {
        let time = text::timestamp(error.wall_ms);
        let cause = describe_reason(error.reason, error.error.as_ref());
        let other_machine_suffix = if error.machine == machine.name {
            String::new()
        } else {
            format!(" of machine {}, the latest to fail in this way", error.machine)
        };
        text += &format!("error at {time}{other_machine_suffix}: {cause}\n");
        if !error.boot_log.is_empty() {
            text += "  boot log:\n";
            let lines = super::terminal::quoted_lines(error.boot_log.as_bytes());
            text.extend(lines.iter().map(|line| format!("  | {line}\n")));
        } else if error.has_boot_log {
            text += "  only operators can read the boot log\n";
        }
    }
    if machine.has_node {
        let name = &machine.name;
        text += &format!("see also `yard node show {name}`");
        let may_have_failed_setup =
            matches!(machine.state(), MachineState::Setup | MachineState::Unhealthy);
        if may_have_failed_setup {
            text += &format!(", and `yard node logs {name}` for the setup script's log");
        }
        text.push('\n');
    }
    Item::new("Machine", machine.name, value, text)
}

/// The lines of `yard machine show` that list the machine's fields.
fn field_lines(machine: &v1::Machine) -> String {
    // `ordered_wall_ms` is 0 if only the machine's errors are still on record. Its times and
    // purchase option (`capacity`) are then unknown.
    let ordered_wall_ms = Some(machine.ordered_wall_ms).filter(|wall_ms| *wall_ms > 0);
    let time_and_delay_since_order = |wall_ms: Option<u64>| {
        wall_ms.map_or(String::new(), |wall_ms| {
            let delay = text::precise_duration(wall_ms.saturating_sub(machine.ordered_wall_ms));
            format!("{} ({delay} after the request)", text::timestamp(wall_ms))
        })
    };
    let purchase_option = ordered_wall_ms.map(|_| text::capacity(machine.capacity).to_lowercase());
    let cost = machine.price_micros.zip(machine.time).map(|(price, time)| {
        format!("{} at {}/h", text::cost(time.cost_micros), text::price(price))
    });
    let job_ids: Vec<String> = machine.job_ids.iter().map(u64::to_string).collect();
    let reboots = Some(machine.reboots).filter(|count| *count > 0);
    format_fields(&[
        ("machine", machine.name.clone()),
        ("state", text::machine_state(machine.state)),
        ("reason", state_reason(machine)),
        ("pool", machine.pool.clone()),
        ("provider", machine.provider.clone()),
        ("shape", describe_offering(&machine.shape, &machine.zone)),
        ("capacity", purchase_option.unwrap_or_default()),
        ("VM image", machine.vm_image.clone()),
        (
            "ordered for",
            machine.gang_job_id.map(|job_id| format!("job {job_id}")).unwrap_or_default(),
        ),
        ("requested", ordered_wall_ms.map(text::timestamp).unwrap_or_default()),
        ("created", time_and_delay_since_order(machine.created_wall_ms)),
        ("ready", time_and_delay_since_order(machine.ready_wall_ms)),
        ("deleted", machine.deleted_wall_ms.map(text::timestamp).unwrap_or_default()),
        ("jobs", job_ids.join(" ")),
        ("idle for", machine.idle_ms.map(text::duration).unwrap_or_default()),
        ("reboots", reboots.map(|count| count.to_string()).unwrap_or_default()),
        ("cost", cost.unwrap_or_default()),
    ])
}

/// The lines of `yard node show` about the node's VM.
pub(super) fn node_vm_lines(machine: &v1::Machine) -> String {
    let purchase_option = text::capacity(machine.capacity).to_lowercase();
    let shape = describe_offering(&machine.shape, &machine.zone);
    let name = &machine.name;
    let provider = &machine.provider;
    format!(
        "{purchase_option} VM of provider {provider}, shape {shape}: yard machine show {name}\n"
    ) + &problem_lines(machine)
}

/// A machine as JSON.
pub fn json_value(machine: &v1::Machine) -> Value {
    to_value(json::Machine::from(machine))
}

/// The total time in which machines were ready and ran no job.
pub(crate) fn total_idle_ms(time: &v1::MachineTime) -> u64 {
    time.total_ms.saturating_sub(time.busy_ms).saturating_sub(time.boot_ms)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    fn failed_machine_response(boot_log: &str) -> v1::GetMachineResponse {
        let reason = MachineReason::NotJoined.into();
        let machine = v1::Machine {
            name: "gpu-1".into(),
            state: MachineState::Deleted.into(),
            reason,
            ..v1::Machine::default()
        };
        let boot_log = boot_log.into();
        let error = v1::MachineError { reason, has_boot_log: true, boot_log, ..Default::default() };
        v1::GetMachineResponse { machine: Some(machine), errors: vec![error], ..Default::default() }
    }

    #[test]
    fn a_boot_log_cannot_control_the_terminal() {
        let item = details(failed_machine_response("\x1b[2Jpanic\r\nfake\rline\u{9b}\n"));
        let log = "  boot log:\n  | panic\n  | line\n";
        assert!(item.text.ends_with(log), "{}", item.text);
        assert!(item.text.contains("reason   the agent did not join"), "{}", item.text);
        assert!(!item.text.contains("1970-01-01T00:00:00Z\n"), "{}", item.text);
        assert!(item.row.value["errors"][0]["boot_log"].as_str().unwrap().starts_with('\x1b'));
    }

    #[test]
    fn a_withheld_boot_log_is_mentioned() {
        assert!(
            details(failed_machine_response(""))
                .text
                .ends_with("only operators can read the boot log\n")
        );
    }

    #[test]
    fn row_shows_why_a_machine_is_kept_until_it_drains_again() {
        let mut machine = v1::Machine {
            name: "gpu-1".into(),
            pool: "gpu".into(),
            shape: "big".into(),
            state: MachineState::Idle.into(),
            reason: MachineReason::Idle.into(),
            capacity: v1::Capacity::Spot.into(),
            ordered_wall_ms: 1_000,
            unsaved: Some(v1::UnsavedData::default()),
            ..v1::Machine::default()
        };
        let now = v1::Stamp { cluster_ms: 0, wall_ms: 61_000 };
        let line = |machine: &v1::Machine| {
            let csv = listing(std::slice::from_ref(machine), &now).render(Format::Csv);
            csv.lines().nth(1).unwrap().to_string()
        };
        let kept_row = "gpu-1,gpu,Idle,big,-,spot,0,1m,-,0,-,kept: holds the only copy of data";
        assert_eq!(line(&machine), kept_row);
        machine.set_state(MachineState::Draining);
        assert_eq!(line(&machine), "gpu-1,gpu,Draining,big,-,spot,0,1m,-,0,-,idle");
    }
}
