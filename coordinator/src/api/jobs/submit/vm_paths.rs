//! Warns about a job's paths that will not exist on the VMs of a managed pool, or not outlive them.

use std::path::Path;
use yard_common::id::PoolId;
use yard_common::spec::JobSpec;
use yard_common::spec::storage::Output;
use yard_core::command::Submit;
use yard_core::provision::ManagedPool;
use yard_core::state::{Pool, State};
use yard_proto::v1::Warning;

/// The driver whose machines are processes of one host, and see its files.
const LOCAL: &str = "local";

/// A warning if VMs will lack the working directory. `is_named`: the user chose it, so the VM
/// image or the pool's setup may provide it, unless it is in a home directory.
pub(super) fn missing_workdir(
    state: &State,
    submit: &Submit,
    spec: &JobSpec,
    is_named: bool,
) -> Option<Warning> {
    let workdir = spec.workdir.as_ref()?.as_str();
    let is_below = |directory: &str| Path::new(workdir).starts_with(directory);
    let is_provided = !is_below("/")
        || ["/", "/tmp"].contains(&workdir)
        || is_named && !is_below("/home") && !is_below("/root")
        || submit.plan.has_image()
        || spec.mounts.iter().any(|mount| mount.covers(workdir));
    if is_provided {
        return None;
    }
    let pool = pool_without(state, submit, workdir)?;
    let message = format!(
        "the working directory {workdir} will not exist on the VMs of pool {}, and the job would \
         fail there",
        pool.name
    );
    let fix = "upload the directory with --code ., or set --workdir to a path that the VMs have";
    Some(Warning { field: "workdir".into(), message, fix: fix.into() })
}

/// A warning for each absolute path at which the job saves results on a VM's own disk.
pub(super) fn ephemeral_results(state: &State, submit: &Submit, spec: &JobSpec) -> Vec<Warning> {
    let outputs = spec.outputs.0.iter().filter_map(|(name, output)| match output {
        Output::Path(path) | Output::Under { under: path, .. } => {
            Some((format!("outputs.{name}"), path.as_str()))
        }
        Output::Default | Output::Workdir(_) => None,
    });
    let logs = spec.logs.dir.iter().map(|dir| ("logs.dir".to_string(), dir.as_str()));
    let checkpoints = spec.checkpoint.iter().map(|it| ("checkpoint.dir".into(), it.dir.as_str()));
    let results = spec.batch.iter().map(|it| ("batch.output".into(), it.output.as_str()));
    let warning = |(field, path): (String, &str)| {
        if !path.starts_with('/') || spec.mounts.iter().any(|mount| mount.covers(path)) {
            return None;
        }
        let pool = &pool_without(state, submit, path)?.name;
        let message = format!(
            "{path} is not on a volume, so files written there are deleted with the VMs of pool \
             {pool}"
        );
        let fix = format!(
            "mount a volume there; if the VMs mount shared storage themselves, an operator can \
             declare it: yard pool set {pool} --needs PATH"
        );
        Some(Warning { field, message, fix })
    };
    outputs.chain(logs).chain(checkpoints).chain(results).filter_map(warning).collect()
}

/// A pool of VMs in which the job may run, and which neither mounts nor requires `path`.
fn pool_without<'a>(state: &'a State, submit: &Submit, path: &str) -> Option<&'a Pool> {
    let allowed = &state.queues.get(submit.queue)?.set.pools;
    state.managed_pools.iter().find_map(|(id, _)| {
        let mut shapes = std::iter::once(&submit.plan.shape).chain(&submit.plan.any_of);
        let may_run = (allowed.is_empty() || allowed.contains(id))
            && shapes.any(|shape| shape.pool.is_none_or(|named| named == *id));
        state.pools.get(*id).filter(|_| may_run && is_on_vm_disk(state, *id, path))
    })
}

/// Whether a pool consists of VMs, and neither mounts nor requires `path`.
pub(crate) fn is_on_vm_disk(state: &State, id: PoolId, path: &str) -> bool {
    let Some((pool, managed)) = state.pools.get(id).zip(state.managed_pools.get(&id)) else {
        return false;
    };
    let volumes = pool.set.mounts.iter().flatten().map(|mount| &mount.path);
    let mut shared = volumes.chain(pool.set.needs.iter().flatten());
    !is_local(state, managed) && !shared.any(|directory| Path::new(path).starts_with(&**directory))
}

/// Until an instance has connected, only the name of the service indicates its driver.
fn is_local(state: &State, pool: &ManagedPool) -> bool {
    let provider = pool.settings.provider;
    match state.services.get(&provider).and_then(|service| service.active.as_ref()) {
        Some(instance) => *instance.driver == *LOCAL,
        None => state.principals.get(provider).is_some_and(|service| *service.name == *LOCAL),
    }
}
