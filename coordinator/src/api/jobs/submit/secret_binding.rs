//! Decides to which secret each name in a job's `secrets` refers. The first match wins: a value
//! that was passed at submission, the owner's personal secret, and the workspace's secret.

use crate::api::Api;
use crate::api::secrets::{missing_secret_error, name_conflict_error};
use crate::api::shared::refusal::Refusal;
use crate::secret_names::{SUBMITTED_SECRET_VERSION, agent_secret_names};
use crate::secrets;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::{PrincipalId, WorkspaceId};
use yard_common::limits::{SPEC_ENTRIES_MAX, SUBMITTED_SECRETS_BYTES_MAX};
use yard_common::spec::JobSpec;
use yard_common::spec::confidential::SUBMITTED_SECRET_PREFIX;
use yard_core::job::{CompiledJob, OwnerSecrets, SubmittedSecret};
use yard_core::state::{SecretName, State};
use yard_proto::v1;
use yard_runtime::seal::SEAL_OVERHEAD_BYTES;

/// The total size of the values in a request.
pub(super) fn total_bytes(values: &[v1::SubmittedSecret]) -> usize {
    values.iter().map(|secret| value_of(secret).len()).sum()
}

fn value_of(secret: &v1::SubmittedSecret) -> &[u8] {
    secret.value.as_ref().map_or(&[], |value| &value.data)
}

impl Api {
    /// Encrypts the values that `user` has passed with a job. A dry run creates no sealing key, so
    /// its ciphertexts have only the right lengths.
    pub(super) async fn seal_submitted_secrets(
        &self,
        user: PrincipalId,
        spec: &JobSpec,
        values: &[v1::SubmittedSecret],
        is_dry_run: bool,
    ) -> Result<Vec<SubmittedSecret>, Refusal> {
        check_values(spec, values).map_err(|problem| Refusal::invalid("secrets", &problem))?;
        let mut sealed = Vec::new();
        for secret in values {
            let value = value_of(secret);
            let ciphertext = if is_dry_run {
                vec![0; value.len() + SEAL_OVERHEAD_BYTES]
            } else {
                let key = SecretName::personal(user, &secret.name);
                secrets::seal(self, &key, SUBMITTED_SECRET_VERSION, value).await?
            };
            sealed.push(SubmittedSecret { name: secret.name.as_str().into(), ciphertext });
        }
        Ok(sealed)
    }
}

/// Checks the submitted values. The error quotes no name, in case a client has swapped a name with
/// its value.
fn check_values(spec: &JobSpec, values: &[v1::SubmittedSecret]) -> Result<(), String> {
    let size_bytes = total_bytes(values) + values.len() * SEAL_OVERHEAD_BYTES;
    if size_bytes > SUBMITTED_SECRETS_BYTES_MAX || values.len() > SPEC_ENTRIES_MAX {
        return Err(format!(
            "the {} values that are passed with the job need {size_bytes} bytes; the limits are \
             {SPEC_ENTRIES_MAX} values and {SUBMITTED_SECRETS_BYTES_MAX} bytes",
            values.len()
        ));
    }
    for (index, secret) in values.iter().enumerate() {
        let is_used = spec.secrets.values().any(|used| used.secret.as_str() == secret.name);
        let is_repeated = values[..index].iter().any(|earlier| earlier.name == secret.name);
        if !secret.name.starts_with(SUBMITTED_SECRET_PREFIX) || !is_used || is_repeated {
            return Err(format!(
                "value {index} of the request needs a unique name that begins with \
                 {SUBMITTED_SECRET_PREFIX}, and that the job uses"
            ));
        }
        if value_of(secret).is_empty() {
            return Err(format!("value {index} of the request is empty"));
        }
    }
    Ok(())
}

