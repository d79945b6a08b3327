//! `yard coordinator login`: restores administrator access from a coordinator's machine, for when
//! no administrator has valid credentials.

use super::coordinator::load_options;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use yard_cli::args::CoordinatorLoginArgs;
use yard_cli::failure::{Failure, exit};
use yard_cli::output::print_message;
use yard_client::{Client, ClientError};
use yard_common::id::PrincipalId;
use yard_coordinator::env::SystemEnv;
use yard_proto::convert::error::{ErrorStatus, VALID_FROM_KEY};
use yard_proto::v1;
use yard_proto::v1::user_service_client::UserServiceClient;
use yard_runtime::identity::{Identity, PrincipalKind};
use yard_runtime::tls::{ClientTls, ExpectedServer, channel};
use yard_sdk::context::{Contexts, Environment, check_name};
use yard_sdk::error::format_error_chain;

/// How many user ids are tried. Administrators are usually among the first users.
const USER_IDS_TRIED_MAX: u32 = 256;
/// The `valid_from_wall_ms` for a certificate that is valid from the current time.
const VALID_IMMEDIATELY: u64 = 0;

/// Logs in as an administrator, with a certificate signed by the CA key of the local coordinator.
pub(crate) async fn login(args: &CoordinatorLoginArgs) -> Result<u8, Failure> {
    check_name(&args.name)?;
    let options = load_options(&args.paths)?;
    let address = args.address.clone().unwrap_or_else(|| local_address(options.listen).to_string());
    let config_dir = Environment::from_process().config_directory()?;
    let mut contexts = Contexts::load(&config_dir)?;
    let (identity, user) =
        match find_administrator(&options.data_dir, &address, args.user.as_deref()).await? {
            Some((identity, user)) => (identity, Some(user)),
            None if args.user.is_some() => {
                let message = format!("cannot look up the user: no leader responds at {address}");
                let hint = "omit --user to log in as the first administrator, or wait for a leader";
                return Err(Failure::new(exit::UNREACHABLE, message, hint));
            }
            // Without a leader, roles cannot be looked up. Use user 0, who created the cluster.
            None => (issue_identity(&options.data_dir, PrincipalId(0), VALID_IMMEDIATELY)?, None),
        };
    let context_directory = contexts.add(&config_dir, &args.name, vec![address.clone()]);
    let no_hint = "";
    identity.save(&context_directory).map_err(|error| Failure::local(&error, no_hint))?;
    contexts.save(&config_dir)?;
    match user {
        Some(user) => print_message(&format!(
            "logged in as the administrator {user} at {address}; the context is {}",
            args.name
        )),
        None => print_message(&format!(
            "no leader responds at {address}; the context {} belongs to the first \
             administrator, and works once there is a leader",
            args.name
        )),
    }
    print_message("next: to let another user log in, run yard user invite NAME");
    Ok(0)
}

/// Issues a user certificate with the CA key in `data_dir`. It is valid from now, or from
/// `valid_from_wall_ms` if that is later.
fn issue_identity(
    data_dir: &Path,
    user: PrincipalId,
    valid_from_wall_ms: u64,
) -> Result<Identity, Failure> {
    let hint = "run this command as root, on a machine whose coordinator has created or joined the \
         cluster";
    yard_coordinator::issue_user_identity(data_dir, user, valid_from_wall_ms, &SystemEnv)
        .map_err(|error| Failure::new(exit::DENIED, format_error_chain(&error), hint))
}

/// Finds the first enabled administrator, or the one called `name`, by trying a certificate for
/// each user id. Returns the identity and the user's name; `None` if no leader responds.
async fn find_administrator(
    data_dir: &Path,
    address: &str,
    name: Option<&str>,
) -> Result<Option<(Identity, String)>, Failure> {
    for user_id in (0..USER_IDS_TRIED_MAX).map(PrincipalId) {
        let mut identity = issue_identity(data_dir, user_id, VALID_IMMEDIATELY)?;
        let mut result = call_who_am_i(address, &identity).await;
        // If the user's certificates were revoked while a clock was ahead, the revocation is dated
        // in the future, and so also covers new certificates. Issue one that is dated after the
        // revocation.
        if matches!(result, Err(ClientError::Denied(_)))
            && let Some(valid_from_wall_ms) = fetch_valid_from_wall_ms(address, &identity).await
        {
            identity = issue_identity(data_dir, user_id, valid_from_wall_ms)?;
            result = call_who_am_i(address, &identity).await;
        }
        let user = match result {
            Ok(response) => response.user.unwrap_or_default(),
            Err(ClientError::Unreachable(_) | ClientError::TimedOut(_)) => return Ok(None),
            // The cluster rejects this user id: the user is disabled, or does not exist.
            Err(ClientError::Denied(_) | ClientError::Refused(_)) => continue,
            Err(error) => return Err(error.into()),
        };
        let is_admin = user
            .grants
            .iter()
            .any(|grant| grant.workspace.is_empty() && grant.role == i32::from(v1::Role::Admin));
        if is_admin && name.is_none_or(|name| name == user.name) {
            return Ok(Some((identity, user.name)));
        }
    }
    let description = name.map_or("no enabled administrator".into(), |name| {
        format!("no enabled administrator {name}")
    });
    let message = format!("there is {description} among the first {USER_IDS_TRIED_MAX} users");
    Err(Failure::new(exit::FAILED, message, "omit --user"))
}

async fn call_who_am_i(
    address: &str,
    identity: &Identity,
) -> Result<v1::WhoAmIResponse, ClientError> {
    let options = yard_client::Options::new(vec![address.to_string()], identity.clone());
    Client::connect(&options)?.who_am_i(v1::WhoAmIRequest {}).await
}

/// Fetches the earliest start of validity that the cluster accepts for this user's certificates.
/// Returns `None` unless the cluster rejects `identity` because its validity starts before that.
async fn fetch_valid_from_wall_ms(address: &str, identity: &Identity) -> Option<u64> {
    let tls = ClientTls::new(identity).ok()?;
    let any_coordinator = ExpectedServer::Any(PrincipalKind::Member);
    let channel = channel(address, &tls, any_coordinator).ok()?;
    let status = UserServiceClient::new(channel).who_am_i(v1::WhoAmIRequest {}).await.err()?;
    ErrorStatus::from_status(&status).metadata.get(VALID_FROM_KEY)?.parse().ok()
}

/// The address at which a server that listens on `listen` is reached from the same machine.
fn local_address(listen: SocketAddr) -> SocketAddr {
    let ip = match listen.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, listen.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_listen_address_maps_to_loopback() {
        for (listen, expected) in [
            ("0.0.0.0:7100", "127.0.0.1:7100"),
            ("[::]:7100", "[::1]:7100"),
            ("10.0.0.5:1", "10.0.0.5:1"),
        ] {
            assert_eq!(local_address(listen.parse().unwrap()).to_string(), expected);
        }
    }
}
