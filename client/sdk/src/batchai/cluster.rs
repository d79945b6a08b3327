//! Translates a Batch AI cluster into the `yard pool create` command for an equivalent pool.

use super::source::Field;
use super::{Import, expanding, volumes};
use yard_common::environment::BATCH_AI_MOUNT_ROOT;
use yard_present::text::quoted;

/// The properties of a Batch AI cluster that the translation of a job depends on.
#[derive(Default)]
pub(super) struct Facts {
    /// `None` if the number is not known for the VM size.
    pub(super) gpus: Option<u32>,
    /// The relative paths of the cluster's volumes.
    pub(super) mounts: Vec<String>,
}

/// Adds the commands that create the pool and its volumes to `import`.
pub(super) fn translate(
    cluster: &Field<'_>,
    pool: &str,
    provider: &str,
    import: &mut Import,
) -> Result<Facts, String> {
    let vm_size = cluster.get("vmSize").required()?;
    let mut flags = vec![format!("--provider {} --shape {}", quoted(provider), quoted(&vm_size))];
    let gpus = gpus(&vm_size);
    if gpus.is_some_and(|count| count > 0) {
        import.note(
            &cluster.get("vmSize"),
            &format!("Azure has retired most GPU sizes of that time; run `yard pool check {pool}`"),
        );
    }
    let priority = cluster
        .get("vmPriority")
        .choice(&[("dedicated", "--dedicated"), ("lowpriority", "--spot")])?;
    flags.extend(priority.map(String::from));
    flags.push(scale(&cluster.get("scaleSettings"), import)?);
    flags.push("--create-accounts".into());
    let image = cluster.get("virtualMachineConfiguration.imageReference");
    if image.take() {
        let image_field = |key| image.get(key).required();
        let version = image_field("version").unwrap_or("latest".into());
        let name = match image_field("virtualMachineImageId") {
            Ok(id) => id,
            Err(_) => {
                [image_field("publisher")?, image_field("offer")?, image_field("sku")?, version]
                    .join(":")
            }
        };
        flags.push(format!("--vm-image {}", quoted(&name)));
        import.note(
            &image,
            "the image needs cloud-init, its own GPU driver, and Ubuntu 20.04 or the like",
        );
    }
    let mounts = volumes::translate(&cluster.get("nodeSetup.mountVolumes"), import)?;
    let mount_specs: Vec<_> = mounts
        .iter()
        .map(|mount| format!("{}:{BATCH_AI_MOUNT_ROOT}/{}", mount.volume, mount.path))
        .collect();
    flags.extend(
        (!mount_specs.is_empty()).then(|| format!("--mount {}", quoted(&mount_specs.join(",")))),
    );
    flags.extend(setup(&cluster.get("nodeSetup.setupTask"), import)?);
    import.command(format!("yard pool create {pool} {}", flags.join(" ")));
    for (path, key, table) in [
        ("subnet.id", "subnet", &*format!("azure.pools.{pool}")),
        ("location", "location", "azure"),
    ] {
        if let Some(value) = cluster.get(path).text() {
            import.note(
                &cluster.get(path),
                &format!("set {key} = {value:?} in [{table}] of provider.toml"),
            );
        }
    }
    import.skip(
        &cluster.get("userAccountSettings"),
        "use `yard exec`, or set ssh_public_key in provider.toml",
    );
    import.skip(
        &cluster.get("nodeSetup.performanceCountersSettings"),
        "use `yard top`, the portal or Prometheus",
    );
    Ok(Facts { gpus, mounts: mounts.into_iter().map(|mount| mount.path).collect() })
}

/// The `--min`, `--max` and `--initial` flags for a cluster's `scaleSettings`.
fn scale(settings: &Field<'_>, import: &mut Import) -> Result<String, String> {
    let auto_scale = settings.get("autoScale");
    let manual = settings.get("manual");
    if auto_scale.exists() {
        let count = |key| auto_scale.get(key).count(0, 0);
        let min = count("minimumNodeCount")?;
        let max = count("maximumNodeCount")?;
        return Ok(format!("--min {min} --max {max} --initial {}", count("initialNodeCount")?));
    }
    let count = manual.get("targetNodeCount").count(0, 0)?;
    if count == 0 {
        import.note(settings, "the pool has no nodes until you raise --max");
    }
    import.skip(&manual.get("nodeDeallocationOption"), "pass --running to each `yard pool scale`");
    Ok(format!("--min {count} --max {count}"))
}

/// The `--setup-command` flag for a cluster's setup task, if it has one.
fn setup(task: &Field<'_>, import: &mut Import) -> Result<Option<String>, String> {
    let Some(command_line) = task.get("commandLine").text() else { return Ok(None) };
    let mut script = String::new();
    for variable in task.get("environmentVariables").items() {
        let value = expanding(&variable.get("value").text().unwrap_or_default());
        script += &format!("export {}={value}; ", quoted(&variable.get("name").required()?));
    }
    script += &command_line;
    if script.contains("AZ_BATCH") {
        import
            .note(task, "it gets no volumes or AZ_BATCHAI variables; pass its script with --setup");
    }
    import.skip(
        &task.get("secrets"),
        "a setup script gets no secrets; use the VM's managed identity",
    );
    import.skip(
        &task.get("stdOutErrPathPrefix"),
        "not needed; `yard node logs` prints the setup log",
    );
    Ok(Some(format!("--setup-command {}", quoted(&script))))
}

/// The number of GPUs of a VM size that Batch AI supported; `None` if the size is not known.
///
/// Only the N series has GPUs: one for every six CPUs, except for the ND40 with eight. NVv3 sizes
/// have another ratio, and are treated as unknown.
fn gpus(size: &str) -> Option<u32> {
    let size = size.to_lowercase();
    let Some(series) = size.strip_prefix("standard_")?.strip_prefix('n') else { return Some(0) };
    let model = series.trim_end_matches("_promo").trim_end_matches("_v2").trim_end_matches("_v3");
    match model.trim_matches(['c', 'd', 'v', 'r', 's']).parse().ok()? {
        _ if series.starts_with('v') && series.ends_with("_v3") => None,
        cpus @ (6 | 12 | 24) => Some(cpus / 6),
        40 => Some(8),
        _ => None,
    }
}
