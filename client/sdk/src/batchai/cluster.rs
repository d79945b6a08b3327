//! A cluster becomes the command that creates a pool.

use super::source::Field;
use super::{Import, expanding, volumes};
use yard_common::environment::BATCH_AI_MOUNT_ROOT;
use yard_present::text::quoted;

/// What a job depends on.
#[derive(Default)]
pub(super) struct Facts {
    /// GPUs per node; none: unknown.
    pub(super) gpus: Option<u32>,
    /// The relative paths of the cluster's volumes.
    pub(super) mounts: Vec<String>,
}

pub(super) fn translate(
    cluster: &Field<'_>,
    pool: &str,
    provider: &str,
    out: &mut Import,
) -> Result<Facts, String> {
    let size = cluster.get("vmSize").required()?;
    let mut flags = vec![format!("--provider {} --shape {}", quoted(provider), quoted(&size))];
    let gpus = gpus(&size);
    if gpus.is_some_and(|count| count > 0) {
        out.note(
            &cluster.get("vmSize"),
            &format!("Azure has retired most GPU sizes of that time; run `yard pool check {pool}`"),
        );
    }
    let priority = cluster
        .get("vmPriority")
        .choice(&[("dedicated", "--dedicated"), ("lowpriority", "--spot")])?;
    flags.extend(priority.map(String::from));
    flags.push(scale(&cluster.get("scaleSettings"), out)?);
    flags.push("--create-accounts".into());
    let image = cluster.get("virtualMachineConfiguration.imageReference");
    if image.take() {
        let part = |key| image.get(key).required();
        let version = part("version").unwrap_or("latest".into());
        let name = match part("virtualMachineImageId") {
            Ok(id) => id,
            Err(_) => [part("publisher")?, part("offer")?, part("sku")?, version].join(":"),
        };
        flags.push(format!("--vm-image {}", quoted(&name)));
        out.note(
            &image,
            "the image needs cloud-init, its own GPU driver, and Ubuntu 20.04 or the like",
        );
    }
    let mounts = volumes::translate(&cluster.get("nodeSetup.mountVolumes"), out)?;
    let list: Vec<_> = mounts
        .iter()
        .map(|it| format!("{}:{BATCH_AI_MOUNT_ROOT}/{}", it.volume, it.path))
        .collect();
    flags.extend((!list.is_empty()).then(|| format!("--mount {}", quoted(&list.join(",")))));
    flags.extend(setup(&cluster.get("nodeSetup.setupTask"), out)?);
    out.command(format!("yard pool create {pool} {}", flags.join(" ")));
    for (path, key, table) in [
        ("subnet.id", "subnet", &*format!("azure.pools.{pool}")),
        ("location", "location", "azure"),
    ] {
        if let Some(value) = cluster.get(path).text() {
            out.note(
                &cluster.get(path),
                &format!("set {key} = {value:?} in [{table}] of provider.toml"),
            );
        }
    }
    out.skip(
        &cluster.get("userAccountSettings"),
        "use `yard exec`, or set ssh_public_key in provider.toml",
    );
    out.skip(
        &cluster.get("nodeSetup.performanceCountersSettings"),
        "use `yard top`, the portal or Prometheus",
    );
    Ok(Facts { gpus, mounts: mounts.into_iter().map(|it| it.path).collect() })
}

fn scale(settings: &Field<'_>, out: &mut Import) -> Result<String, String> {
    let auto = settings.get("autoScale");
    let manual = settings.get("manual");
    if auto.exists() {
        let count = |key| auto.get(key).count(0, 0);
        let min = count("minimumNodeCount")?;
        let max = count("maximumNodeCount")?;
        return Ok(format!("--min {min} --max {max} --initial {}", count("initialNodeCount")?));
    }
    let count = manual.get("targetNodeCount").count(0, 0)?;
    if count == 0 {
        out.note(settings, "the pool has no nodes until you raise --max");
    }
    out.skip(&manual.get("nodeDeallocationOption"), "pass --running to each `yard pool scale`");
    Ok(format!("--min {count} --max {count}"))
}

fn setup(task: &Field<'_>, out: &mut Import) -> Result<Option<String>, String> {
    let Some(line) = task.get("commandLine").text() else { return Ok(None) };
    let mut script = String::new();
    for variable in task.get("environmentVariables").items() {
        let value = expanding(&variable.get("value").text().unwrap_or_default());
        script += &format!("export {}={value}; ", quoted(&variable.get("name").required()?));
    }
    script += &line;
    if script.contains("AZ_BATCH") {
        out.note(task, "it gets no volumes or AZ_BATCHAI variables; pass its script with --setup");
    }
    out.skip(&task.get("secrets"), "a setup script gets no secrets; use the VM's managed identity");
    out.skip(&task.get("stdOutErrPathPrefix"), "not needed; `yard node logs` prints the setup log");
    Ok(Some(format!("--setup-command {}", quoted(&script))))
}

/// The GPUs of a size that Batch AI supported: one for every six CPUs in the N series.
fn gpus(size: &str) -> Option<u32> {
    let size = size.to_lowercase();
    let Some(series) = size.strip_prefix("standard_")?.strip_prefix('n') else { return Some(0) };
    let cpus = series.trim_end_matches("_promo").trim_end_matches("_v2").trim_end_matches("_v3");
    match cpus.trim_matches(['c', 'd', 'v', 'r', 's']).parse().ok()? {
        _ if series.starts_with('v') && series.ends_with("_v3") => None,
        cpus @ (6 | 12 | 24) => Some(cpus / 6),
        40 => Some(8),
        _ => None,
    }
}
