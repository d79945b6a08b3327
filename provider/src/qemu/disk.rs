//! The copy-on-write disk of a VM.

use crate::error::{invalid_request_error, transient_error};
use serde::Deserialize;
use std::path::Path;
use std::process::Stdio;
use tokio::process::Command;
use yard_core::provision::ProviderError;

/// The program that inspects and creates disks.
pub(super) const QEMU_IMG: &str = "qemu-img";

/// The output of `qemu-img info`.
#[derive(Deserialize)]
struct ImageInfo {
    format: String,
    #[serde(rename = "virtual-size")]
    virtual_size_bytes: u64,
}

/// Creates or replaces a disk that is backed by the image at `image_path`. Its size is
/// `size_bytes`, or that of the image if the image is larger.
pub(super) async fn create(
    disk_path: &Path,
    image_path: &Path,
    size_bytes: u64,
) -> Result<(), ProviderError> {
    let unusable_image_error = |reason: String| {
        invalid_request_error(format!(
            "cannot use the VM image {} on the provider's host: {reason}",
            image_path.display()
        ))
    };
    if !image_path.is_absolute() {
        return Err(unusable_image_error(
            "the path is relative; give --vm-image an absolute path".into(),
        ));
    }
    if !image_path.metadata().map_err(|error| unusable_image_error(error.to_string()))?.is_file() {
        return Err(unusable_image_error("the path is not a regular file".into()));
    }
    let info_result =
        run_qemu_img(Command::new(QEMU_IMG).args(["info", "--output=json"]).arg(image_path)).await;
    let info_json = info_result.map_err(unusable_image_error)?;
    let info = serde_json::from_slice::<ImageInfo>(&info_json)
        .map_err(|error| unusable_image_error(format!("unexpected output of qemu-img: {error}")))?;
    let mut command = Command::new(QEMU_IMG);
    command
        .args(["create", "-q", "-f", "qcow2", "-F", &info.format, "-b"])
        .arg(image_path)
        .arg(disk_path);
    let result =
        run_qemu_img(command.arg(size_bytes.max(info.virtual_size_bytes).to_string())).await;
    result.map(drop).map_err(|reason| {
        transient_error(format!("cannot create {}: {reason}", disk_path.display()))
    })
}

/// Runs `qemu-img`. Returns its stdout, or an error message.
async fn run_qemu_img(command: &mut Command) -> Result<Vec<u8>, String> {
    match command.stdin(Stdio::null()).kill_on_drop(true).output().await {
        Ok(output) if output.status.success() => Ok(output.stdout),
        Ok(output) => Err(String::from_utf8_lossy(&output.stderr).trim().into()),
        Err(error) => Err(format!("cannot run {QEMU_IMG}: {error}")),
    }
}
