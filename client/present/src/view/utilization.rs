//! What an attempt requested per node, compared with what it used.

use crate::json::{self, to_value};
use crate::output::Item;
use crate::text;
use yard_proto::v1;

/// Adds the comparison to a job's details, for the nodes of the attempt's first role.
pub fn add(item: &mut Item, attempt: &v1::Attempt, series: &[v1::MetricSeries]) {
    let Some(used) = measure(attempt, series) else { return };
    let amounts = attempt.shares.first().and_then(|share| share.amounts);
    let of = |requested: Option<String>| {
        requested.map_or_else(String::new, |amount| format!(" of {amount}"))
    };
    let of_gpus = used.requested_gpus.map_or("its GPUs".into(), |gpus| text::count(gpus, "GPU"));
    let of_cpus = of(amounts.map(|amounts| text::cpus(amounts.cpu_milli)));
    let of_memory = of(amounts.map(|amounts| text::bytes(amounts.memory_bytes)));
    let parts = [
        used.gpu_percent.map(|percent| format!("{percent:.0}% of {of_gpus}")),
        used.cpus.map(|cpus| format!("{cpus:.2}{of_cpus} CPUs")),
        used.memory_bytes.map(|bytes| format!("at most {}{of_memory} memory", text::bytes(bytes))),
    ];
    let parts = super::start::some_of(parts.into_iter().flatten());
    item.text += &format!("\nused per node in the latest attempt: {parts}\n");
    item.row.value["utilization"] = to_value(used);
}

/// The comparison for the nodes of the attempt's first role; none if nothing was measured.
pub fn measure(attempt: &v1::Attempt, series: &[v1::MetricSeries]) -> Option<json::Utilization> {
    let share = attempt.shares.first()?;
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
    let is_measured = gpu_percent.is_some() || cpus.is_some() || memory.is_some();
    is_measured.then_some(json::Utilization {
        requested_gpus: gpus,
        gpu_percent,
        requested_cpus: amounts.map(|amounts| amounts.cpu_milli as f64 / 1e3),
        cpus,
        requested_memory_bytes: amounts.map(|amounts| amounts.memory_bytes),
        memory_bytes: memory,
    })
}
