//! Nodes as rows and text.

use super::facts;
use crate::json::{self, to_value};
use crate::output::{Item, Listing, Row, Tone, column};
use crate::text::{self, NONE};
use serde_json::Value;
use yard_proto::v1;

/// The width of the capability list, so that a line with its key fits in 100 columns.
const CAPABILITY_COLUMNS: usize = 90;

/// Nodes as a list.
pub fn listing(nodes: &[v1::Node]) -> Listing {
    let columns = vec![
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
    Listing { kind: "Node", columns, rows: nodes.iter().map(row).collect() }
}

fn row(node: &v1::Node) -> Row {
    let (cpus, memory) = match (&node.used, &node.amounts) {
        (Some(used), Some(all)) => (
            format!(
                "{}/{}",
                text::cpus(all.cpu_milli - used.cpu_milli.min(all.cpu_milli)),
                text::cpus(all.cpu_milli)
            ),
            text::bytes(all.memory_bytes),
        ),
        (None, Some(all)) => (text::cpus(all.cpu_milli), text::bytes(all.memory_bytes)),
        (_, None) => (NONE.into(), NONE.into()),
    };
    let cells = vec![
        node.name.clone(),
        text::node_state(node.state),
        conditions(node),
        node.pool.clone(),
        format!("{}/{}/{}", node.gpus_free, node.gpus.len(), node.gpus_bad),
        cpus,
        memory,
        node.job_ids.len().to_string(),
        node.agent_version.clone(),
        seen(node),
        node.id.to_string(),
        node.address.clone(),
        models(node),
        kinds(&node.health, |_| true),
    ];
    let tone = match v1::NodeState::try_from(node.state) {
        Ok(v1::NodeState::Up) if node.conditions.is_empty() => Tone::Good,
        Ok(v1::NodeState::Up | v1::NodeState::Suspect) => Tone::Busy,
        Ok(v1::NodeState::Lost) => Tone::Bad,
        Ok(v1::NodeState::Removed | v1::NodeState::Unspecified) | Err(_) => Tone::Dim,
    };
    Row { cells, value: value(node), name: node.name.clone(), tones: vec![(1, tone)] }
}

fn conditions(node: &v1::Node) -> String {
    let words: Vec<String> =
        node.conditions.iter().map(|condition| text::node_condition(*condition)).collect();
    // What is wrong with it, or why somebody drained it, says more than a notice.
    let has_notice_alone = node.conditions == [v1::NodeCondition::Notice as i32];
    match (words.is_empty(), &node.drain) {
        (true, _) => NONE.into(),
        (false, _) if has_notice_alone => {
            let name = node.notice.as_ref().map(|notice| notice.name.as_str());
            format!("{}: {}", words.join(","), text::harmless(name.unwrap_or_default()))
        }
        (false, None) if node.conditions.contains(&v1::NodeCondition::Unwell.into()) => {
            let bars = |one: &v1::HealthCondition| one.bars() == v1::Bars::Node;
            format!("{}: {}", words.join(","), kinds(&node.health, bars))
        }
        (false, None) if node.cordon.is_some() => {
            let reason = node.cordon.as_ref().map(|cordon| cordon.reason.as_str());
            format!("{}: {}", words.join(","), reason.unwrap_or_default())
        }
        (false, Some(drain)) if !drain.reason.is_empty() => {
            format!("{}: {}", words.join(","), drain.reason)
        }
        (false, _) => words.join(","),
    }
}

/// Kinds of conditions, each once.
fn kinds(all: &[v1::HealthCondition], wanted: impl Fn(&v1::HealthCondition) -> bool) -> String {
    let mut kinds: Vec<String> =
        all.iter().filter(|one| wanted(one)).map(|one| text::condition_kind(one.kind)).collect();
    kinds.dedup();
    if kinds.is_empty() { NONE.into() } else { kinds.join(",") }
}

fn seen(node: &v1::Node) -> String {
    let ago = node.silent_ms.map_or(NONE.into(), |ms| format!("{} ago", text::duration(ms)));
    match node.through_member_id {
        Some(member) => format!("{ago} through m{member}"),
        None => ago,
    }
}

/// Models with their counts: `2 h100, 6 h200`.
fn models(node: &v1::Node) -> String {
    let mut counts = std::collections::BTreeMap::new();
    for gpu in &node.gpus {
        *counts.entry(gpu.model.as_str()).or_insert(0_u32) += 1;
    }
    let texts: Vec<String> =
        counts.iter().map(|(model, count)| format!("{count} {model}")).collect();
    if texts.is_empty() { NONE.into() } else { texts.join(", ") }
}

/// A node as JSON.
pub fn value(node: &v1::Node) -> Value {
    to_value(json::Node::from(node))
}

/// One node for people.
pub fn describe(node: &v1::Node) -> String {
    let amount = |amounts: &Option<v1::ResourceAmounts>| match amounts {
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
    let mut capabilities = capability_lines(node).into_iter();
    let first_capabilities = capabilities.next().unwrap_or_default();
    let mut out = facts(&[
        ("node", format!("{} (id {})", node.name, node.id)),
        ("state", text::node_state(node.state)),
        ("reason", conditions(node).trim_matches('-').to_string()),
        ("pool", node.pool.clone()),
        ("has", amount(&node.amounts)),
        ("used", amount(&node.used)),
        ("labels", labels.join(" ")),
        ("address", node.address.clone()),
        ("agent", node.agent_version.clone()),
        ("seen", seen(node).trim_matches('-').to_string()),
        ("jobs", jobs.join(" ")),
        ("setup", super::setup::node_line(node)),
        ("can", first_capabilities),
    ]);
    out.push_str(&continue_last_fact(&out, capabilities));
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
    if let Some(shortage) = shortage(node) {
        out.push_str(&format!("{shortage}\n"));
    }
    out.push_str(&health_lines(node));
    for spare in &node.spares {
        let job = spare.job_id;
        let held = amount(&spare.amounts);
        out.push_str(&format!(
            "hot spare of job {job}, which reserves {held} and runs nothing here\n"
        ));
    }
    for job in &node.reserved_for_job_ids {
        out.push_str(&format!("reserved for job {job}, which lost nodes: yard why {job}\n"));
    }
    for left in &node.leftovers {
        let doubt = if left.in_doubt {
            "in doubt: its processes may still be running"
        } else {
            "not reaped yet"
        };
        out.push_str(&format!("leftover of job {}, {doubt}\n", left.job_id));
    }
    out
}

/// Further lines for the last of some facts, aligned with its value.
fn continue_last_fact(facts: &str, lines: impl Iterator<Item = String>) -> String {
    let last = facts.lines().last().unwrap_or_default();
    let value = last.split_once(' ').map_or("", |(_, value)| value.trim_start());
    let indent = " ".repeat(last.len() - value.len());
    lines.map(|line| indent.clone() + &line + "\n").collect()
}

/// The agent's capabilities, wrapped, then each missing one with its reason on a line of its own.
fn capability_lines(node: &v1::Node) -> Vec<String> {
    let described = |one: &v1::NodeCapability| match (one.lacks.as_str(), one.found.as_str()) {
        ("", "") => one.name.clone(),
        ("", found) => format!("{} ({found})", one.name),
        (lacks, _) => format!("not {}: {lacks}", one.name),
    };
    let (present, missing): (Vec<_>, Vec<_>) =
        node.capabilities.iter().partition(|one| one.lacks.is_empty());
    let present: Vec<String> = present.into_iter().map(described).collect();
    let mut lines = wrap(&present.join("; "));
    lines.extend(missing.into_iter().flat_map(|one| wrap(&described(one))));
    lines
}

/// Breaks a text at spaces into lines of [`CAPABILITY_COLUMNS`]. A longer word is not split.
fn wrap(text: &str) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text::harmless(text).split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < CAPABILITY_COLUMNS => {
                line.push(' ');
                line.push_str(word);
            }
            Some(_) | None => lines.push(word.to_string()),
        }
    }
    lines
}

