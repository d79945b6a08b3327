//! Nodes as rows and text.
//!
//! The API uses `Unwell` for unhealthy, `held_back` for a GPU that is out of service, `parts` for
//! ten-thousandths of a GPU, and `bars` for the scope that a health condition excludes from
//! scheduling. A node's `conditions` are the reasons why it accepts no jobs, such as a drain. Its
//! health conditions are a separate list, `health`.

use super::machine::describe as describe_facts;
use super::{format_fields, incident};
use crate::json::{self, to_value};
use crate::output::{Item, Listing, Row, Tone, column};
use crate::text::{self, NONE};
use serde_json::Value;
use yard_proto::v1;

/// The width of the capability list, so that a line with its label fits in 100 columns.
const CAPABILITY_LINE_CHARS_MAX: usize = 90;
/// The index of the `STATE` column in [`listing`].
const STATE_COLUMN: usize = 1;

/// The listing of nodes. It has a column for incidents only if some node has any.
pub fn listing(nodes: &[v1::Node]) -> Listing {
    let mut columns = vec![
        column("NAME"),
        column("STATE"),
        column("REASON"),
        column("POOL"),
        column("GPUS(free/all/bad)").right(),
        column("CPUS").right(),
        column("MEM").right(),
        column("JOBS").right(),
        column("VERSION"),
        column("SEEN").right(),
        column("ID").right().wide(),
        column("ADDRESS").wide(),
        column("GPU MODELS").wide(),
        column("HEALTH").wide(),
    ];
    let mut rows: Vec<Row> = nodes.iter().map(row).collect();
    if nodes.iter().any(|node| !node.incidents.is_empty()) {
        columns.push(column("INCIDENTS").right());
        for (row, node) in rows.iter_mut().zip(nodes) {
            row.cells.push(incident::count_cell(node));
        }
    }
    Listing { kind: "Node", columns, rows }
}

fn row(node: &v1::Node) -> Row {
    // The `CPUS` cell shows `FREE/TOTAL`, or only the total if the usage is unknown.
    let (cpus, memory) = match (&node.used, &node.amounts) {
        (Some(used), Some(total)) => (
            format!(
                "{}/{}",
                text::cpus(total.cpu_milli - used.cpu_milli.min(total.cpu_milli)),
                text::cpus(total.cpu_milli)
            ),
            text::bytes(total.memory_bytes),
        ),
        (None, Some(total)) => (text::cpus(total.cpu_milli), text::bytes(total.memory_bytes)),
        (_, None) => (NONE.into(), NONE.into()),
    };
    let cells = vec![
        node.name.clone(),
        text::node_state(node.state),
        reason_cell(node),
        node.pool.clone(),
        format!("{}/{}/{}", node.gpus_free, node.gpus.len(), node.gpus_bad),
        cpus,
        memory,
        node.job_ids.len().to_string(),
        node.agent_version.clone(),
        last_seen(node),
        node.id.to_string(),
        node.address.clone(),
        gpu_models(node),
        health_kinds(&node.health, |_| true),
    ];
    let tone = match v1::NodeState::try_from(node.state) {
        Ok(v1::NodeState::Up) if node.conditions.is_empty() => Tone::Good,
        // There is no tone for warnings, so use the color of `Busy`.
        Ok(v1::NodeState::Up | v1::NodeState::Suspect) => Tone::Busy,
        Ok(v1::NodeState::Lost) => Tone::Bad,
        Ok(v1::NodeState::Removed | v1::NodeState::Unspecified) | Err(_) => Tone::Dim,
    };
    Row {
        cells,
        value: json_value(node),
        name: node.name.clone(),
        tones: vec![(STATE_COLUMN, tone)],
    }
}

