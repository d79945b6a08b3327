//! Code shared by the drivers of the public clouds (docs/adr/autoscaling.md).
//!
//! - `http`: requests, `Retry-After`, and the error kinds of HTTP statuses
//! - `rest`: JSON APIs with bearer tokens
//! - `cache`: an expiring cache, for credentials and catalogs
//! - `settings`: endpoints, tags, and per-pool settings
//! - `image`: choosing an image by shape, GPU model or architecture
//! - `disk`: the throughput and IOPS of boot disks, and the capacity of local disks
//! - `patch`: the operator's changes to the request that creates a VM

pub(crate) mod cache;
pub(crate) mod disk;
pub(crate) mod http;
pub(crate) mod image;
pub(crate) mod patch;
pub(crate) mod rest;
pub(crate) mod settings;

use crate::driver::VmKey;
use crate::error::{format_error_chain, invalid_request_error};
use serde_json::Value;
use std::path::Path;
use yard_common::{Amounts, Bytes};
use yard_core::provision::{MachineResources, ProviderError, ProviderFailureKind};
use zeroize::Zeroizing;

/// The tag whose value is the id of the VM's cluster.
pub(crate) const CLUSTER_TAG: &str = "yard-cluster";
/// The tag whose value is the name of the machine.
pub(crate) const MACHINE_TAG: &str = "yard-machine";
/// The most pages that are fetched for one list. A longer list is an error.
pub(crate) const PAGES_MAX: usize = 1_000;
/// The size limit of a file that [`read_secret`] reads.
const SECRET_FILE_BYTES_MAX: usize = 1 << 16;

/// A SHA-256 of the cluster id and the VM's name, as 64 hexadecimal digits. Idempotency keys and
/// the names of a VM's disks are derived from it.
pub(crate) fn vm_digest(key: &VmKey) -> String {
    sha256_hex(&format!("{}/{}", key.cluster, key.name))
}

pub(crate) fn sha256_hex(text: &str) -> String {
    let hash = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    data_encoding::HEXLOWER.encode(hash.as_ref())
}

/// Reads a file that must be private to its owner. Strips the byte order mark and surrounding
/// whitespace.
pub(crate) fn read_secret(path: &Path) -> Result<Zeroizing<String>, ProviderError> {
    if !path.is_absolute() {
        return Err(invalid_request_error(format!(
            "write an absolute path instead of {}",
            path.display()
        )));
    }
    let text = yard_runtime::files::read_private(path, SECRET_FILE_BYTES_MAX);
    let text =
        Zeroizing::new(text.map_err(|error| invalid_request_error(format_error_chain(&error)))?);
    Ok(Zeroizing::new(text.trim().into()))
}

/// The resources of a shape from a cloud's catalog. `gpu_model` is a product name such as `A100`.
pub(crate) fn machine_resources(
    cpu_count: u64,
    memory_mib: u64,
    gpu_count: u64,
    gpu_model: &str,
) -> MachineResources {
    MachineResources {
        amounts: Amounts {
            cpu_milli: cpu_count.saturating_mul(1_000),
            memory_bytes: memory_mib << 20,
            ..Amounts::ZERO
        },
        gpu_count: gpu_count.try_into().unwrap_or(u16::MAX),
        gpu_model: if gpu_count == 0 {
            "".into()
        } else {
            yard_common::gpu::model_name(gpu_model).into()
        },
        gpu_memory: Bytes(0),
        ..MachineResources::default()
    }
}

/// The error of a create call when a VM outside this cluster has the same name.
pub(crate) fn name_in_use_error(key: &VmKey) -> ProviderError {
    invalid_request_error(format!(
        "a VM named {} exists, and does not belong to this cluster",
        key.name
    ))
}

/// The error of a call on a VM that does not exist.
pub(crate) fn no_such_vm_error(key: &VmKey) -> ProviderError {
    invalid_request_error(format!("this cluster has no VM named {}", key.name))
}

/// Converts an `Invalid` error from fetching a cloud's capacity reservation, such as a missing read
/// permission, into `None`. The create call then proceeds: it either succeeds, or reports the exact
/// problem.
pub(crate) fn reservation_if_readable<T>(
    result: Result<Option<T>, ProviderError>,
) -> Result<Option<T>, ProviderError> {
    match result {
        Err(error) if error.kind == ProviderFailureKind::Invalid => {
            tracing::warn!(why = &*error.message, "cannot read the reservation");
            Ok(None)
        }
        other => other,
    }
}

/// Lenient accessors for the fields of responses, nearly all of which are optional.
pub(crate) trait JsonExt {
    /// The string; empty if the value is absent or has another type.
    fn str_or_empty(&self) -> &str;
    /// The entries of the array; none if the value is absent or has another type.
    fn array_items(&self) -> std::slice::Iter<'_, Value>;
    /// The number, which may be written as a string; 0 if absent.
    fn number_or_zero(&self) -> f64;
}

impl JsonExt for Value {
    fn str_or_empty(&self) -> &str {
        self.as_str().unwrap_or_default()
    }

    fn array_items(&self) -> std::slice::Iter<'_, Value> {
        self.as_array().map(|entries| entries.iter()).unwrap_or_default()
    }

    fn number_or_zero(&self) -> f64 {
        self.as_f64().or_else(|| self.str_or_empty().parse().ok()).unwrap_or_default()
    }
}

/// The last segment of a resource's path or URL.
pub(crate) fn last_path_segment(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}
