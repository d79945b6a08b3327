//! Parses EC2's XML responses into errors, VM states and resources.

use crate::cloud;
use crate::cloud::http::Response;
use crate::cloud::image::Hardware;
use crate::driver::{Architecture, VmState};
use crate::error::CloudError;
use serde::Deserialize;
use yard_common::Bytes;
use yard_core::provision::{MachineResources, ProviderError, ProviderFailureKind};

/// Declares a struct for each XML element that the driver reads. All fields are optional. Their
/// names are EC2's in snake case, so `sizeInMiB` becomes `size_in_mi_b`.
macro_rules! elements {
    ($($name:ident { $($field:ident: $type:ty,)* })*) => {$(
        #[derive(Debug, Default, Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        pub(super) struct $name { $(pub(super) $field: $type,)* }
    )*};
}

/// A list, which EC2 writes as repeated `<item>` elements.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct List<T: Default> {
    pub(super) item: Vec<T>,
}

elements! {
    // The body of any successful response. Each action fills in only its own fields.
    ResponseBody {
        reservation_set: List<Reservation>,
        instance_type_set: List<InstanceType>,
        instance_type_offering_set: List<InstanceTypeOffering>,
        images_set: List<Image>,
        subnet_set: List<Subnet>,
        security_group_info: List<SecurityGroup>,
        capacity_reservation_set: List<CapacityReservation>,
        next_token: String,
        // The console output of an instance.
        output: String,
    }
    Reservation { instances_set: List<Instance>, }
    Instance {
        instance_id: String,
        instance_state: InstanceState,
        state_reason: StateReason,
        placement: Placement,
        tag_set: List<Tag>,
    }
    InstanceState { name: String, }
    SecurityGroup { owner_id: String, }
    InstanceTypeOffering { location: String, }
    StateReason { code: String, message: String, }
    Placement { availability_zone: String, }
    Tag { key: String, value: String, }
    InstanceType {
        v_cpu_info: Cpus,
        memory_info: Memory,
        gpu_info: Gpus,
        network_info: Network,
        processor_info: Processor,
        ebs_info: Ebs,
        instance_storage_info: InstanceStore,
        supported_usage_classes: List<String>,
    }
    Ebs { ebs_optimized_info: EbsBandwidth, }
    EbsBandwidth { baseline_throughput_in_m_bps: f64, }
    InstanceStore { total_size_in_g_b: u64, nvme_support: String, }
    CapacityReservation {
        capacity_reservation_id: String,
        reservation_type: String,
        state: String,
        instance_type: String,
        availability_zone: String,
        total_instance_count: u32,
        start_date: String,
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

/// An element of an error response, `<Response><Errors><Error><Code>`. The same type is used for
/// `Response`, `Errors` and `Error`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ErrorElement {
    #[serde(alias = "Error")]
    errors: Vec<ErrorElement>,
    code: String,
    message: String,
}

/// Parses the response to the EC2 API call that `action` names, or returns the error that the
/// response reports.
pub(super) fn parse(action: &str, response: &Response) -> Result<ResponseBody, CloudError> {
    let unexpected_error = || CloudError::from(response.unexpected_error(action));
    // Check the name of the root element: since all fields are optional, any other page, such as a
    // proxy's, would parse as an empty list of instances.
    if response.status.is_success() && response.body.contains(&format!("<{action}Response")) {
        return quick_xml::de::from_str(&response.body).map_err(|_| unexpected_error());
    }
    let root: ErrorElement =
        quick_xml::de::from_str(&response.body).map_err(|_| unexpected_error())?;
    let mut nested_elements = std::iter::successors(Some(&root), |element| element.errors.first());
    let reported_error =
        nested_elements.find(|element| !element.code.is_empty()).ok_or_else(unexpected_error)?;
    let error =
        classify_error(&reported_error.code, &reported_error.message, response.error_kind());
    Err(CloudError { code: reported_error.code.clone(), error })
}

/// Classifies an EC2 error code. Unknown codes get `default_kind`.
fn classify_error(code: &str, message: &str, default_kind: ProviderFailureKind) -> ProviderError {
    let kind = match code.trim_start_matches("Server.").trim_start_matches("Client.") {
        "RequestLimitExceeded" | "Throttling" | "RequestResourceCountExceeded" => {
            ProviderFailureKind::Throttled
        }
        "UnfulfillableCapacity"
        | "Unsupported"
        | "ReservationCapacityExceeded"
        | "SpotMaxPriceTooLow" => ProviderFailureKind::Capacity,
        code if code.starts_with("Insufficient") => ProviderFailureKind::Capacity,
        code if code.ends_with("LimitExceeded") || code == "MaxSpotInstanceCountExceeded" => {
            ProviderFailureKind::Quota
        }
        // EC2 is eventually consistent: a call may miss an instance that another call has listed.
        "InvalidInstanceID.NotFound"
        | "IncorrectState"
        | "IncorrectInstanceState"
        | "RequestExpired" => ProviderFailureKind::Transient,
        _ => default_kind,
    };
    let message = message.strip_prefix(code).map_or(message, |rest| rest.trim_start_matches(": "));
    // Drop the long, encoded details that EC2 appends to an authorization error.
    let message = message.split(" Encoded authorization failure").next().unwrap_or(message);
    let message = match account_problem(code, message) {
        Some(problem) => format!("{code}: {problem} ({message})"),
        None => format!("{code}: {message}"),
    };
    ProviderError { kind, message: message.into() }
}

/// Explains the errors that are typical of a new AWS account, because EC2's own messages name
/// neither their cause nor the fix. `None` for other errors.
fn account_problem(code: &str, message: &str) -> Option<&'static str> {
    match code {
        _ if code == "FreeTierRestrictionError" || message.contains("eligible for Free Tier") => {
            Some("the account is on AWS's free plan; upgrade it to a paid plan")
        }
        "MaxSpotInstanceCountExceeded" => Some(
            "the spot vCPU quota of this instance family is too low, and often 0 in a new \
             account; request an increase in Service Quotas",
        ),
        "AuthFailure.ServiceLinkedRoleCreationNotPermitted" => Some(
            "the account lacks the role for spot instances; run: aws iam \
             create-service-linked-role --aws-service-name spot.amazonaws.com",
        ),
        _ => None,
    }
}