/// The `REASON` cell: the reasons why the node accepts no jobs, followed by the most informative
/// cause.
fn reason_cell(node: &v1::Node) -> String {
    let names: Vec<String> =
        node.conditions.iter().map(|condition| text::node_condition(*condition)).collect();
    if names.is_empty() {
        return NONE.into();
    }
    let names = names.join(",");
    // The cloud's notice is named only if it is the sole condition, since a health problem or the
    // reason for a drain is more informative.
    let has_only_notice = node.conditions == [v1::NodeCondition::Notice as i32];
    match &node.drain {
        _ if has_only_notice => {
            let notice_name = node.notice.as_ref().map(|notice| notice.name.as_str());
            format!("{names}: {}", text::sanitize(notice_name.unwrap_or_default()))
        }
        None if node.conditions.contains(&v1::NodeCondition::Unwell.into()) => {
            let blocks_node = |condition: &v1::HealthCondition| condition.bars() == v1::Bars::Node;
            format!("{names}: {}", health_kinds(&node.health, blocks_node))
        }
        None if node.cordon.is_some() => {
            let reason = node.cordon.as_ref().map(|cordon| cordon.reason.as_str());
            format!("{names}: {}", reason.unwrap_or_default())
        }
        Some(drain) if !drain.reason.is_empty() => format!("{names}: {}", drain.reason),
        Some(_) | None => names,
    }
}

/// The kinds of the health conditions that satisfy `is_included`, without consecutive duplicates.
fn health_kinds(
    health: &[v1::HealthCondition],
    is_included: impl Fn(&v1::HealthCondition) -> bool,
) -> String {
    let mut kinds: Vec<String> = health
        .iter()
        .filter(|condition| is_included(condition))
        .map(|condition| text::condition_kind(condition.kind))
        .collect();
    kinds.dedup();
    if kinds.is_empty() { NONE.into() } else { kinds.join(",") }
}

/// The age of the node's last heartbeat, and the coordinator that relays its control stream, if
/// any.
fn last_seen(node: &v1::Node) -> String {
    let heartbeat_age_ms = node.silent_ms;
    let age_text =
        heartbeat_age_ms.map_or(NONE.into(), |age_ms| format!("{} ago", text::duration(age_ms)));
    match node.through_member_id {
        Some(relay_id) => format!("{age_text} through m{relay_id}"),
        None => age_text,
    }
}

/// The node's GPU models with their counts, such as `2 h100, 6 h200`.
fn gpu_models(node: &v1::Node) -> String {
    let mut counts = std::collections::BTreeMap::new();
    for gpu in &node.gpus {
        *counts.entry(gpu.model.as_str()).or_insert(0_u32) += 1;
    }
    let texts: Vec<String> =
        counts.iter().map(|(model, count)| format!("{count} {model}")).collect();
    if texts.is_empty() { NONE.into() } else { texts.join(", ") }
}

/// A node as JSON.
pub fn json_value(node: &v1::Node) -> Value {
    to_value(json::Node::from(node))
}

/// Describes one node for `yard node show`, without the lines that [`details`] adds.
pub fn describe(node: &v1::Node) -> String {
    let format_amounts = |amounts: &Option<v1::ResourceAmounts>| match amounts {
        None => String::new(),
        Some(amounts) => format!(
            "{} CPUs, {} memory, {} disk",
            text::cpus(amounts.cpu_milli),
            text::bytes(amounts.memory_bytes),
            text::bytes(amounts.disk_bytes)
        ),
    };
    let labels: Vec<String> =
        node.labels.iter().map(|label| format!("{}={}", label.key, label.value)).collect();
    let jobs: Vec<String> = node.job_ids.iter().map(u64::to_string).collect();
    let mut remaining_capability_lines = capability_lines(node).into_iter();
    let first_capability_line = remaining_capability_lines.next().unwrap_or_default();
    let mut out = format_fields(&[
        ("node", format!("{} (id {})", node.name, node.id)),
        ("state", text::node_state(node.state)),
        ("reason", reason_cell(node).trim_matches('-').to_string()),
        ("pool", node.pool.clone()),
        ("has", format_amounts(&node.amounts)),
        ("used", format_amounts(&node.used)),
        ("labels", labels.join(" ")),
        ("address", node.address.clone()),
        ("agent", node.agent_version.clone()),
        ("seen", last_seen(node).trim_matches('-').to_string()),
        ("jobs", jobs.join(" ")),
        ("setup", super::setup::node_line(node)),
        ("can", first_capability_line),
    ]);
    out.push_str(&continue_last_field(&out, remaining_capability_lines));
    for gpu in &node.gpus {
        let health = match (gpu.held_back, gpu.healthy) {
            (true, _) => ", held back",
            (false, true) => "",
            (false, false) => ", bad",
        };
        let mig = match gpu.mig_profile.as_str() {
            "" => String::new(),
            profile => format!(" {profile}"),
        };
        let memory = text::bytes(gpu.memory_bytes);
        let used = text::gpus(gpu.parts_used.into());
        out.push_str(&format!(
            "gpu  {}{mig}, {memory}, {used} used{health}  {}\n",
            gpu.model, gpu.uuid
        ));
    }
    if let Some(shortage) = describe_shortage(node) {
        out.push_str(&format!("{shortage}\n"));
    }
    out.push_str(&(health_lines(node) + &incident::lines(node)));
    for spare in &node.spares {
        let job_id = spare.job_id;
        let reserved = format_amounts(&spare.amounts);
        out.push_str(&format!(
            "hot spare of job {job_id}, which reserves {reserved} and runs nothing here\n"
        ));
    }
    for job_id in &node.reserved_for_job_ids {
        out.push_str(&format!("reserved for job {job_id}, which lost nodes: yard why {job_id}\n"));
    }
    // A leftover is an allocation of a finished attempt that has not released its resources yet.
    for leftover in &node.leftovers {
        let status = if leftover.in_doubt {
            "in doubt: its processes may still be running"
        } else {
            "not reaped yet"
        };
        out.push_str(&format!("leftover of job {}, {status}\n", leftover.job_id));
    }
    out
}

