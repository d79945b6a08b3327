//! The parameters of `RunInstances`.

use super::reservation::reservation_id;
use super::response::{CapacityReservation, Image, InstanceType, Network, Subnet};
use super::settings::VmSettings;
use super::volumes::add_volumes;
use crate::cloud;
use crate::cloud::settings::KeyValue;
use crate::driver::NewVm;
use crate::error::invalid_request_error;
use std::collections::BTreeMap;
use yard_core::provision::{CapacityType, ProviderError};

/// The form parameters of an EC2 call.
#[derive(Clone, Default)]
pub(super) struct Form(pub(super) BTreeMap<String, String>);

impl Form {
    pub(super) fn from_pairs(pairs: &[(&str, &str)]) -> Form {
        Form(pairs.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect())
    }

    pub(super) fn set(&mut self, key: impl Into<String>, value: impl std::fmt::Display) {
        self.0.insert(key.into(), value.to_string());
    }

    /// Sets a parameter, unless it is set already.
    pub(super) fn set_default(&mut self, key: String, value: impl std::fmt::Display) {
        self.0.entry(key).or_insert_with(|| value.to_string());
    }

    /// Sets `KEY.1`, `KEY.2` and so on.
    pub(super) fn set_list(&mut self, key: &str, values: &[String]) {
        (1..).zip(values).for_each(|(number, value)| self.set(format!("{key}.{number}"), value));
    }
}

/// Builds the parameters of the `RunInstances` call that creates `vm`.
///
/// If the VM uses a capacity reservation, `reservation_details` is EC2's description of that
/// reservation. It is `None` for a group of reservations, or if the provider cannot read it.
pub(super) fn run_instances_form(
    vm: &NewVm,
    settings: &VmSettings,
    image: &Image,
    subnet: &Subnet,
    instance_type: &InstanceType,
    reservation_details: Option<&CapacityReservation>,
) -> Result<Form, ProviderError> {
    check_image(vm, image, instance_type)?;
    let common = &settings.common;
    let mut form = Form::from_pairs(&[
        // EC2's idempotency key: a repeated call creates no second VM.
        ("ClientToken", &cloud::vm_digest(&vm.key)),
        ("ImageId", common.images.select(vm, &instance_type.hardware())?),
        ("InstanceType", &vm.offering.shape),
        ("MinCount", "1"),
        ("MaxCount", "1"),
        ("UserData", &data_encoding::BASE64.encode(vm.first_boot_data.as_bytes())),
        ("InstanceInitiatedShutdownBehavior", "terminate"),
        ("MetadataOptions.HttpTokens", "required"),
    ]);
    let mut tags = common.all_tags(vm);
    tags.entry("Name").or_insert(vm.key.name.to_string());
    for (spec_number, resource_type) in (1..).zip(["instance", "volume", "network-interface"]) {
        form.set(format!("TagSpecification.{spec_number}.ResourceType"), resource_type);
        for (tag_number, (key, value)) in (1..).zip(&tags) {
            form.set(format!("TagSpecification.{spec_number}.Tag.{tag_number}.Key"), key);
            form.set(format!("TagSpecification.{spec_number}.Tag.{tag_number}.Value"), value);
        }
    }
    let card_interface_types = interface_types(vm, settings, &instance_type.network_info)?;
    add_interfaces(&mut form, settings, subnet, &card_interface_types);
    if vm.capacity_type == CapacityType::Spot {
        form.set("InstanceMarketOptions.MarketType", "spot");
        // Force a one-time request: a launch template could make it persistent, and EC2 would then
        // replace each terminated instance.
        form.set("InstanceMarketOptions.SpotOptions.SpotInstanceType", "one-time");
        form.set("InstanceMarketOptions.SpotOptions.InstanceInterruptionBehavior", "terminate");
    }
    if let Some(id_or_group_arn) = common.reservation(vm) {
        let key = "CapacityReservationSpecification.CapacityReservationTarget.CapacityReservation";
        match reservation_id(id_or_group_arn) {
            Some(id) => form.set(format!("{key}Id"), id),
            None => form.set(format!("{key}ResourceGroupArn"), id_or_group_arn),
        }
        if settings.is_capacity_block
            || reservation_details.is_some_and(CapacityReservation::is_capacity_block)
        {
            form.set("InstanceMarketOptions.MarketType", "capacity-block");
        }
    }
    if let Some(profile) = &common.identity {
        let key_suffix = if profile.starts_with("arn:") { "Arn" } else { "Name" };
        form.set(format!("IamInstanceProfile.{key_suffix}"), profile);
    }
    if let Some(name) = &settings.placement_group {
        form.set("Placement.GroupName", name);
    }
    if let Some(template) = &settings.launch_template {
        let (name, version) = template.split_once(':').unwrap_or((template, "$Default"));
        let key_suffix = if name.starts_with("lt-") { "Id" } else { "Name" };
        form.set(format!("LaunchTemplate.LaunchTemplate{key_suffix}"), name);
        form.set("LaunchTemplate.Version", version);
    }
    add_extra_parameters(&mut form, settings);
    add_volumes(&mut form, settings, image, instance_type)?;
    Ok(form)
}