/// What a machine has less of than its jobs hold, since a disk shrank or memory was taken from it.
pub fn shortage(node: &v1::Node) -> Option<String> {
    let has = node.amounts.as_ref()?;
    let held = node.used.as_ref()?;
    let parts = [
        ("CPUs", has.cpu_milli, held.cpu_milli, text::cpus as fn(u64) -> String),
        ("memory", has.memory_bytes, held.memory_bytes, text::bytes),
        ("disk", has.disk_bytes, held.disk_bytes, text::bytes),
    ];
    let short = parts.into_iter().filter(|(_, has, held, _)| has < held);
    let short: Vec<String> = short
        .map(|(what, has, held, text)| format!("{} of the {} {what}", text(has), text(held)))
        .collect();
    let more = "running jobs continue, but no new job that needs this resource starts";
    (!short.is_empty()).then(|| format!("has {} that jobs hold: {more}", short.join(" and ")))
}

/// What is wrong, a line each: what, since when, why, and what it keeps from running.
fn health_lines(node: &v1::Node) -> String {
    let mut out = String::new();
    for one in &node.health {
        let at = if one.gpu.is_empty() { String::new() } else { format!("  {}", one.gpu) };
        let bars = match v1::Bars::try_from(one.bars) {
            Ok(v1::Bars::Gpu) => ", accepts no new jobs on this GPU",
            Ok(v1::Bars::Node) => ", accepts no new jobs",
            Ok(v1::Bars::Nothing | v1::Bars::Unspecified) | Err(_) => "",
        };
        let boot = if one.until_boot { ", until the node reboots" } else { "" };
        let kind = text::condition_kind(one.kind);
        let why = text::harmless(&one.why);
        let since = match one.since_wall_ms {
            0 => String::new(),
            since_ms => format!(" since {}", text::moment(since_ms)),
        };
        out.push_str(&format!("{kind}{since}: {why}{bars}{boot}{at}\n"));
    }
    for held in &node.held_back {
        let why =
            text::harmless(if held.reason.is_empty() { "no reason given" } else { &held.reason });
        let since = text::moment(held.since_wall_ms);
        out.push_str(&format!("held back since {since}: {why}  {}\n", held.gpu));
    }
    out
}