/// Resolves the names of a job's secrets, and returns those that belong to its owner. Refuses a job
/// that uses a secret which does not exist, since the job would fail at its start.
pub(super) fn bind(
    state: &State,
    (owner, workspace): (PrincipalId, WorkspaceId),
    spec: &JobSpec,
    submitted: &[SubmittedSecret],
) -> Result<Option<Box<OwnerSecrets>>, Refusal> {
    let workspace_key = |name: &str| SecretName { workspace, name: name.into() };
    let mut bound = OwnerSecrets { personal: Vec::new(), submitted: submitted.to_vec() };
    for (variable, reference) in &spec.secrets {
        let name = reference.secret.as_str();
        if bound.contains(name) {
            continue;
        }
        if state.secrets.contains(&SecretName::personal(owner, name)) {
            bound.personal.push(name.into());
        } else if state.secrets.contains(&workspace_key(name)) {
            check_is_no_volume_key(state, workspace, name)?;
        } else if name.starts_with(SUBMITTED_SECRET_PREFIX) {
            let earlier = find_submitted_earlier(state, owner, name);
            bound.submitted.push(earlier.ok_or_else(|| lost_value_error(variable.as_str()))?);
        } else {
            let note = format!("or store your own: yard secret set {name}");
            return Err(missing_secret_error(state, &workspace_key(name)).with_notes(&[note]));
        }
    }
    // A node would send the value to a registry that the job chooses.
    if let Some(login) = spec.container_image().and_then(|image| image.login.as_ref()) {
        check_is_no_volume_key(state, workspace, login.as_str())?;
    }
    for name in agent_secret_names(state, workspace, spec) {
        if bound.contains(&name) {
            return Err(name_conflict_error(&name));
        }
        if !state.secrets.contains(&workspace_key(&name)) {
            return Err(missing_secret_error(state, &workspace_key(&name)));
        }
    }
    Ok((bound != OwnerSecrets::default()).then(|| Box::new(bound)))
}

/// Refuses a secret that a volume uses. With it, a job could bypass the volume's restrictions.
fn check_is_no_volume_key(
    state: &State,
    workspace: WorkspaceId,
    name: &str,
) -> Result<(), Refusal> {
    let records = state.volumes.iter().map(|(_, record)| record);
    let mut users = records.filter(|record| record.workspace == workspace).filter(|record| {
        let volume = yard_core::launch::workspace_volume(state, workspace, &record.name);
        volume.is_some_and(|volume| volume.secret.as_deref() == Some(name))
    });
    let Some(volume) = users.next() else { return Ok(()) };
    let problem = format!(
        "{name} is the key of the volume {}, so jobs cannot read it; mount the volume, or use \
         another secret",
        volume.name
    );
    Err(Refusal::invalid("secrets", &problem))
}

/// The value that the owner has passed with an earlier job, of which this one is a retry or a copy.
fn find_submitted_earlier(
    state: &State,
    owner: PrincipalId,
    name: &str,
) -> Option<SubmittedSecret> {
    let jobs = state.jobs.iter_before(state.jobs.next_id()).filter(|(_, job)| job.owner == owner);
    let mut secrets = jobs.flat_map(|(_, job)| job.compiled.submitted_secrets());
    secrets.find(|secret| *secret.name == *name).cloned()
}

fn lost_value_error(variable: &str) -> Refusal {
    let problem = format!(
        "the original job got secrets at submission, such as {variable} or the environment of \
         sbatch; only its owner can reuse them, until the cluster deletes that job; submit the job \
         again, with your own values"
    );
    Refusal::about_field(Code::NotFound, ErrorCode::NotFound, "secrets", &problem)
}

/// A warning if other users' jobs run under the owner's Unix account, where they can read the
/// owner's secrets from the job's processes.
pub(super) fn shared_account_warning(
    state: &State,
    owner: PrincipalId,
    compiled: &CompiledJob,
) -> Option<v1::Warning> {
    compiled.owner_secrets.as_ref()?;
    let login = state.principals.get(owner)?.unix_login.as_deref()?;
    let (_, other) = state.principals.iter().find(|(id, user)| {
        *id != owner && !user.is_disabled && user.unix_login.as_deref() == Some(login)
    })?;
    let message = format!(
        "jobs of {} also run under the Unix account {login}, so they can read your secrets on a \
         node that they share with this job",
        other.name
    );
    let fix = "ask an admin for an account of your own: yard user set USER --unix LOGIN";
    Some(v1::Warning { field: "secrets".into(), message, fix: fix.into() })
}
