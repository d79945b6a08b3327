//! The parameters of `RunInstances`.

use super::response::{Image, InstanceType, Network, Subnet};
use super::settings::VmSettings;
use crate::cloud;
use crate::driver::NewVm;
use crate::error::invalid;
use std::collections::BTreeMap;
use yard_core::provision::{Capacity, ProviderError};

/// The parameters of a call.
#[derive(Clone, Default)]
pub(super) struct Form(pub(super) BTreeMap<String, String>);

impl Form {
    pub(super) fn of(pairs: &[(&str, &str)]) -> Form {
        Form(pairs.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect())
    }

    pub(super) fn set(&mut self, key: impl Into<String>, value: impl std::fmt::Display) {
        self.0.insert(key.into(), value.to_string());
    }

    pub(super) fn list(&mut self, key: &str, values: &[String]) {
        (1..).zip(values).for_each(|(number, value)| self.set(format!("{key}.{number}"), value));
    }
}

pub(super) fn run_instances(
    vm: &NewVm,
    settings: &VmSettings,
    image: &Image,
    subnet: &Subnet,
    kind: &InstanceType,
) -> Result<Form, ProviderError> {
    check_image(vm, image, kind)?;
    let common = &settings.common;
    let mut form = Form::of(&[
        ("ClientToken", &cloud::digest(&vm.key)),
        ("ImageId", common.image(vm)?),
        ("InstanceType", &vm.offering.shape),
        ("MinCount", "1"),
        ("MaxCount", "1"),
        ("UserData", &data_encoding::BASE64.encode(vm.user_data.as_bytes())),
        ("InstanceInitiatedShutdownBehavior", "terminate"),
        ("MetadataOptions.HttpTokens", "required"),
    ]);
    let mut tags = common.tags(vm);
    tags.entry("Name").or_insert(vm.key.name.to_string());
    for (at, kind) in (1..).zip(["instance", "volume", "network-interface"]) {
        form.set(format!("TagSpecification.{at}.ResourceType"), kind);
        for (number, (key, value)) in (1..).zip(&tags) {
            form.set(format!("TagSpecification.{at}.Tag.{number}.Key"), key);
            form.set(format!("TagSpecification.{at}.Tag.{number}.Value"), value);
        }
    }
    add_volumes(&mut form, settings, image)?;
    add_interfaces(
        &mut form,
        settings,
        subnet,
        &interface_types(vm, settings, &kind.network_info)?,
    );
    if vm.capacity == Capacity::Spot {
        form.set("InstanceMarketOptions.MarketType", "spot");
        // A persistent request from a launch template would replace each terminated instance.
        form.set("InstanceMarketOptions.SpotOptions.SpotInstanceType", "one-time");
        form.set("InstanceMarketOptions.SpotOptions.InstanceInterruptionBehavior", "terminate");
    }
    if let Some(id) = common.reservation(vm) {
        let key = if id.starts_with("arn:") { "ResourceGroupArn" } else { "Id" };
        let target = "CapacityReservationSpecification.CapacityReservationTarget";
        form.set(format!("{target}.CapacityReservation{key}"), id);
        if settings.capacity_block {
            form.set("InstanceMarketOptions.MarketType", "capacity-block");
        }
    }
    if let Some(name) = &common.identity {
        form.set(
            format!("IamInstanceProfile.{}", if name.starts_with("arn:") { "Arn" } else { "Name" }),
            name,
        );
    }
    if let Some(name) = &settings.placement_group {
        form.set("Placement.GroupName", name);
    }
    if let Some(template) = &settings.launch_template {
        let (name, version) = template.split_once(':').unwrap_or((template, "$Default"));
        let key = if name.starts_with("lt-") { "Id" } else { "Name" };
        form.set(format!("LaunchTemplate.LaunchTemplate{key}"), name);
        form.set("LaunchTemplate.Version", version);
    }
    for pair in &settings.parameters {
        form.set(&pair.0, &pair.1);
        if let Some((device, _)) = pair.0.split_once(".Ebs.") {
            form.0.entry(format!("{device}.Ebs.DeleteOnTermination")).or_insert("true".into());
        }
    }
    Ok(form)
}

fn check_image(vm: &NewVm, image: &Image, kind: &InstanceType) -> Result<(), ProviderError> {
    let supported = &kind.processor_info.supported_architectures.item;
    if supported.contains(&image.architecture) && !image.platform.eq_ignore_ascii_case("windows") {
        return Ok(());
    }
    let shape = &vm.offering.shape;
    let wanted = supported.join(" or ");
    Err(invalid(format!("{shape} needs a Linux image for {wanted}, which {} is not", image.name)))
}

/// Names every volume of the image, because an image can ask for its volumes to be kept.
fn add_volumes(form: &mut Form, settings: &VmSettings, image: &Image) -> Result<(), ProviderError> {
    let common = &settings.common;
    let devices = image.block_device_mapping.item.iter();
    let volumes = devices.filter_map(|it| Some((&it.device_name, it.ebs.as_ref()?.volume_size)));
    for (at, (name, gib)) in (1..).zip(volumes) {
        let key = |field| format!("BlockDeviceMapping.{at}.{field}");
        form.set(key("DeviceName"), name);
        form.set(key("Ebs.DeleteOnTermination"), true);
        if *name == image.root_device_name {
            if gib > common.disk_gib() {
                return Err(invalid(format!("{} needs a `disk` of at least {gib}GiB", image.name)));
            }
            form.set(key("Ebs.VolumeSize"), common.disk_gib());
            form.set(key("Ebs.VolumeType"), common.disk_type.as_deref().unwrap_or("gp3"));
        }
    }
    Ok(())
}

/// The type of the interface on each network card. Only the first has an IP address.
fn interface_types(
    vm: &NewVm,
    settings: &VmSettings,
    network: &Network,
) -> Result<Vec<&'static str>, ProviderError> {
    let shape = &vm.offering.shape;
    let count = usize::from(network.efa_info.maximum_efa_interfaces);
    match count {
        _ if !settings.efa => Ok(vec!["interface"]),
        0 => Err(invalid(format!("{shape} has no EFA; set efa = false for pool {}", vm.pool))),
        2.. if settings.common.public_address => Err(invalid(format!(
            "EC2 gives no public address to {shape} with {count} EFAs; use a NAT gateway"
        ))),
        // On such types, the first card does not support EFA.
        2.. if usize::from(network.maximum_network_cards) > count => {
            Ok([vec!["interface"], vec!["efa-only"; count]].concat())
        }
        _ => Ok([vec!["efa"], vec!["efa-only"; count - 1]].concat()),
    }
}

fn add_interfaces(form: &mut Form, settings: &VmSettings, subnet: &Subnet, types: &[&str]) {
    for (card, kind) in types.iter().enumerate() {
        let key = |field| format!("NetworkInterface.{}.{field}", card + 1);
        form.set(key("NetworkCardIndex"), card);
        form.set(key("DeviceIndex"), card.min(1));
        form.set(key("InterfaceType"), kind);
        form.set(key("SubnetId"), &subnet.subnet_id);
        form.set(key("DeleteOnTermination"), true);
        form.list(&key("SecurityGroupId"), &settings.security_groups);
    }
    // With several interfaces, the parameter is refused, and there is no public address.
    if types.len() == 1 {
        form.set("NetworkInterface.1.AssociatePublicIpAddress", settings.common.public_address);
    }
}
