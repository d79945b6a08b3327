//! What the drivers of the public clouds have in common (docs/adr/0077).
//!
//! - `http`: requests, `Retry-After`, and the classes of HTTP errors
//! - `rest`: JSON APIs with bearer tokens
//! - `cache`: credentials and catalogues that expire
//! - `settings`: endpoints, tags, and settings per pool
//! - `patch`: the operator's changes to a request

pub(crate) mod cache;
pub(crate) mod http;
pub(crate) mod patch;
pub(crate) mod rest;
pub(crate) mod settings;

use crate::driver::VmKey;
use crate::error::{chain, invalid};
use serde_json::Value;
use std::path::Path;
use yard_common::{Amounts, Bytes};
use yard_core::provision::{ProviderError, Resources};
use zeroize::Zeroizing;

/// The tag whose value is the id of the VM's cluster.
pub(crate) const CLUSTER_TAG: &str = "yard-cluster";
/// The tag whose value is the name of the machine.
pub(crate) const MACHINE_TAG: &str = "yard-machine";
/// Pages of one list; a longer list is an error.
pub(crate) const PAGES_MAX: usize = 1_000;
/// Size of a file with credentials.
const SECRET_BYTES_MAX: usize = 1 << 16;

/// 64 hexadecimal digits that depend only on the cluster and the VM's name.
pub(crate) fn digest(key: &VmKey) -> String {
    sha256(&format!("{}/{}", key.cluster, key.name))
}

pub(crate) fn sha256(text: &str) -> String {
    let hash = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    data_encoding::HEXLOWER.encode(hash.as_ref())
}

/// The content of a file that only its owner may read.
pub(crate) fn read_secret(path: &Path) -> Result<Zeroizing<String>, ProviderError> {
    if !path.is_absolute() {
        return Err(invalid(format!("write an absolute path instead of {}", path.display())));
    }
    let text = yard_runtime::files::read_private(path, SECRET_BYTES_MAX);
    let text = Zeroizing::new(text.map_err(|error| invalid(chain(&error)))?);
    Ok(Zeroizing::new(text.trim_start_matches('\u{feff}').trim().into()))
}

/// The resources of a shape from a catalogue. `model` is a product name such as `A100`.
pub(crate) fn resources(cpus: u64, memory_mib: u64, gpus: u64, model: &str) -> Resources {
    Resources {
        amounts: Amounts {
            cpu_milli: cpus.saturating_mul(1_000),
            memory_bytes: memory_mib << 20,
            ..Amounts::ZERO
        },
        gpus: gpus.try_into().unwrap_or(u16::MAX),
        gpu_model: if gpus == 0 { "".into() } else { yard_common::gpu::model_name(model).into() },
        gpu_memory: Bytes(0),
        ..Resources::default()
    }
}

/// The error of a create call whose name belongs to somebody else's VM.
pub(crate) fn name_in_use(key: &VmKey) -> ProviderError {
    invalid(format!("a VM named {} exists, and does not belong to this cluster", key.name))
}

/// The error of a call that needs a VM which does not exist.
pub(crate) fn no_such_vm(key: &VmKey) -> ProviderError {
    invalid(format!("this cluster has no VM named {}", key.name))
}

/// Reads the fields of responses, nearly all of which are optional.
pub(crate) trait Json {
    /// The string; empty if absent.
    fn text(&self) -> &str;
    /// The entries; none if absent.
    fn items(&self) -> std::slice::Iter<'_, Value>;
    /// The number, which may be written as a string; 0 if absent.
    fn number(&self) -> f64;
}

impl Json for Value {
    fn text(&self) -> &str {
        self.as_str().unwrap_or_default()
    }

    fn items(&self) -> std::slice::Iter<'_, Value> {
        self.as_array().map(|all| all.iter()).unwrap_or_default()
    }

    fn number(&self) -> f64 {
        self.as_f64().or_else(|| self.text().parse().ok()).unwrap_or_default()
    }
}

/// The last segment of a resource's path or URL.
pub(crate) fn base_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}