/// Indents `lines` so that they continue the value of the last `NAME   value` line in `fields`.
fn continue_last_field(fields: &str, lines: impl Iterator<Item = String>) -> String {
    let last_field = fields.lines().last().unwrap_or_default();
    let value = last_field.split_once(' ').map_or("", |(_, value)| value.trim_start());
    let indent = " ".repeat(last_field.len() - value.len());
    lines.map(|line| indent.clone() + &line + "\n").collect()
}

/// The agent's capabilities as wrapped lines, followed by a line for each missing capability with
/// its reason.
fn capability_lines(node: &v1::Node) -> Vec<String> {
    let describe_capability = |capability: &v1::NodeCapability| {
        let name = &capability.name;
        // `lacks` is why the capability is missing, and `found` names the programs that provide it.
        match (capability.lacks.as_str(), capability.found.as_str()) {
            ("", "") => name.clone(),
            ("", programs) => format!("{name} ({programs})"),
            (reason, _) => format!("not {name}: {reason}"),
        }
    };
    let (present_capabilities, missing_capabilities): (Vec<_>, Vec<_>) =
        node.capabilities.iter().partition(|capability| capability.lacks.is_empty());
    let present_capabilities: Vec<String> =
        present_capabilities.into_iter().map(describe_capability).collect();
    let mut lines = wrap(&present_capabilities.join("; "));
    lines.extend(
        missing_capabilities
            .into_iter()
            .flat_map(|capability| wrap(&describe_capability(capability))),
    );
    lines
}

/// Breaks a text at spaces into lines of at most [`CAPABILITY_LINE_CHARS_MAX`] characters. A longer
/// word is not split.
fn wrap(text: &str) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text::sanitize(text).split_whitespace() {
        match lines.last_mut() {
            Some(line)
                if line.chars().count() + word.chars().count() < CAPABILITY_LINE_CHARS_MAX =>
            {
                line.push(' ');
                line.push_str(word);
            }
            Some(_) | None => lines.push(word.to_string()),
        }
    }
    lines
}

/// Describes each resource of which more is allocated than the node now has, for example because
/// its disk shrank or memory was removed. `None` if there is no such resource.
pub fn describe_shortage(node: &v1::Node) -> Option<String> {
    let total = node.amounts.as_ref()?;
    let allocated = node.used.as_ref()?;
    let resources = [
        ("CPUs", total.cpu_milli, allocated.cpu_milli, text::cpus as fn(u64) -> String),
        ("memory", total.memory_bytes, allocated.memory_bytes, text::bytes),
        ("disk", total.disk_bytes, allocated.disk_bytes, text::bytes),
    ];
    let shortages: Vec<String> = resources
        .into_iter()
        .filter(|(_, total, allocated, _)| total < allocated)
        .map(|(name, total, allocated, format_amount)| {
            format!("{} of the {} {name}", format_amount(total), format_amount(allocated))
        })
        .collect();
    let effect = "running jobs continue, but no new job that needs this resource starts";
    (!shortages.is_empty())
        .then(|| format!("has {} that jobs hold: {effect}", shortages.join(" and ")))
}