/// One node with the facts of its machine, as `yard node show` prints it.
pub fn details(answer: v1::GetNodeResponse) -> Item {
    let value = to_value(json::NodeDetails::from(&answer));
    let node = answer.node.unwrap_or_default();
    let facts = answer.facts.as_ref();
    let vm = answer.machine.as_ref().map(super::vm::of_node).unwrap_or_default();
    let kept = match answer.kept_bytes {
        0 => String::new(),
        bytes => format!("has  {} of cached inputs, packages and job code\n", text::bytes(bytes)),
    };
    let machine = facts.map(super::machine::describe).unwrap_or_default();
    let text = describe(&node) + &vm + &super::lines_of(&answer.leaving) + &machine + &kept;
    Item::new("Node", node.name, value, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;

    fn sample() -> v1::Node {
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
    fn a_list_says_why_a_node_takes_nothing() {
        let text = listing(&[sample()]).render(Format::Csv);
        let row = text.lines().nth(1).unwrap();
        assert_eq!(
            row,
            "n7,Up,Draining: new disk,default,1/2/1,56/64,512GiB,2,0.1.0,1s ago,7,,2 h100,-"
        );
        assert_eq!(value(&sample())["gpus"][1]["healthy"], false);
        let around = v1::Node { through_member_id: Some(2), ..sample() };
        let text = listing(std::slice::from_ref(&around)).render(Format::Csv);
        assert!(text.contains(",1s ago through m2,"), "{text}");
        assert_eq!(value(&around)["through_member"], 2);
    }

    #[test]
    fn what_its_agent_can_do_stands_with_what_it_lacks() {
        let one = |name: &str, found: &str, lacks: &str| v1::NodeCapability {
            name: name.into(),
            found: found.into(),
            lacks: lacks.into(),
        };
        let capabilities = vec![
            one("launch", "", ""),
            one("launch.mpi", "/usr/bin/mpirun", ""),
            one("mount.blob", "", "install blobfuse2 or rclone"),
        ];
        let node = v1::Node { capabilities, ..sample() };
        let described =
            "can     launch; launch.mpi (/usr/bin/mpirun)\n        not mount.blob: install blob";
        assert!(describe(&node).contains(described), "{}", describe(&node));
        assert_eq!(value(&node)["capabilities"][1]["found"], "/usr/bin/mpirun");

        let mut capabilities = vec![one("mount.nfs", "", ""); 100];
        capabilities.push(one("image", "", &"reason ".repeat(40)));
        let text = describe(&v1::Node { capabilities, ..sample() });
        assert!(text.lines().all(|line| line.len() <= 100), "{text}");
        assert_eq!(text.matches("mount.nfs").count(), 100, "{text}");
    }

    #[test]
    fn a_machine_that_has_less_than_its_jobs_hold_says_so() {
        let amounts = |memory_bytes, disk_bytes| {
            Some(v1::ResourceAmounts { cpu_milli: 8_000, memory_bytes, disk_bytes })
        };
        let node = |has, held| v1::Node { amounts: has, used: held, ..sample() };
        assert_eq!(shortage(&node(amounts(8, 9), amounts(8, 9))), None);
        let shrunk = node(amounts(8 << 30, 300 << 20), amounts(1 << 30, 600 << 20));
        let described = "has 300MiB of the 600MiB disk that jobs hold: running jobs continue, but \
                         no new job that needs this resource starts";
        assert_eq!(shortage(&shrunk).as_deref(), Some(described));
        assert!(describe(&shrunk).contains(described));
    }

    #[test]
    fn what_is_wrong_is_told_with_what_it_bars() {
        let condition = |kind: v1::ConditionKind, bars: v1::Bars, gpu: &str| v1::HealthCondition {
            kind: kind.into(),
            bars: bars.into(),
            gpu: gpu.into(),
            why: "why".into(),
            ..v1::HealthCondition::default()
        };
        let mut node = sample();
        node.drain = None;
        node.conditions = vec![v1::NodeCondition::Unwell.into()];
        node.health = vec![
            condition(v1::ConditionKind::GpuSlow, v1::Bars::Nothing, "GPU-1"),
            condition(v1::ConditionKind::CheckFailed, v1::Bars::Node, ""),
        ];
        assert_eq!(conditions(&node), "Unwell: CheckFailed");
        assert_eq!(value(&node)["health"][0]["kind"], "GpuSlow");
        let text = describe(&node);
        assert!(text.contains(": why  GPU-1\n"), "{text}");
        assert!(text.contains(": why, accepts no new jobs\n"), "{text}");
    }

    #[test]
    fn a_description_lists_each_device() {
        let text = describe(&sample());
        assert!(text.contains("gpu  h100, 80GiB, 0 used  GPU-1\n"), "{text}");
        assert!(text.contains("0 used, bad  GPU-2\n"), "{text}");
        assert!(text.contains("jobs    8 9\n"), "{text}");
    }
}