fn add_extra_parameters(form: &mut Form, settings: &VmSettings) {
    for KeyValue(key, value) in &settings.extra_parameters {
        form.set(key, value);
        // A volume that the operator adds is deleted with the VM by default.
        if let Some((device, _)) = key.split_once(".Ebs.") {
            form.set_default(format!("{device}.Ebs.DeleteOnTermination"), true);
        }
    }
}

/// Fails unless the image is a Linux image for an architecture that the instance type supports.
fn check_image(
    vm: &NewVm,
    image: &Image,
    instance_type: &InstanceType,
) -> Result<(), ProviderError> {
    let supported_architectures = &instance_type.processor_info.supported_architectures.item;
    if supported_architectures.contains(&image.architecture)
        && !image.platform.eq_ignore_ascii_case("windows")
    {
        return Ok(());
    }
    let shape = &vm.offering.shape;
    let architectures = supported_architectures.join(" or ");
    Err(invalid_request_error(format!(
        "{shape} needs a Linux image for {architectures}, which {} is not",
        image.name
    )))
}

/// The type of the interface on each network card: "interface" (IP only), "efa" (IP and EFA) or
/// "efa-only". EFA is the Elastic Fabric Adapter, AWS's RDMA interface. Only the first card gets an
/// IP address.
fn interface_types(
    vm: &NewVm,
    settings: &VmSettings,
    network: &Network,
) -> Result<Vec<&'static str>, ProviderError> {
    let shape = &vm.offering.shape;
    let efa_count = usize::from(network.efa_info.maximum_efa_interfaces);
    match efa_count {
        _ if !settings.uses_efa => Ok(vec!["interface"]),
        0 => Err(invalid_request_error(format!(
            "{shape} has no EFA; set efa = false for pool {}",
            vm.pool
        ))),
        2.. if settings.common.has_public_address => Err(invalid_request_error(format!(
            "EC2 gives no public address to {shape} with {efa_count} EFAs; use a NAT gateway"
        ))),
        // If an instance type has more cards than EFAs, its first card does not support EFA.
        2.. if usize::from(network.maximum_network_cards) > efa_count => {
            Ok([vec!["interface"], vec!["efa-only"; efa_count]].concat())
        }
        _ => Ok([vec!["efa"], vec!["efa-only"; efa_count - 1]].concat()),
    }
}

fn add_interfaces(form: &mut Form, settings: &VmSettings, subnet: &Subnet, types: &[&str]) {
    for (card_index, interface_type) in types.iter().enumerate() {
        let key = |field| format!("NetworkInterface.{}.{field}", card_index + 1);
        form.set(key("NetworkCardIndex"), card_index);
        // The primary interface has device index 0, and the interface of each further card has
        // index 1.
        form.set(key("DeviceIndex"), card_index.min(1));
        form.set(key("InterfaceType"), interface_type);
        form.set(key("SubnetId"), &subnet.subnet_id);
        form.set(key("DeleteOnTermination"), true);
        form.set_list(&key("SecurityGroupId"), &settings.security_groups);
    }
    // With several interfaces, EC2 refuses this parameter and assigns no public address.
    if types.len() == 1 {
        form.set("NetworkInterface.1.AssociatePublicIpAddress", settings.common.has_public_address);
    }
}