/// A line for each health condition, with its kind, start time, cause and effect on new jobs,
/// followed by a line for each GPU that an operator took out of service.
fn health_lines(node: &v1::Node) -> String {
    let mut out = String::new();
    for condition in &node.health {
        let gpu_suffix =
            if condition.gpu.is_empty() { String::new() } else { format!("  {}", condition.gpu) };
        let effect = match v1::Bars::try_from(condition.bars) {
            Ok(v1::Bars::Gpu) => ", accepts no new jobs on this GPU",
            Ok(v1::Bars::Node) => ", accepts no new jobs",
            Ok(v1::Bars::Nothing | v1::Bars::Unspecified) | Err(_) => "",
        };
        let until_reboot = if condition.until_boot { ", until the node reboots" } else { "" };
        let kind = text::condition_kind(condition.kind);
        let reason = text::sanitize(&condition.why);
        let since = match condition.since_wall_ms {
            0 => String::new(),
            since_wall_ms => format!(" since {}", text::timestamp(since_wall_ms)),
        };
        out.push_str(&format!("{kind}{since}: {reason}{effect}{until_reboot}{gpu_suffix}\n"));
    }
    for out_of_service_gpu in &node.held_back {
        let reason = text::sanitize(if out_of_service_gpu.reason.is_empty() {
            "no reason given"
        } else {
            &out_of_service_gpu.reason
        });
        let since = text::timestamp(out_of_service_gpu.since_wall_ms);
        out.push_str(&format!("held back since {since}: {reason}  {}\n", out_of_service_gpu.gpu));
    }
    out
}

