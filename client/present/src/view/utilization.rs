//! What an attempt requested per node, compared with what it used.

use crate::output::Item;
use crate::text;
use serde_json::json;
use yard_proto::v1;

/// Adds the comparison to a job's details, for the nodes of the attempt's first role.
pub fn add(item: &mut Item, attempt: &v1::Attempt, series: &[v1::MetricSeries]) {
    let Some(share) = attempt.shares.first() else { return };
    let is_of_role =
        |rank| attempt.shares.iter().any(|it| it.first_rank == rank && it.group == share.group);
    let values = |name: &str| -> Vec<f64> {
        let own = series.iter().filter(|one| one.name == name && is_of_role(one.rank));
        own.flat_map(|one| &one.points).map(|point| point.value).collect()
    };
    let mean =
        |all: Vec<f64>| (!all.is_empty()).then(|| all.iter().sum::<f64>() / all.len() as f64);
    let cpus = mean(values("system/cpus"));
    let gpu_percent = mean(values("system/gpu_percent"));
    let memory = values("system/memory_bytes").into_iter().map(|bytes| bytes as u64).max();
    // The GPUs of a finished attempt are not known, nor are the amounts on a removed node.
    let amounts = share.amounts;
    let gpus = Some(share.gpu_uuids.len() as u64).filter(|gpus| *gpus > 0);
    let of =
        |requested: Option<String>| requested.map_or_else(String::new, |it| format!(" of {it}"));
    let of_gpus = gpus.map_or("its GPUs".into(), |gpus| text::count(gpus, "GPU"));
    let of_cpus = of(amounts.map(|it| text::cpus(it.cpu_milli)));
    let of_memory = of(amounts.map(|it| text::bytes(it.memory_bytes)));
    let parts = [
        gpu_percent.map(|percent| format!("{percent:.0}% of {of_gpus}")),
        cpus.map(|used| format!("{used:.2}{of_cpus} CPUs")),
        memory.map(|used| format!("at most {}{of_memory} memory", text::bytes(used))),
    ];
    let parts = super::start::some_of(parts.into_iter().flatten());
    if parts.is_empty() {
        return;
    }
    item.text += &format!("\nused per node in the latest attempt: {parts}\n");
    item.row.value["utilization"] = json!({
        "requested_gpus": gpus,
        "gpu_percent": gpu_percent,
        "requested_cpus": amounts.map(|it| it.cpu_milli as f64 / 1e3),
        "cpus": cpus,
        "requested_memory_bytes": amounts.map(|it| it.memory_bytes),
        "memory_bytes": memory,
    });
}
