//! Limits on the fields of provisioning commands. A value beyond a limit is rejected. A provider's
//! error messages, boot logs and names of unknown VMs are truncated instead, so that the command
//! that reports them still takes effect.
//!
//! The field names in rejections never change, because they enter the hashes that coordinators
//! compare. So some differ from the Rust fields: `keep_ms_max` stands for
//! `unsaved_data_timeout_ms`, and `servers` for `coordinator_addresses`.

use crate::apply::QUOTED_CHARS_MAX;
use crate::apply::validation::{check_duration_range, check_max_bytes, check_range};
use crate::command::Rejection;
use crate::detail;
use crate::limits::{
    BOOT_TIMEOUT_MS_MAX, BOOT_TIMEOUT_MS_MIN, DURATION_MS_MAX, LABEL_BYTES_MAX, LABELS_MAX,
    MACHINES_MAX, MEMBERS_MAX, NODE_CAPACITY_BYTES_MAX, NODE_CPU_MILLI_MAX, NODE_DEVICES_MAX,
    OFFERING_NAME_BYTES_MAX, ORDER_MACHINES_MAX, POOL_SHAPES_OR_ZONES_MAX,
    PROVIDER_MESSAGE_BYTES_MAX, VM_IMAGE_BYTES_MAX,
};
use crate::provision::{
    MachineResources, Order, ProviderError, ProvisioningSettings, RebootOrRemovalReason,
    ServiceInstance, is_valid_machine_name,
};

/// The maximum length of each field of a service instance. `driver_or_issuer` and `account_or_url`
/// hold a provider's driver and cloud account, or a portal's OIDC issuer and URL. The limit is this
/// large because an account may be a path.
const INSTANCE_FIELD_BYTES_MAX: usize = 4_608;
/// The maximum number of capabilities in a shape's description.
const SHAPE_CAPABILITIES_MAX: usize = 256;

impl ProvisioningSettings {
    /// Whether the settings have a shape, and all of their values are within the limits.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        check_settings(self).is_ok()
    }
}

pub(super) fn check_settings(settings: &ProvisioningSettings) -> Result<(), Rejection> {
    let ProvisioningSettings { shapes, zones, machines_min, machines_max, .. } = settings;
    if shapes.is_empty() {
        return Err(Rejection::invalid("shape", detail::no_shape()));
    }
    check_name_list("shape", &shapes.iter().map(|shape| &*shape.name).collect::<Vec<_>>())?;
    check_name_list("zone", &zones.iter().map(|zone| &**zone).collect::<Vec<_>>())?;
    shapes.iter().filter_map(|shape| shape.resources.as_ref()).try_for_each(check_resources)?;
    check_range("max", *machines_max as usize, 0, MACHINES_MAX)?;
    if machines_min > machines_max {
        return Err(Rejection::invalid("min", detail::above_max(machines_min, machines_max)));
    }
    check_duration_range("idle_ms", settings.idle_timeout_ms, 0, DURATION_MS_MAX)?;
    check_duration_range(
        "boot_timeout_ms",
        settings.boot_timeout_ms,
        BOOT_TIMEOUT_MS_MIN,
        BOOT_TIMEOUT_MS_MAX,
    )?;
    check_duration_range(
        "keep_ms_max",
        settings.unsaved_data_timeout_ms.unwrap_or(0),
        0,
        DURATION_MS_MAX,
    )?;
    let image = settings.vm_image.as_deref();
    image.map_or(Ok(()), |image| check_identifier("vm_image", image, VM_IMAGE_BYTES_MAX))
}

/// Checks the names of a pool's shapes or zones.
fn check_name_list(field: &str, names: &[&str]) -> Result<(), Rejection> {
    if names.len() > POOL_SHAPES_OR_ZONES_MAX {
        return Err(Rejection::invalid(
            field,
            detail::too_many(names.len(), POOL_SHAPES_OR_ZONES_MAX),
        ));
    }
    for (index, name) in names.iter().enumerate() {
        check_identifier(field, name, OFFERING_NAME_BYTES_MAX)?;
        if names[..index].contains(name) {
            return Err(Rejection::invalid(field, detail::listed_twice(name)));
        }
    }
    Ok(())
}

