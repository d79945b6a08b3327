//! First-boot data in cloud-init's format, which turns a stock image into a node.
//!
//! - `settings`: the operator's additions
//! - `cloud_config`: packs the scripts that run in the VM, and starts one of them
//! - `join.py`: the main script of a pool's VMs, which installs the agent and joins the cluster
//! - `report.py`: the main script of the VM of `yard provider test`
//! - `local_disks.py` and `vm.py`: the modules that both scripts use
//!
//! All work starts from `bootcmd`, which cloud-init runs at every boot. The other modules of
//! cloud-init are unsuitable: they run only once per VM, even if a reboot interrupts them. The
//! `bootcmd` only writes files to `/run` and starts a service, so it does not delay the boot.

mod cloud_config;
#[cfg(test)]
pub(crate) mod fake_vm;
#[cfg(test)]
mod local_disk_tests;
mod settings;
#[cfg(test)]
mod tests;

pub use cloud_config::USER_DATA_BYTES_MAX;
pub use settings::{LocalDiskPolicy, ProgramDownload, Settings};

use cloud_config::{CloudConfig, Script};
use serde_json::json;
use yard_core::provision::{FirstBootInputs, ProviderError};
use yard_runtime::digest::hex;
use zeroize::Zeroizing;

/// The text that the VM of `yard provider test` prints on its console once cloud-init runs.
pub(crate) const BOOT_MARKER: &str = "yard provider test";

const JOIN_SCRIPT: Script = Script { file_name: "join.py", source: include_str!("join.py") };
const REPORT_SCRIPT: Script = Script { file_name: "report.py", source: include_str!("report.py") };

/// The first-boot data of the machine `name`. Equal arguments give equal bytes.
///
/// # Errors
/// If the name is not a DNS label, or the data exceeds [`USER_DATA_BYTES_MAX`].
pub fn user_data(
    name: &str,
    token: &str,
    first_boot_inputs: &FirstBootInputs,
    operator_settings: &Settings,
) -> Result<Zeroizing<String>, ProviderError> {
    // A token's public part, before the first dot, authorizes the download of `yard`.
    let public_part = token.split_once('.').map_or("", |(public_part, _)| public_part);
    let token_id = public_part.trim_start_matches("yard-join-");
    let programs =
        operator_settings.builds_by_architecture.iter().map(|(architecture, program)| {
            (architecture.clone(), json!({"url": program.url, "sha256": program.sha256}))
        });
    let script_settings = json!({
        "name": name,
        "token": token,
        "servers": first_boot_inputs.coordinator_addresses,
        "path": format!("/boot/{name}/{token_id}/yard"),
        "sha256": hex(&first_boot_inputs.program_sha256),
        "programs": programs.collect::<serde_json::Map<_, _>>(),
        "create_accounts": first_boot_inputs.should_create_accounts,
        "agent_toml": operator_settings.agent_toml,
        "cloud": operator_settings.cloud,
        "local_disks": operator_settings.local_disks.to_string(),
    });
    let cloud_config = CloudConfig {
        host_name: name,
        main_script: JOIN_SCRIPT,
        script_settings,
        allows_automatic_upgrades: operator_settings.allows_automatic_upgrades,
        console_marker: None,
    };
    cloud_config.render()
}

/// The first-boot data for the VM of the conformance test, `yard provider test`. That VM joins no
/// cluster. It runs `report.py`, which prints a report. The report includes whether the VM can
/// connect to `coordinators` and `outbound_targets`.
///
/// # Errors
/// Like [`user_data`].
pub(crate) fn conformance_user_data(
    name: &str,
    coordinators: &[String],
    outbound_targets: &[String],
    operator_settings: &Settings,
) -> Result<Zeroizing<String>, ProviderError> {
    let script_settings = json!({
        "servers": coordinators,
        "outbound": outbound_targets,
        "agent_toml": operator_settings.agent_toml,
        "local_disks": operator_settings.local_disks.to_string(),
    });
    let cloud_config = CloudConfig {
        host_name: name,
        main_script: REPORT_SCRIPT,
        script_settings,
        allows_automatic_upgrades: operator_settings.allows_automatic_upgrades,
        console_marker: Some(BOOT_MARKER),
    };
    cloud_config.render()
}
