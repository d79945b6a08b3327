//! Sends a job file to the cluster, with the exported environment as a secret of the job.

use super::failure_from_coordinator_error;
use crate::failure::Failure;
use crate::job::ENVIRONMENT_VARIABLE;
use crate::session::Session;
use serde_json::{Value, json};
use yard_common::spec::confidential::is_confidential;
use yard_proto::v1;
use yard_steps::protocol::Variables;

/// A secret with one line for each exported value that looks like a credential. The job does not
/// read it; it only makes the cluster mask those values in logs.
const CREDENTIALS_VARIABLE: &str = "BATCH_CREDENTIALS";
/// The lengths of such values. Shorter ones, as in `EOS_TOKEN='</s>'`, occur in ordinary text.
const MASKED_BYTES: std::ops::RangeInclusive<usize> = 8..=4_096;

/// Submits `job_file`. `request` has all other fields.
pub(super) async fn send(
    session: &Session,
    request: v1::SubmitRequest,
    job_file: Value,
) -> Result<v1::SubmitResponse, Failure> {
    // Every batch job has a secret, so warn about its readers only if it matters.
    let is_relevant = job_file.get("secrets").is_some()
        || exported_variables(&job_file).iter().any(|(name, value)| looks_like_secret(name, value));
    let workspace = request.workspace.clone();
    let result = session.cluster.client.submit(with_secret_environment(request, job_file)).await;
    let mut response = result.map_err(|error| {
        failure_from_coordinator_error(session.program, &workspace, error.into())
    })?;
    response.warnings.retain(|warning| is_relevant || warning.field != "secrets");
    Ok(response)
}

fn exported_variables(job_file: &Value) -> Variables {
    let text = job_file["env"][ENVIRONMENT_VARIABLE].as_str().unwrap_or_default();
    serde_json::from_str(text).unwrap_or_default()
}

/// Moves the exported environment from the job's `env` to its `secrets`. The job receives the same
/// variable either way.
fn with_secret_environment(
    mut request: v1::SubmitRequest,
    mut job_file: Value,
) -> v1::SubmitRequest {
    let exported = exported_variables(&job_file);
    let text = job_file["env"].as_object_mut().filter(|_| !exported.is_empty());
    let text = text.and_then(|env| env.remove(ENVIRONMENT_VARIABLE));
    let credentials = exported.iter().filter(|(name, value)| looks_like_secret(name, value));
    let credentials = credentials.map(|(_, value)| value.as_str());
    let credentials = credentials.filter(|value| MASKED_BYTES.contains(&value.len()));
    for (variable, value) in [
        (ENVIRONMENT_VARIABLE, text.as_ref().and_then(Value::as_str).unwrap_or_default().into()),
        (CREDENTIALS_VARIABLE, Vec::from_iter(credentials).join("\n")),
    ] {
        if !value.is_empty() {
            let secret = yard_sdk::submit::submitted_secret(value.into_bytes());
            job_file["secrets"][variable] = json!({"secret": secret.name, "as": "env"});
            request.secrets.push(secret);
        }
    }
    v1::SubmitRequest { spec: job_file.to_string(), ..request }
}

fn looks_like_secret(name: &str, value: &str) -> bool {
    let authority = value.split_once("://").and_then(|(_, rest)| rest.split('/').next());
    let has_password_in_url = authority.is_some_and(|authority| authority.contains('@'));
    !value.is_empty() && (is_confidential(name) || name == "YARD_CREDENTIAL" || has_password_in_url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_and_urls_with_passwords_are_secrets() {
        assert!(looks_like_secret("HF_TOKEN", "x"));
        assert!(looks_like_secret("DATABASE_URL", "postgres://ann:x@db/runs"));
        assert!(!looks_like_secret("INDEX", "https://example.org/@scope"));
    }
}
