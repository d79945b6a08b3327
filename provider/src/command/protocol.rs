//! The JSON that the operator's program reads and writes.
//!
//! Responses are parsed strictly, so that a misspelled key is an error and not a wrong answer.

use crate::driver::{ListedVm, NewVm, VmKey, VmState};
use crate::error::invalid_request_error;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use yard_common::Amounts;
use yard_common::id::ClusterId;
use yard_common::limits::{NODE_CAPACITY_BYTES_MAX, NODE_CPU_MILLI_MAX, NODE_DEVICES_MAX};
use yard_core::provision::{CapacityType, MachineResources, ProviderError, ProviderFailureKind};
use zeroize::Zeroizing;

/// The version of the protocol. Adding a key to requests does not change it.
const VERSION: u32 = 1;
/// The length limit of a VM's name and of a GPU model.
const NAME_BYTES_MAX: usize = 63;
const MIB: u64 = 1 << 20;

/// A call with its arguments.
#[derive(Clone, Copy)]
pub(super) enum Request<'a> {
    /// Asks for the resources of the shape with this name.
    Describe(&'a str),
    Create(&'a NewVm),
    Get(&'a VmKey),
    List(ClusterId),
    Delete(&'a VmKey),
    Reboot(&'a VmKey),
    BootLog(&'a VmKey),
}

impl Request<'_> {
    pub(super) fn name(self) -> &'static str {
        match self {
            Request::Describe(_) => "describe",
            Request::Create(_) => "create",
            Request::Get(_) => "get",
            Request::List(_) => "list",
            Request::Delete(_) => "delete",
            Request::Reboot(_) => "reboot",
            Request::BootLog(_) => "boot_log",
        }
    }

    /// Serializes the request as one line of JSON. Equal requests give equal bytes.
    pub(super) fn to_json(self) -> Zeroizing<String> {
        let vm_fields = |key: &VmKey| {
            let cluster = key.cluster.to_string();
            json!({"cluster": cluster, "name": key.name, "zone": key.zone})
        };
        let mut request = match self {
            Request::Describe(shape) => json!({"shape": shape}),
            Request::List(cluster) => json!({"cluster": cluster.to_string()}),
            Request::Get(key)
            | Request::Delete(key)
            | Request::Reboot(key)
            | Request::BootLog(key) => vm_fields(key),
            Request::Create(vm) => {
                let mut request = vm_fields(&vm.key);
                request["pool"] = json!(vm.pool);
                request["shape"] = json!(vm.offering.shape);
                request["capacity"] = json!(match vm.capacity_type {
                    CapacityType::Reserved => "reserved",
                    CapacityType::Dedicated => "dedicated",
                    CapacityType::Spot => "spot",
                });
                request["image"] = json!(vm.first_boot_inputs.vm_image);
                request["user_data"] = json!(vm.first_boot_data.as_str());
                request["servers"] = json!(vm.first_boot_inputs.coordinator_addresses);
                request["token"] = json!(vm.token.as_str());
                request
            }
        };
        request["version"] = json!(VERSION);
        request["call"] = json!(self.name());
        Zeroizing::new(format!("{request}\n"))
    }
}

/// Parses the program's response. The inner `Result` is its result or the error that it reports.
/// The outer error explains why the response is invalid.
pub(super) fn parse<T: DeserializeOwned>(
    stdout: &[u8],
) -> Result<Result<T, ProviderError>, String> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields, expecting = "an object with `version`, and `result` or `error`")]
    struct Response {
        version: u32,
        result: Option<Value>,
        error: Option<ReportedError>,
    }
    if stdout.trim_ascii().is_empty() {
        return Err("stdout is empty".into());
    }
    let response: Response = serde_json::from_slice(stdout).map_err(|error| {
        let hint = if error.is_data() { "" } else { "; print one JSON object, and logs to stderr" };
        format!("{error}{hint}")
    })?;
    if response.version != VERSION {
        return Err(format!("its version is {}, and the request's is {VERSION}", response.version));
    }
    match (response.result, response.error) {
        (Some(result), None) => {
            serde_json::from_value(result).map(Ok).map_err(|error| format!("`result`: {error}"))
        }
        (None, Some(error)) => Ok(Err(error.into())),
        _ => Err("it must have either `result` or `error`".into()),
    }
}

/// An error that the program reports.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReportedError {
    #[serde(with = "FailureKindMirror")]
    kind: ProviderFailureKind,
    message: Box<str>,
}

