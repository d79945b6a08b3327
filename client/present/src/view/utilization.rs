//! Compares an attempt's per-node resource request with its measured usage.

use crate::json::{self, to_value};
use crate::output::Item;
use crate::text;
use yard_proto::v1;

/// Adds the result of [`compare_with_request`] to the text and the JSON of `yard show`.
pub fn add_to_job_details(item: &mut Item, attempt: &v1::Attempt, series: &[v1::MetricSeries]) {
    let Some(utilization) = compare_with_request(attempt, series) else { return };
    let amounts = attempt.shares.first().and_then(|assignment| assignment.amounts);
    let request_suffix = |requested: Option<String>| {
        requested.map_or_else(String::new, |amount| format!(" of {amount}"))
    };
    let requested_gpus_text =
        utilization.requested_gpus.map_or("its GPUs".into(), |gpus| text::count(gpus, "GPU"));
    let cpu_request_suffix = request_suffix(amounts.map(|amounts| text::cpus(amounts.cpu_milli)));
    let memory_request_suffix =
        request_suffix(amounts.map(|amounts| text::bytes(amounts.memory_bytes)));
    let parts = [
        utilization.gpu_percent.map(|percent| format!("{percent:.0}% of {requested_gpus_text}")),
        utilization.cpus.map(|cpus| format!("{cpus:.2}{cpu_request_suffix} CPUs")),
        utilization
            .memory_bytes
            .map(|peak| format!("at most {}{memory_request_suffix} memory", text::bytes(peak))),
    ];
    let parts = super::start::abbreviated_list(parts.into_iter().flatten());
    item.text += &format!("\nused per node in the latest attempt: {parts}\n");
    item.row.value["utilization"] = to_value(utilization);
}

/// Compares the request of the attempt's first group of nodes with the usage of those nodes. The
/// usage comes from the system metrics in `series`: the mean for CPUs and GPUs, and the peak for
/// memory. Returns `None` if there are no such metrics.
pub fn compare_with_request(
    attempt: &v1::Attempt,
    series: &[v1::MetricSeries],
) -> Option<json::Utilization> {
    // The API calls assignments `shares`.
    let first_assignment = attempt.shares.first()?;
    // A node's system metrics are recorded under the first rank of its assignment.
    let is_in_first_group = |rank| {
        attempt.shares.iter().any(|assignment| {
            assignment.first_rank == rank && assignment.group == first_assignment.group
        })
    };
    let metric_values = |name: &str| -> Vec<f64> {
        let matching_series =
            series.iter().filter(|series| series.name == name && is_in_first_group(series.rank));
        matching_series.flat_map(|series| &series.points).map(|point| point.value).collect()
    };
    let mean = |values: Vec<f64>| {
        (!values.is_empty()).then(|| values.iter().sum::<f64>() / values.len() as f64)
    };
    let cpus = mean(metric_values("system/cpus"));
    let gpu_percent = mean(metric_values("system/gpu_percent"));
    let peak_memory_bytes =
        metric_values("system/memory_bytes").into_iter().map(|bytes| bytes as u64).max();
    // The API omits the GPUs of a finished attempt, and the amounts of an assignment on a removed
    // node.
    let amounts = first_assignment.amounts;
    let requested_gpus = Some(first_assignment.gpu_uuids.len() as u64).filter(|count| *count > 0);
    let is_measured = gpu_percent.is_some() || cpus.is_some() || peak_memory_bytes.is_some();
    is_measured.then_some(json::Utilization {
        requested_gpus,
        gpu_percent,
        requested_cpus: amounts.map(|amounts| amounts.cpu_milli as f64 / 1e3),
        cpus,
        requested_memory_bytes: amounts.map(|amounts| amounts.memory_bytes),
        memory_bytes: peak_memory_bytes,
    })
}
