//! The stage that gives a job's code to its shim, as one archive. The archive is cached with its
//! segments, so that a later task needs no call to a coordinator.

use super::{Stage, StageFuture, StagedAssignment};
use crate::driver::StartFailure;
use crate::trees::{CallError, Coordinators, Tree};
use futures_util::TryStreamExt;
use std::path::Path;
use std::{fs, io};
use tokio::io::AsyncWriteExt;
use tokio::task::spawn_blocking;
use yard_agent_base::cache::trees;
use yard_agent_base::shim_dir::CODE_BUNDLE_FILE;
use yard_common::cause::PrepareStep;
use yard_core::launch::LaunchSpec;
use yard_proto::internal::InputLocation;
use yard_runtime::archive::Manifest;
use yard_runtime::digest::Hash;
use yard_runtime::download::RemoteError;

pub(super) struct CodeStage;

impl Stage for CodeStage {
    fn name(&self) -> &'static str {
        "code"
    }

    fn applies_to(&self, launch: &LaunchSpec) -> bool {
        launch.code.is_some()
    }

    fn fetch<'a>(
        &'a self,
        staged: &'a StagedAssignment,
    ) -> StageFuture<'a, Result<(), StartFailure>> {
        Box::pin(async move {
            let Some(code) = &staged.launch.code else { return Ok(()) };
            fetch_archive(staged, code.manifest_sha256).await
        })
    }
}

async fn fetch_archive(staged: &StagedAssignment, hash: Hash) -> Result<(), StartFailure> {
    let destination = staged.shim_dir.join(CODE_BUNDLE_FILE);
    let lock = staged.context.session.trees.code_locks.get_or_default(hash);
    let _guard = lock.lock().await;
    let (paths, target) = (staged.context.paths.clone(), destination.clone());
    let cached_path = trees::archive_path(&paths, &hash).unwrap_or_default();
    let source = cached_path.clone();
    let use_cached = move || trees::open_entry(&paths, &hash).and(link_or_copy(&source, &target));
    if spawn_blocking(use_cached).await.is_ok_and(|result| result.is_ok()) {
        return Ok(());
    }
    download_archive(staged, &destination).await?;
    // After a failure, the next task writes the archive again.
    let _ = spawn_blocking(move || link_or_copy(&destination, &cached_path)).await;
    Ok(())
}

async fn download_archive(staged: &StagedAssignment, path: &Path) -> Result<(), StartFailure> {
    let context = &staged.context;
    let location =
        InputLocation { job_id: staged.shim_input.assignment.job.0, ..Default::default() };
    let coordinators = Coordinators::new(&context.cluster);
    let tree = Tree::locate(&context.session.trees, &coordinators, location, /* path */ "").await;
    let tree = tree.map_err(call_failure)?.ok_or_else(|| local_failure("it is not stored"))?;
    let index = tree.index().await.map_err(call_failure)?;
    // A file of an earlier agent may be a link to the cache.
    let _ = tokio::fs::remove_file(path).await;
    let mut options = tokio::fs::OpenOptions::new();
    let file = options.write(true).create_new(true).mode(0o600).open(path).await;
    let mut file = file.map_err(local_failure)?;
    let prefix = Manifest::stream_prefix(&index.encoded_manifest);
    file.write_all(&prefix).await.map_err(local_failure)?;
    let mut pieces = tree.read(index, prefix.len() as u64..u64::MAX);
    while let Some(piece) = pieces.try_next().await.map_err(call_failure)? {
        file.write_all(&piece).await.map_err(local_failure)?;
    }
    file.flush().await.map_err(local_failure)
}

/// Replaces `target`. The cache may be on another disk than the shim's directory.
fn link_or_copy(source: &Path, target: &Path) -> io::Result<()> {
    match fs::hard_link(source, target) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            let temporary = target.with_extension(format!("{:016x}", rand::random::<u64>()));
            let result = fs::copy(source, &temporary).and_then(|_| fs::rename(&temporary, target));
            result.inspect_err(|_| drop(fs::remove_file(&temporary)))
        }
        result => result,
    }
}

fn call_failure(error: CallError) -> StartFailure {
    let failure = local_failure(error.cause());
    // No coordinator has the code, so a retry cannot help.
    if error.is_data_loss() {
        StartFailure { step: PrepareStep::CodeLost, ..failure }
    } else {
        failure
    }
}

fn local_failure(cause: impl std::fmt::Display) -> StartFailure {
    let reason = format!("cannot download the job's code: {cause}");
    StartFailure { step: PrepareStep::Code, reason }
}
