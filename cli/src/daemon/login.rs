//! `yard coordinator login`: the way in for whoever owns the machines, when no administrator has a
//! login that is good any more.

use super::coordinator::options;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use yard_cli::args::CoordinatorLoginArgs;
use yard_cli::failure::{Failure, exit};
use yard_cli::output::say;
use yard_client::{Client, ClientError};
use yard_common::id::PrincipalId;
use yard_coordinator::env::SystemEnv;
use yard_proto::convert::error::{Refused, VALID_FROM};
use yard_proto::v1;
use yard_proto::v1::user_service_client::UserServiceClient;
use yard_runtime::identity::{Identity, PrincipalKind};
use yard_runtime::tls::{ClientTls, Expect, channel};
use yard_sdk::context::{Contexts, Environment, check_name};
use yard_sdk::error::chain;

/// Users that are looked at: administrators are among the first.
const USERS_MAX: u32 = 256;

/// Logs in as an administrator, with the keys that the coordinator of this machine has.
pub(crate) async fn login(args: &CoordinatorLoginArgs) -> Result<u8, Failure> {
    check_name(&args.name)?;
    let options = options(&args.settings)?;
    let address = args.address.clone().unwrap_or_else(|| near(options.listen).to_string());
    let config = Environment::of_process().folder()?;
    let mut contexts = Contexts::load(&config)?;
    let (identity, user) = match find(&options.folder, &address, args.user.as_deref()).await? {
        Some((identity, user)) => (identity, Some(user)),
        None if args.user.is_some() => {
            let message = format!("cannot look up the user: no leader responds at {address}");
            let hint = "omit --user to log in as the first administrator, or wait for a leader";
            return Err(Failure::new(exit::UNREACHABLE, message, hint));
        }
        // Without a leader nobody says who is one now; the first one made the cluster.
        None => (certify(&options.folder, PrincipalId(0), 0)?, None),
    };
    let own = contexts.add(&config, &args.name, vec![address.clone()]);
    identity.save(&own).map_err(|error| Failure::local(&error, ""))?;
    contexts.save(&config)?;
    match user {
        Some(user) => say(&format!(
            "logged in as the administrator {user} at {address}; the context is {}",
            args.name
        )),
        None => say(&format!(
            "no leader responds at {address}; the context {} belongs to the first \
             administrator, and works once there is a leader",
            args.name
        )),
    }
    say("next: to let another user log in, run yard user invite NAME");
    Ok(0)
}

fn certify(folder: &Path, user: PrincipalId, from_wall_ms: u64) -> Result<Identity, Failure> {
    let hint = "run this command as root, on a machine whose coordinator has created or joined the \
         cluster";
    yard_coordinator::user_identity(folder, user, from_wall_ms, &SystemEnv)
        .map_err(|error| Failure::new(exit::DENIED, chain(&error), hint))
}

/// The first administrator who is enabled, or the one of this name; none: nobody answers.
async fn find(
    folder: &Path,
    address: &str,
    name: Option<&str>,
) -> Result<Option<(Identity, String)>, Failure> {
    for user in (0..USERS_MAX).map(PrincipalId) {
        let mut identity = certify(folder, user, 0)?;
        let mut answer = who_is(address, &identity).await;
        // A clock that was ahead when the ones before were revoked must not keep the next one out.
        if matches!(answer, Err(ClientError::Denied(_)))
            && let Some(from_wall_ms) = valid_from(address, &identity).await
        {
            identity = certify(folder, user, from_wall_ms)?;
            answer = who_is(address, &identity).await;
        }
        let found = match answer {
            Ok(answer) => answer.user.unwrap_or_default(),
            Err(ClientError::Unreachable(_) | ClientError::TimedOut(_)) => return Ok(None),
            // One that is disabled, or is nobody.
            Err(ClientError::Denied(_) | ClientError::Refused(_)) => continue,
            Err(error) => return Err(error.into()),
        };
        let is_admin = found
            .grants
            .iter()
            .any(|grant| grant.workspace.is_empty() && grant.role == i32::from(v1::Role::Admin));
        if is_admin && name.is_none_or(|name| name == found.name) {
            return Ok(Some((identity, found.name)));
        }
    }
    let who = name.map_or("no enabled administrator".into(), |name| {
        format!("no enabled administrator {name}")
    });
    let message = format!("there is {who} among the first {USERS_MAX} users");
    Err(Failure::new(exit::REFUSED, message, "omit --user"))
}

async fn who_is(address: &str, identity: &Identity) -> Result<v1::WhoAmIResponse, ClientError> {
    let options = yard_client::Options::new(vec![address.to_string()], identity.clone());
    Client::connect(&options)?.who_am_i(v1::WhoAmIRequest {}).await
}

/// From when on certificates of a user count, if that is why this one is refused.
async fn valid_from(address: &str, identity: &Identity) -> Option<u64> {
    let tls = ClientTls::new(identity).ok()?;
    let channel = channel(address, &tls, Expect::Any(PrincipalKind::Member)).ok()?;
    let refused = UserServiceClient::new(channel).who_am_i(v1::WhoAmIRequest {}).await.err()?;
    Refused::read(&refused).metadata.get(VALID_FROM)?.parse().ok()
}

/// Where a server that listens there is reached from its own machine.
fn near(listen: SocketAddr) -> SocketAddr {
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
    fn a_server_is_near_wherever_it_listens() {
        for (listen, expected) in [
            ("0.0.0.0:7100", "127.0.0.1:7100"),
            ("[::]:7100", "[::1]:7100"),
            ("10.0.0.5:1", "10.0.0.5:1"),
        ] {
            assert_eq!(near(listen.parse().unwrap()).to_string(), expected);
        }
    }
}