impl Instance {
    pub(super) fn tag(&self, key: &str) -> Option<&str> {
        self.tag_set.item.iter().find(|tag| tag.key == key).map(|tag| &*tag.value)
    }

    pub(super) fn is_terminated(&self) -> bool {
        self.instance_state.name == "terminated"
    }

    pub(super) fn state(&self) -> VmState {
        let StateReason { code, message } = &self.state_reason;
        let was_reclaimed = code.starts_with("Server.SpotInstance");
        // The launch succeeded if the instance has no state reason, was reclaimed, or was shut down
        // (as with `Client.InstanceInitiatedShutdown` or `Server.ScheduledStop`). Any other reason
        // means that the launch failed.
        let was_launched = was_reclaimed
            || code.is_empty()
            || code.contains("Initiated")
            || code.contains("Scheduled");
        match &*self.instance_state.name {
            "shutting-down" => VmState::Deleting,
            "stopped" => VmState::Stopped { was_reclaimed },
            "terminated" => VmState::Terminated {
                was_reclaimed,
                error: (!was_launched)
                    .then(|| classify_error(code, message, ProviderFailureKind::Invalid)),
            },
            _ => VmState::Running,
        }
    }
}

impl InstanceType {
    /// The size of the instance store (the local disks). It is 0 if the store is not NVMe, because
    /// a node uses only NVMe ones.
    pub(super) fn nvme_bytes(&self) -> u64 {
        let InstanceStore { total_size_in_g_b, nvme_support } = &self.instance_storage_info;
        if nvme_support == "unsupported" { 0 } else { total_size_in_g_b * 1_000_000_000 }
    }

    pub(super) fn hardware(&self) -> Hardware {
        let mut names = self.processor_info.supported_architectures.item.iter();
        let architecture = names.find_map(|name| Architecture::parse(name));
        Hardware::new(architecture.unwrap_or(Architecture::X86), self.resources())
    }

    pub(super) fn resources(&self) -> MachineResources {
        let no_gpu = Gpu::default();
        let gpu = self.gpu_info.gpus.item.first().unwrap_or(&no_gpu);
        MachineResources {
            gpu_memory: Bytes(gpu.memory_info.size_in_mi_b << 20),
            ..cloud::machine_resources(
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
    fn terminated_instance_reports_spot_reclaim_or_launch_error() {
        for (code, expected) in [
            ("Server.SpotInstanceTermination", (true, None)),
            ("Client.InstanceInitiatedShutdown", (false, None)),
            ("Server.InsufficientInstanceCapacity", (false, Some(ProviderFailureKind::Capacity))),
            ("Client.VolumeLimitExceeded", (false, Some(ProviderFailureKind::Quota))),
            ("Client.InvalidKMSKey.InvalidState", (false, Some(ProviderFailureKind::Invalid))),
        ] {
            let mut instance = Instance::default();
            instance.instance_state.name = "terminated".into();
            instance.state_reason.code = code.into();
            let VmState::Terminated { was_reclaimed, error } = instance.state() else { panic!() };
            assert_eq!((was_reclaimed, error.map(|error| error.kind)), expected, "{code}");
        }
    }
}
