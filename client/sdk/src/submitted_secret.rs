//! Secrets whose values are passed with a job.

use yard_client::new_request_id;
use yard_common::spec::confidential::SUBMITTED_SECRET_PREFIX;
use yard_proto::convert::request_id_to_bytes;
use yard_proto::v1;

/// A secret to pass with a job, under a new random name.
#[must_use]
pub fn submitted_secret(value: Vec<u8>) -> v1::SubmittedSecret {
    let random_bytes = request_id_to_bytes(new_request_id());
    let suffix = yard_runtime::digest::hex(&random_bytes);
    v1::SubmittedSecret {
        name: format!("{SUBMITTED_SECRET_PREFIX}{suffix}"),
        value: Some(v1::SecretValue { data: value.into() }),
    }
}