/// Mirrors [`ProviderFailureKind`], so that serde can parse that type.
#[derive(Deserialize)]
#[serde(remote = "ProviderFailureKind", rename_all = "snake_case")]
enum FailureKindMirror {
    Capacity,
    Quota,
    Invalid,
    Throttled,
    Transient,
}

impl From<ReportedError> for ProviderError {
    fn from(ReportedError { kind, message }: ReportedError) -> ProviderError {
        ProviderError { kind, message }
    }
}

/// The result of `create`, `delete` and `reboot`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an empty object")]
pub(super) struct EmptyResult {}

/// The result of `boot_log`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with `text`")]
pub(super) struct BootLogResult {
    pub(super) text: String,
}

/// The result of `describe`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with `cpus` and `memory_mib`")]
pub(super) struct DescribeResult {
    /// The number of CPUs.
    cpus: u64,
    memory_mib: u64,
    #[serde(default)]
    disk_mib: u64,
    /// The number of GPUs.
    #[serde(default)]
    gpus: u16,
    #[serde(default)]
    gpu_model: Box<str>,
    #[serde(default)]
    gpu_memory_mib: u64,
}

impl DescribeResult {
    pub(super) fn into_resources(self, shape: &str) -> Result<MachineResources, ProviderError> {
        let mib_max = NODE_CAPACITY_BYTES_MAX / MIB;
        let gpu_model_len_min = u64::from(self.gpus > 0);
        for (label, value, range) in [
            ("`cpus`", self.cpus, 1..=NODE_CPU_MILLI_MAX / 1_000),
            ("`memory_mib`", self.memory_mib, 1..=mib_max),
            ("`disk_mib`", self.disk_mib, 0..=mib_max),
            ("`gpus`", self.gpus.into(), 0..=NODE_DEVICES_MAX as u64),
            ("`gpu_memory_mib`", self.gpu_memory_mib, 0..=mib_max),
            (
                "the length of `gpu_model`",
                self.gpu_model.len() as u64,
                gpu_model_len_min..=NAME_BYTES_MAX as u64,
            ),
        ] {
            if !range.contains(&value) {
                let (min, max) = range.into_inner();
                return Err(invalid_request_error(format!(
                    "invalid description of {shape}: {label} is {value}, and must be {min} to {max}"
                )));
            }
        }
        Ok(MachineResources {
            amounts: Amounts {
                cpu_milli: self.cpus * 1_000,
                memory_bytes: self.memory_mib * MIB,
                disk_bytes: self.disk_mib * MIB,
            },
            gpu_count: self.gpus,
            gpu_model: self.gpu_model,
            gpu_memory: yard_common::Bytes(self.gpu_memory_mib * MIB),
            ..MachineResources::default()
        })
    }
}

/// The result of `get`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with `state`")]
pub(super) struct GetResult {
    state: StateName,
    /// Whether the cloud has evicted this spot VM.
    #[serde(default)]
    reclaimed: bool,
    error: Option<ReportedError>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum StateName {
    NotFound,
    Running,
    Failed,
    Stopped,
    Deleting,
    Terminated,
}

impl GetResult {
    pub(super) fn into_state(self) -> VmState {
        let was_reclaimed = self.reclaimed;
        let error = self.error.map(ProviderError::from);
        match self.state {
            StateName::NotFound => VmState::NotFound,
            StateName::Running => VmState::Running,
            StateName::Failed => VmState::Failed(error.unwrap_or_else(|| {
                invalid_request_error("the provider reports no reason for the failure")
            })),
            StateName::Stopped => VmState::Stopped { was_reclaimed },
            StateName::Deleting => VmState::Deleting,
            StateName::Terminated => VmState::Terminated { was_reclaimed, error },
        }
    }
}

/// The result of `list`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with `vms`")]
pub(super) struct ListResult {
    vms: Vec<ListEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with `name` and `state`")]
struct ListEntry {
    name: Box<str>,
    zone: Option<Box<str>>,
    state: StateName,
}

impl ListResult {
    pub(super) fn into_vms(self) -> Vec<ListedVm> {
        let to_listed_vm = |ListEntry { name, zone, state }| {
            if !(1..=NAME_BYTES_MAX).contains(&name.len()) || name.contains(char::is_control) {
                let truncated_name = crate::text::head(&name, NAME_BYTES_MAX);
                tracing::warn!(
                    name = truncated_name,
                    "ignoring a listed VM whose name no machine can have"
                );
                return None;
            }
            let state = GetResult { state, reclaimed: false, error: None }.into_state();
            Some(ListedVm { name, zone, state })
        };
        self.vms.into_iter().filter_map(to_listed_vm).collect()
    }
}