/// One node as `yard node show` prints it, with its VM, its cache size and the *facts* that it
/// reports: details of its hardware, and current problems.
pub fn details(response: v1::GetNodeResponse) -> Item {
    let value = to_value(json::NodeDetails::from(&response));
    let node = response.node.unwrap_or_default();
    let facts = response.facts.as_ref();
    let vm_lines = response.machine.as_ref().map(super::vm::node_vm_lines).unwrap_or_default();
    let cache_bytes = response.kept_bytes;
    let cache_line = match cache_bytes {
        0 => String::new(),
        bytes => format!("has  {} of cached inputs, packages and job code\n", text::bytes(bytes)),
    };
    let fact_lines = facts.map(describe_facts).unwrap_or_default();
    let drain_and_notice_lines = super::sanitized_lines(&response.leaving);
    let text = describe(&node) + &vm_lines + &drain_and_notice_lines + &fact_lines + &cache_line;
    Item::new("Node", node.name, value, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    fn sample_node() -> v1::Node {
        let gpu = |uuid: &str, healthy| v1::GpuDevice {
            uuid: uuid.into(),
            model: "h100".into(),
            memory_bytes: 80 << 30,
            healthy,
            ..v1::GpuDevice::default()
        };
        v1::Node {
            id: 7,
            name: "n7".into(),
            pool: "default".into(),
            state: v1::NodeState::Up.into(),
            conditions: vec![v1::NodeCondition::Draining.into()],
            amounts: Some(v1::ResourceAmounts {
                cpu_milli: 64_000,
                memory_bytes: 512 << 30,
                disk_bytes: 0,
            }),
            used: Some(v1::ResourceAmounts { cpu_milli: 8_000, ..Default::default() }),
            gpus: vec![gpu("GPU-1", true), gpu("GPU-2", false)],
            gpus_free: 1,
            gpus_bad: 1,
            agent_version: "0.1.0".into(),
            drain: Some(v1::Drain { reason: "new disk".into(), ..v1::Drain::default() }),
            job_ids: vec![8, 9],
            silent_ms: Some(1_200),
            ..v1::Node::default()
        }
    }

    #[test]
    fn listing_shows_why_a_node_accepts_no_jobs() {
        let text = listing(&[sample_node()]).render(Format::Csv);
        let row = text.lines().nth(1).unwrap();
        assert_eq!(
            row,
            "n7,Up,Draining: new disk,default,1/2/1,56/64,512GiB,2,0.1.0,1s ago,7,,2 h100,-"
        );
        assert_eq!(json_value(&sample_node())["gpus"][1]["healthy"], false);
        let relayed_node = v1::Node { through_member_id: Some(2), ..sample_node() };
        let text = listing(std::slice::from_ref(&relayed_node)).render(Format::Csv);
        assert!(text.contains(",1s ago through m2,"), "{text}");
        assert_eq!(json_value(&relayed_node)["through_member"], 2);
    }

    #[test]
    fn description_lists_present_and_missing_capabilities() {
        let capability = |name: &str, found: &str, lacks: &str| v1::NodeCapability {
            name: name.into(),
            found: found.into(),
            lacks: lacks.into(),
        };
        let capabilities = vec![
            capability("launch", "", ""),
            capability("launch.mpi", "/usr/bin/mpirun", ""),
            capability("mount.blob", "", "install blobfuse2 or rclone"),
        ];
        let node = v1::Node { capabilities, ..sample_node() };
        let expected =
            "can     launch; launch.mpi (/usr/bin/mpirun)\n        not mount.blob: install blob";
        assert!(describe(&node).contains(expected), "{}", describe(&node));
        assert_eq!(json_value(&node)["capabilities"][1]["found"], "/usr/bin/mpirun");

        let mut capabilities = vec![capability("mount.nfs", "", ""); 100];
        capabilities.push(capability("image", "", &"reason ".repeat(40)));
        let text = describe(&v1::Node { capabilities, ..sample_node() });
        assert!(text.lines().all(|line| line.len() <= 100), "{text}");
        assert_eq!(text.matches("mount.nfs").count(), 100, "{text}");
    }

    #[test]
    fn node_with_less_than_is_allocated_reports_the_shortage() {
        let amounts = |memory_bytes, disk_bytes| {
            Some(v1::ResourceAmounts { cpu_milli: 8_000, memory_bytes, disk_bytes })
        };
        let node = |total, allocated| v1::Node { amounts: total, used: allocated, ..sample_node() };
        assert_eq!(describe_shortage(&node(amounts(8, 9), amounts(8, 9))), None);
        let shrunk_node = node(amounts(8 << 30, 300 << 20), amounts(1 << 30, 600 << 20));
        let expected = "has 300MiB of the 600MiB disk that jobs hold: running jobs continue, but \
                         no new job that needs this resource starts";
        assert_eq!(describe_shortage(&shrunk_node).as_deref(), Some(expected));
        assert!(describe(&shrunk_node).contains(expected));
    }

    #[test]
    fn health_conditions_are_shown_with_their_effect_on_new_jobs() {
        let condition = |kind: v1::ConditionKind, bars: v1::Bars, gpu: &str| v1::HealthCondition {
            kind: kind.into(),
            bars: bars.into(),
            gpu: gpu.into(),
            why: "why".into(),
            ..v1::HealthCondition::default()
        };
        let mut node = sample_node();
        node.drain = None;
        node.conditions = vec![v1::NodeCondition::Unwell.into()];
        node.health = vec![
            condition(v1::ConditionKind::GpuSlow, v1::Bars::Nothing, "GPU-1"),
            condition(v1::ConditionKind::CheckFailed, v1::Bars::Node, ""),
        ];
        assert_eq!(reason_cell(&node), "Unwell: CheckFailed");
        assert_eq!(json_value(&node)["health"][0]["kind"], "GpuSlow");
        let text = describe(&node);
        assert!(text.contains(": why  GPU-1\n"), "{text}");
        assert!(text.contains(": why, accepts no new jobs\n"), "{text}");
    }

    #[test]
    fn description_lists_each_gpu() {
        let text = describe(&sample_node());
        assert!(text.contains("gpu  h100, 80GiB, 0 used  GPU-1\n"), "{text}");
        assert!(text.contains("0 used, bad  GPU-2\n"), "{text}");
        assert!(text.contains("jobs    8 9\n"), "{text}");
    }
}