/// Checks a provider-specific name. Providers pass it to programs, so it must not look like a
/// command-line option.
fn check_identifier(field: &str, text: &str, bytes_max: usize) -> Result<(), Rejection> {
    check_max_bytes(field, text.as_bytes(), bytes_max)?;
    let has_valid_ends = !text.starts_with(['-', ' ']) && !text.ends_with(' ');
    if text.is_empty()
        || !has_valid_ends
        || text.contains(|character: char| character.is_ascii_control())
    {
        let problem = detail::invalid_identifier(detail::quote(text, QUOTED_CHARS_MAX));
        return Err(Rejection::invalid(field, problem));
    }
    Ok(())
}

pub(super) fn check_resources(resources: &MachineResources) -> Result<(), Rejection> {
    let MachineResources { amounts, gpu_count, gpu_model, labels, capabilities, .. } = resources;
    check_range("cpu_milli", amounts.cpu_milli, 1, NODE_CPU_MILLI_MAX)?;
    check_range("memory_bytes", amounts.memory_bytes, 1, NODE_CAPACITY_BYTES_MAX)?;
    check_range("disk_bytes", amounts.disk_bytes, 0, NODE_CAPACITY_BYTES_MAX)?;
    check_range("gpus", usize::from(*gpu_count), 0, NODE_DEVICES_MAX)?;
    check_max_bytes("gpu_model", gpu_model.as_bytes(), LABEL_BYTES_MAX)?;
    if labels.len() > LABELS_MAX || !labels.is_sorted_by(|(key, _), (next_key, _)| key < next_key) {
        return Err(Rejection::invalid("labels", detail::invalid_labels(LABELS_MAX)));
    }
    for text in labels.iter().flat_map(|(key, value)| [key, value]) {
        check_max_bytes("labels", text.as_bytes(), LABEL_BYTES_MAX)?;
    }
    let capability_names = capabilities.as_deref().unwrap_or_default();
    check_range("capabilities", capability_names.len(), 0, SHAPE_CAPABILITIES_MAX)?;
    capability_names
        .iter()
        .try_for_each(|name| check_max_bytes("capabilities", name.as_bytes(), LABEL_BYTES_MAX))
}

pub(super) fn check_order(order: &Order) -> Result<(), Rejection> {
    check_range("machines", order.machines.len(), 1, ORDER_MACHINES_MAX)?;
    let addresses = &order.first_boot_inputs.coordinator_addresses;
    check_range("servers", addresses.len(), 0, MEMBERS_MAX)?;
    for address in addresses {
        check_max_bytes("servers", address.as_bytes(), LABEL_BYTES_MAX + ":65535".len())?;
    }
    let mut names: Vec<&str> = order.machines.iter().map(|machine| &*machine.name).collect();
    if let Some(name) = names.iter().find(|name| !is_valid_machine_name(name)) {
        let problem = detail::invalid_machine_name(detail::quote(name, QUOTED_CHARS_MAX));
        return Err(Rejection::invalid("name", problem));
    }
    names.sort_unstable();
    let duplicate = names.windows(2).find(|pair| pair[0] == pair[1]);
    duplicate.map_or(Ok(()), |pair| Err(Rejection::invalid("name", detail::listed_twice(pair[0]))))
}

pub(super) fn check_instance(instance: &ServiceInstance) -> Result<(), Rejection> {
    let ServiceInstance { host, version, driver_or_issuer, account_or_url } = instance;
    [
        ("host", host),
        ("version", version),
        ("driver", driver_or_issuer),
        ("account", account_or_url),
    ]
    .into_iter()
    .try_for_each(|(field, text)| check_max_bytes(field, text.as_bytes(), INSTANCE_FIELD_BYTES_MAX))
}

pub(super) fn truncated_error(error: &ProviderError) -> ProviderError {
    let message = truncate_to_head(&error.message, PROVIDER_MESSAGE_BYTES_MAX).into();
    ProviderError { kind: error.kind, message }
}

pub(super) fn truncated_reason(reason: &RebootOrRemovalReason) -> RebootOrRemovalReason {
    let RebootOrRemovalReason::CreateFailed(error) = reason else { return reason.clone() };
    RebootOrRemovalReason::CreateFailed(truncated_error(error))
}

/// The start of a text: at most `bytes_max` bytes, in whole characters.
pub(super) fn truncate_to_head(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}

/// The end of a text: at most `bytes_max` bytes, in whole characters.
pub(super) fn truncate_to_tail(text: &str, bytes_max: usize) -> &str {
    &text[text.ceil_char_boundary(text.len().saturating_sub(bytes_max))..]
}
