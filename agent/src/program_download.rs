//! Downloads `py-spy` or `uv` from a coordinator, on a node that lacks it.

use crate::cluster::{Cluster, link};
use crate::limits::{MEMBERS_MAX, PROGRAM_BYTES_MAX, PROGRAM_DOWNLOAD_TIMEOUT_MS};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use yard_agent_stacks::{PY_SPY_INSTALL_HINT, PY_SPY_NAME, find_py_spy};
use yard_proto::internal::FetchProgramRequest;
use yard_runtime::backoff::Backoff;
use yard_runtime::files;
use yard_runtime::identity::PrincipalKind;
use yard_runtime::tls::ExpectedServer;

/// The first delay before the coordinators are asked again.
const RETRY_DELAY_MS_MIN: u64 = 10_000;
/// The longest delay before the coordinators are asked again.
const RETRY_DELAY_MS_MAX: u64 = 3_600_000;
const EXECUTABLE_MODE: u32 = 0o755;

/// Downloads `py-spy` if it is missing, with retries. Returns once the node has the program, or
/// cannot get it.
///
/// Downloads nothing unless `trusts_coordinators` is set. The flag means that the node accepts a
/// pool's setup script, so the coordinators can already run any program with the agent's rights.
pub(crate) async fn ensure_py_spy(
    cluster: Arc<Cluster>,
    yard_executable: PathBuf,
    trusts_coordinators: bool,
) {
    let warn = |why: &str| {
        tracing::warn!(
            why,
            fix = PY_SPY_INSTALL_HINT,
            "py-spy is missing, so stacks lack Python frames"
        );
    };
    let path = yard_executable.with_file_name(PY_SPY_NAME);
    let mut backoff = Backoff::new(RETRY_DELAY_MS_MIN, RETRY_DELAY_MS_MAX);
    let mut has_warned = false;
    while find_py_spy().is_none() {
        if !trusts_coordinators {
            return warn("`setup.allowed` is false, so it is not downloaded from a coordinator");
        }
        if path.symlink_metadata().is_ok() {
            return warn(&format!("{} is not the py-spy program", path.display()));
        }
        // Wait until the agent is connected to a coordinator. The wait cannot fail, because
        // `cluster` keeps the sender of this channel alive.
        let mut control_client = cluster.control_client.subscribe();
        let _ = control_client.wait_for(Option::is_some).await.map(drop);
        match install(&cluster, &path).await {
            Ok(()) => return,
            Err(why) if !has_warned => warn(&why),
            Err(_) => {}
        }
        has_warned = true;
        sleep(backoff.next_delay(rand::random())).await;
    }
}

/// Downloads the program that has the file name of `path`, from the first coordinator that has it.
pub(crate) async fn install(cluster: &Cluster, path: &Path) -> Result<(), String> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let mut last_error = String::new();
    for address in cluster.roster_store.addresses().iter().take(MEMBERS_MAX) {
        let time_limit = Duration::from_millis(PROGRAM_DOWNLOAD_TIMEOUT_MS);
        let result = timeout(time_limit, download_from(cluster, address, &name)).await;
        match result.unwrap_or_else(|_| Err("the download timed out".into())) {
            Ok(program) => {
                store(path, program).await?;
                tracing::info!(path = %path.display(), "downloaded {name}");
                return Ok(());
            }
            Err(error) => last_error = format!("cannot download it from {address}: {error}"),
        }
    }
    Err(last_error)
}

async fn download_from(cluster: &Cluster, address: &str, name: &str) -> Result<Vec<u8>, String> {
    let describe = |status: tonic::Status| match status.code() {
        tonic::Code::NotFound => status.message().to_string(),
        _ => link::describe_status(&status),
    };
    let coordinator = ExpectedServer::Any(PrincipalKind::Member);
    let client = link::direct_client(address, &cluster.tls, coordinator);
    let mut client = client.map_err(|error| error.to_string())?;
    let request = FetchProgramRequest { architecture: std::env::consts::ARCH.into() };
    let response = match name {
        PY_SPY_NAME => client.fetch_py_spy(request).await,
        _ => client.fetch_uv(request).await,
    };
    let mut pieces = response.map_err(describe)?.into_inner();
    let mut program = Vec::new();
    while let Some(piece) = pieces.message().await.map_err(describe)? {
        program.extend_from_slice(&piece.data);
        if program.len() > PROGRAM_BYTES_MAX {
            return Err(format!("the program exceeds {PROGRAM_BYTES_MAX} bytes"));
        }
        if program.len() as u64 == piece.size_bytes {
            return Ok(program);
        }
    }
    Err("the download is incomplete".into())
}

async fn store(path: &Path, program: Vec<u8>) -> Result<(), String> {
    let path = path.to_path_buf();
    let write = move || files::write_durably(&path, &program, EXECUTABLE_MODE);
    let result = tokio::task::spawn_blocking(write).await.map_err(|error| error.to_string())?;
    result.map_err(|error| match std::error::Error::source(&error) {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    })
}
