//! Creates, rotates and revokes the credentials of service accounts: users that stand for programs,
//! such as CI.

use crate::args::CredentialArgs;
use crate::failure::{Failure, exit};
use crate::input;
use crate::output::print_message;
use crate::session::Session;
use schemars::JsonSchema;
use serde::Serialize;
use std::path::Path;
use yard_client::ClientError;
use yard_common::decode;
use yard_common::id::PrincipalId;
use yard_common::limits::JOB_FILE_BYTES_MAX;
use yard_present::json::to_value;
use yard_present::output::Item;
use yard_present::text;
use yard_present::view::access;
use yard_proto::{convert, v1};
use yard_runtime::files;
use yard_runtime::identity::{
    CREDENTIAL_LIFETIME_RANGE_MS, Credential, KeyWithCsr, Principal, Trust,
};
use zeroize::Zeroizing;

/// The JSON of a new credential.
#[derive(Serialize, JsonSchema)]
struct IssuedCredential<'a> {
    /// The service account's name.
    user: &'a str,
    /// The value for `YARD_CREDENTIAL`.
    credential: &'a str,
    /// When it expires.
    expires_wall_ms: u64,
}

/// Creates a credential, and prints it or writes it to a file.
pub(super) async fn create(session: &Session, args: &CredentialArgs) -> Result<(), Failure> {
    let user_name = &args.user;
    let lifetime_ms = args.life.ms();
    validate_args(args)?;
    let user = session.client.user(v1::GetUserRequest { user: user_name.clone() }).await?.user;
    if args.rotate {
        let request = v1::RevokeRequest { user: user_name.clone(), ..Default::default() };
        session.client.revoke(request).await?;
        print_message(&format!("all earlier credentials and certificates of {user_name} revoked"));
    }
    let credential = issue(session, user_name, lifetime_ms).await?;
    let secret = credential.reveal();
    let expires_wall_ms = credential.identity.certificate_info().not_after_wall_ms;
    let usage_hint = match &args.file {
        Some(file) => {
            let line = Zeroizing::new(format!("{}\n", *secret));
            files::write_durably(file, line.as_bytes(), files::PRIVATE_MODE).map_err(|error| {
                Failure::local(&error, "run the command again with another --file")
            })?;
            format!("set YARD_CREDENTIAL_FILE={}", text::shell_quote(&file.display().to_string()))
        }
        None => {
            let json = to_value(IssuedCredential {
                user: user_name,
                credential: &secret,
                expires_wall_ms,
            });
            let line = format!("{}\n", *secret);
            session.print_item(&Item::new("Credential", secret.to_string(), json, line))?;
            "store it as a secret, and pass it in YARD_CREDENTIAL".into()
        }
    };
    let expiry = text::timestamp(expires_wall_ms);
    print_message(&format!(
        "anyone who has this credential can act as {user_name} until {expiry}; {usage_hint}"
    ));
    print_message(&access::roles_line(user_name, &user.unwrap_or_default().grants));
    Ok(())
}

/// Rejects bad arguments before `--rotate` revokes anything.
fn validate_args(args: &CredentialArgs) -> Result<(), Failure> {
    let lifetime_ms = args.life.ms();
    if !CREDENTIAL_LIFETIME_RANGE_MS.contains(&lifetime_ms) {
        let message = format!("--life {} is out of range", text::duration(lifetime_ms));
        return Err(Failure::usage(message, "give a lifetime from 1m to 365d"));
    }
    let Some(file) = &args.file else { return Ok(()) };
    let display_path = file.display();
    if file == Path::new("-") {
        return Err(Failure::usage("--file needs a path", "omit --file to print the credential"));
    }
    if let Ok(metadata) = file.symlink_metadata()
        && !(args.rotate && metadata.is_file())
    {
        let fix =
            "choose a new file; --rotate replaces a file, and revokes all earlier credentials";
        return Err(Failure::new(exit::FAILED, format!("{display_path} already exists"), fix));
    }
    let directory = file.parent().filter(|parent| !parent.as_os_str().is_empty());
    rustix::fs::access(directory.unwrap_or(Path::new(".")), rustix::fs::Access::WRITE_OK).map_err(
        |error| {
            let fix = "choose a directory that exists, and that you can write to";
            Failure::new(exit::FAILED, format!("cannot create {display_path}: {error}"), fix)
        },
    )
}

/// Generates a private key, and requests a certificate for it from the cluster.
async fn issue(session: &Session, user: &str, lifetime_ms: u64) -> Result<Credential, Failure> {
    let status = session.client.status(v1::StatusRequest { brief: true }).await?;
    let addresses = status.members.into_iter().map(|coordinator| coordinator.address).collect();
    let key_with_csr = KeyWithCsr::new().map_err(ClientError::from)?;
    let request = v1::CreateCredentialRequest {
        user: user.into(),
        csr_der: key_with_csr.der().to_vec().into(),
        life_ms: lifetime_ms,
        ..Default::default()
    };
    let response = session.client.create_credential(request).await?;
    let ca_certificates: Vec<_> =
        response.trust_der.iter().map(|der| der.to_vec().into()).collect();
    let trust = Trust::from_certificates(&ca_certificates).map_err(ClientError::from)?;
    let certificate = response.chain_der.first().ok_or(ClientError::Incomplete("certificate"))?;
    let identity = key_with_csr.into_identity(certificate, trust).map_err(ClientError::from)?;
    Ok(Credential { addresses, identity })
}

/// Revokes only the credential that is stored in `file`, after checking that it belongs to `user`
/// in this cluster.
pub(super) async fn revoke(session: &Session, user: &v1::User, file: &Path) -> Result<(), Failure> {
    let user_name = &user.name;
    let display_path = file.display();
    let revoke_all_hint =
        format!("to revoke all of the user's credentials: yard user revoke {user_name}");
    // The size limit for job files is ample for a credential too.
    let bytes = Zeroizing::new(input::read_file_or_stdin(file, JOB_FILE_BYTES_MAX)?);
    let credential = Credential::parse(&decode::to_text_lossy(&bytes)).map_err(|error| {
        Failure::usage(format!("cannot read {display_path}: {error}"), &revoke_all_hint)
    })?;
    let certificate = credential.identity.certificate_info();
    let cluster_id = session.client.who_am_i(v1::WhoAmIRequest {}).await?.cluster_id;
    if certificate.principal != Principal::User(PrincipalId(user.id))
        || convert::cluster_id_to_bytes(certificate.cluster) != cluster_id
    {
        let message = format!("{display_path} is not a credential of {user_name} in this cluster");
        return Err(Failure::usage(message, revoke_all_hint));
    }
    let request = v1::RevokeRequest {
        serial: certificate.serial.clone().into(),
        reason: format!("a credential of {user_name}"),
        expires_wall_ms: certificate.not_after_wall_ms,
        ..Default::default()
    };
    session.client.revoke(request).await?;
    print_message(&format!("credential revoked; other credentials of {user_name} stay valid"));
    Ok(())
}
