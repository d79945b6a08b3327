//! EC2's responses, and what they mean.

use crate::cloud;
use crate::cloud::http::Response;
use crate::driver::VmState;
use serde::Deserialize;
use yard_common::Bytes;
use yard_core::provision::{ErrorKind, ProviderError, Resources};

/// Declares the elements that are read. All of them are optional.
macro_rules! elements {
    ($($name:ident { $($field:ident: $type:ty,)* })*) => {$(
        #[derive(Debug, Default, Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        pub(super) struct $name { $(pub(super) $field: $type,)* }
    )*};
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct List<T: Default> {
    pub(super) item: Vec<T>,
}

elements! {
    Answer {
        reservation_set: List<Reservation>,
        instance_type_set: List<InstanceType>,
        instance_type_offering_set: List<Location>,
        images_set: List<Image>,
        subnet_set: List<Subnet>,
        security_group_info: List<Owned>,
        next_token: String,
        output: String,
    }
    Reservation { instances_set: List<Instance>, }
    Instance {
        instance_id: String,
        instance_state: Named,
        state_reason: Reason,
        placement: Placement,
        tag_set: List<Tag>,
    }
    Named { name: String, }
    Owned { owner_id: String, }
    Location { location: String, }
    Reason { code: String, message: String, }
    Placement { availability_zone: String, }
    Tag { key: String, value: String, }
    InstanceType {
        v_cpu_info: Cpus,
        memory_info: Memory,
        gpu_info: Gpus,
        network_info: Network,
        processor_info: Processor,
    }
    Processor { supported_architectures: List<String>, }
    Cpus { default_v_cpus: u64, }
    Memory { size_in_mi_b: u64, }
    Gpus { gpus: List<Gpu>, }
    Gpu { name: String, count: u64, memory_info: Memory, }
    Network { maximum_network_cards: u8, efa_info: Efa, }
    Efa { maximum_efa_interfaces: u8, }
    Image {
        name: String,
        architecture: String,
        platform: String,
        root_device_name: String,
        block_device_mapping: List<Device>,
    }
    Device { device_name: String, ebs: Option<Volume>, }
    Volume { volume_size: u64, }
    Subnet {
        subnet_id: String,
        availability_zone: String,
        availability_zone_id: String,
        cidr_block: String,
        available_ip_address_count: u32,
    }
}

/// `<Response><Errors><Error><Code>`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Failure {
    #[serde(alias = "Error")]
    errors: Vec<Failure>,
    code: String,
    message: String,
}

pub(super) fn parse(action: &str, response: &Response) -> Result<Answer, ProviderError> {
    let unexpected = || response.unexpected(action);
    // Any other page would be read as an empty list of instances.
    if response.status.is_success() && response.body.contains(&format!("<{action}Response")) {
        return quick_xml::de::from_str(&response.body).map_err(|_| unexpected());
    }
    let failure: Failure = quick_xml::de::from_str(&response.body).map_err(|_| unexpected())?;
    let mut nested = std::iter::successors(Some(&failure), |it| it.errors.first());
    let found = nested.find(|it| !it.code.is_empty()).ok_or_else(unexpected)?;
    Err(error(&found.code, &found.message, response.kind()))
}

fn error(code: &str, message: &str, default: ErrorKind) -> ProviderError {
    let kind = match code.trim_start_matches("Server.").trim_start_matches("Client.") {
        "RequestLimitExceeded" | "Throttling" | "RequestResourceCountExceeded" => {
            ErrorKind::Throttled
        }
        "UnfulfillableCapacity"
        | "Unsupported"
        | "ReservationCapacityExceeded"
        | "SpotMaxPriceTooLow" => ErrorKind::Capacity,
        code if code.starts_with("Insufficient") => ErrorKind::Capacity,
        code if code.ends_with("LimitExceeded") || code == "MaxSpotInstanceCountExceeded" => {
            ErrorKind::Quota
        }
        // A new instance may be unknown to one call, although another has listed it.
        "InvalidInstanceID.NotFound"
        | "IncorrectState"
        | "IncorrectInstanceState"
        | "RequestExpired" => ErrorKind::Transient,
        _ => default,
    };
    let message = message.strip_prefix(code).map_or(message, |rest| rest.trim_start_matches(": "));
    let message = message.split(" Encoded authorization failure").next().unwrap_or(message);
    ProviderError { kind, message: format!("{code}: {message}").into() }
}

/// The code of an error from [`parse`].
pub(super) fn code(error: &ProviderError) -> &str {
    error.message.split(':').next().unwrap_or_default()
}

impl Instance {
    pub(super) fn tag(&self, key: &str) -> Option<&str> {
        self.tag_set.item.iter().find(|tag| tag.key == key).map(|tag| &*tag.value)
    }

    pub(super) fn is_terminated(&self) -> bool {
        self.instance_state.name == "terminated"
    }

    pub(super) fn state(&self) -> VmState {
        let Reason { code, message } = &self.state_reason;
        let reclaimed = code.starts_with("Server.SpotInstance");
        let has_run = reclaimed
            || code.is_empty()
            || code.contains("Initiated")
            || code.contains("Scheduled");
        match &*self.instance_state.name {
            "shutting-down" => VmState::Deleting,
            "stopped" => VmState::Stopped { reclaimed },
            "terminated" => VmState::Terminated {
                reclaimed,
                error: (!has_run).then(|| error(code, message, ErrorKind::Invalid)),
            },
            _ => VmState::Running,
        }
    }
}

impl InstanceType {
    pub(super) fn resources(&self) -> Resources {
        let none = Gpu::default();
        let gpu = self.gpu_info.gpus.item.first().unwrap_or(&none);
        Resources {
            gpu_memory: Bytes(gpu.memory_info.size_in_mi_b << 20),
            ..cloud::resources(
                self.v_cpu_info.default_v_cpus,
                self.memory_info.size_in_mi_b,
                gpu.count,
                &gpu.name,
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminated_instance_says_whether_it_was_reclaimed_or_never_ran() {
        for (code, expected) in [
            ("Server.SpotInstanceTermination", (true, None)),
            ("Client.InstanceInitiatedShutdown", (false, None)),
            ("Server.InsufficientInstanceCapacity", (false, Some(ErrorKind::Capacity))),
            ("Client.VolumeLimitExceeded", (false, Some(ErrorKind::Quota))),
            ("Client.InvalidKMSKey.InvalidState", (false, Some(ErrorKind::Invalid))),
        ] {
            let mut instance = Instance::default();
            (instance.instance_state.name, instance.state_reason.code) =
                ("terminated".into(), code.into());
            let VmState::Terminated { reclaimed, error } = instance.state() else { panic!() };
            assert_eq!((reclaimed, error.map(|it| it.kind)), expected, "{code}");
        }
    }
}
