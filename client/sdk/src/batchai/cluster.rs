//! Translates a Batch AI cluster into the `yard pool create` command for an equivalent pool.

use super::source::Field;
use super::{Import, quote_with_expansion, volumes};
use yard_common::environment::BATCH_AI_MOUNT_ROOT;
use yard_present::text::shell_quote;

/// The properties of a Batch AI cluster that the translation of a job depends on.
#[derive(Default)]
pub(super) struct ClusterProperties {
    /// `None` if the VM size's GPU count is not known.
    pub(super) gpus_per_node: Option<u32>,
    /// The relative paths of the cluster's volumes.
    pub(super) mount_paths: Vec<String>,
}

/// Adds the commands that create the pool and its volumes to `import`.
pub(super) fn translate(
    cluster: &Field<'_>,
    pool: &str,
    provider: &str,
    import: &mut Import,
) -> Result<ClusterProperties, String> {
    let vm_size = cluster.get("vmSize").read_required_text()?;
    let mut flags =
        vec![format!("--provider {} --shape {}", shell_quote(provider), shell_quote(&vm_size))];
    let gpus_per_node = gpus_of_vm_size(&vm_size);
    if gpus_per_node.is_some_and(|count| count > 0) {
        import.add_note(
            &cluster.get("vmSize"),
            &format!("Azure has retired most GPU sizes of that time; run `yard pool check {pool}`"),
        );
    }
    let priority = cluster
        .get("vmPriority")
        .read_choice(&[("dedicated", "--dedicated"), ("lowpriority", "--spot")])?;
    flags.extend(priority.map(String::from));
    flags.push(size_flags(&cluster.get("scaleSettings"), import)?);
    flags.push("--create-accounts".into());
    let image = cluster.get("virtualMachineConfiguration.imageReference");
    let has_image = image.mark_read_and_check_exists();
    if has_image {
        let image_field = |key| image.get(key).read_required_text();
        let version = image_field("version").unwrap_or("latest".into());
        let name = match image_field("virtualMachineImageId") {
            Ok(id) => id,
            Err(_) => {
                [image_field("publisher")?, image_field("offer")?, image_field("sku")?, version]
                    .join(":")
            }
        };
        flags.push(format!("--vm-image {}", shell_quote(&name)));
        import.add_note(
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
        (!mount_specs.is_empty())
            .then(|| format!("--mount {}", shell_quote(&mount_specs.join(",")))),
    );
    flags.extend(setup_flag(&cluster.get("nodeSetup.setupTask"), import)?);
    import.add_command(format!("yard pool create {pool} {}", flags.join(" ")));
    // These settings belong in the provider's configuration file, not in the pool.
    for (batch_ai_path, config_key, config_table) in [
        ("subnet.id", "subnet", &*format!("azure.pools.{pool}")),
        ("location", "location", "azure"),
    ] {
        if let Some(value) = cluster.get(batch_ai_path).read_text() {
            import.add_note(
                &cluster.get(batch_ai_path),
                &format!("set {config_key} = {value:?} in [{config_table}] of provider.toml"),
            );
        }
    }
    import.note_unsupported(
        &cluster.get("userAccountSettings"),
        "use `yard exec`, or set ssh_public_key in provider.toml",
    );
    import.note_unsupported(
        &cluster.get("nodeSetup.performanceCountersSettings"),
        "use `yard top`, the portal or Prometheus",
    );
    Ok(ClusterProperties {
        gpus_per_node,
        mount_paths: mounts.into_iter().map(|mount| mount.path).collect(),
    })
}

/// The `--min`, `--max` and `--initial` flags for a cluster's `scaleSettings`.
fn size_flags(settings: &Field<'_>, import: &mut Import) -> Result<String, String> {
    let auto_scale = settings.get("autoScale");
    let manual = settings.get("manual");
    let lowest_valid_count = 0;
    let default_count = 0;
    if auto_scale.exists() {
        let read_node_count =
            |key| auto_scale.get(key).read_count(lowest_valid_count, default_count);
        let min = read_node_count("minimumNodeCount")?;
        let max = read_node_count("maximumNodeCount")?;
        let initial = read_node_count("initialNodeCount")?;
        return Ok(format!("--min {min} --max {max} --initial {initial}"));
    }
    let count = manual.get("targetNodeCount").read_count(lowest_valid_count, default_count)?;
    if count == 0 {
        import.add_note(settings, "the pool has no nodes until you raise --max");
    }
    import.note_unsupported(
        &manual.get("nodeDeallocationOption"),
        "pass --running to each `yard pool scale`",
    );
    Ok(format!("--min {count} --max {count}"))
}

/// The `--setup-command` flag for a cluster's setup task, if it has one.
fn setup_flag(setup_task: &Field<'_>, import: &mut Import) -> Result<Option<String>, String> {
    let Some(command_line) = setup_task.get("commandLine").read_text() else { return Ok(None) };
    let mut script = String::new();
    for variable in setup_task.get("environmentVariables").items() {
        let value = quote_with_expansion(&variable.get("value").read_text().unwrap_or_default());
        script += &format!(
            "export {}={value}; ",
            shell_quote(&variable.get("name").read_required_text()?)
        );
    }
    script += &command_line;
    if script.contains("AZ_BATCH") {
        import.add_note(
            setup_task,
            "it gets no volumes or AZ_BATCHAI variables; pass its script with --setup",
        );
    }
    import.note_unsupported(
        &setup_task.get("secrets"),
        "a setup script gets no secrets; use the VM's managed identity",
    );
    import.note_unsupported(
        &setup_task.get("stdOutErrPathPrefix"),
        "not needed; `yard node logs` prints the setup log",
    );
    Ok(Some(format!("--setup-command {}", shell_quote(&script))))
}

/// The number of GPUs of a VM size that Batch AI supported; `None` if the size is not known.
///
/// Only the N series has GPUs: one for every six CPUs, except that the ND40 has eight GPUs. NVv3
/// sizes have another ratio, and are treated as unknown.
fn gpus_of_vm_size(size: &str) -> Option<u32> {
    let size = size.to_lowercase();
    let Some(suffixed_model) = size.strip_prefix("standard_")?.strip_prefix('n') else {
        return Some(0);
    };
    let model =
        suffixed_model.trim_end_matches("_promo").trim_end_matches("_v2").trim_end_matches("_v3");
    let cpu_count = model.trim_matches(['c', 'd', 'v', 'r', 's']).parse().ok()?;
    match cpu_count {
        _ if suffixed_model.starts_with('v') && suffixed_model.ends_with("_v3") => None,
        cpus @ (6 | 12 | 24) => Some(cpus / 6),
        40 => Some(8),
        _ => None,
    }
}
