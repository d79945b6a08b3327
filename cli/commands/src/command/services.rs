//! `yard service`: manages the identities of services, such as providers and portals.

use super::unknown_vms;
use crate::args::{ServiceCommand, ServiceKindName, ServiceTokenArgs};
use crate::failure::{Failure, exit};
use crate::output::print_message;
use crate::session::Session;
use yard_present::{text, view};
use yard_proto::v1;
use yard_runtime::files;
use yard_sdk::pools::{LeftoverVms, find_leftover_vms};
use zeroize::Zeroizing;

/// Runs a subcommand of `yard service`.
pub(crate) async fn service(session: &Session, command: &ServiceCommand) -> Result<u8, Failure> {
    match command {
        ServiceCommand::Ls => {
            let response = session.client.services(v1::ListServicesRequest {}).await?;
            let now_wall_ms = response.now.map_or(0, |now| now.wall_ms);
            session.print_list(&view::service::listing(&response.services, now_wall_ms))?;
            let warnings = response.services.iter().filter_map(view::service::unknown_vms_warning);
            warnings.for_each(|warning| print_message(&warning));
        }
        ServiceCommand::Add { token: token_args, kind } => {
            let request = v1::AddServiceRequest {
                service: token_args.service.clone(),
                kind: match kind {
                    ServiceKindName::Provider => v1::ServiceKind::Provider,
                    ServiceKindName::Portal => v1::ServiceKind::Portal,
                }
                .into(),
                ..Default::default()
            };
            session.client.add_service(request).await?;
            let name = &token_args.service;
            print_message(&format!("service {name} added"));
            create_token(session, token_args).await.inspect_err(|_| {
                print_message(&format!("note: create its token with `yard service token {name}`"));
            })?;
        }
        ServiceCommand::Token(args) => create_token(session, args).await?,
        ServiceCommand::Revoke { service } => revoke(session, service).await?,
        ServiceCommand::Rm { service, force } => remove(session, service, *force).await?,
    }
    Ok(0)
}

/// Creates a token, and prints the command that uses it.
async fn create_token(session: &Session, args: &ServiceTokenArgs) -> Result<(), Failure> {
    let status = session.client.status(v1::StatusRequest { brief: true }).await?;
    let addresses: Vec<_> =
        status.members.iter().map(|coordinator| coordinator.address.as_str()).collect();
    let coordinators = addresses.join(",");
    let services = session.client.services(v1::ListServicesRequest {}).await?.services;
    let is_portal = services
        .iter()
        .any(|service| service.name == args.service && service.kind() == v1::ServiceKind::Portal);
    let kind = if is_portal { "portal" } else { "provider" };
    let request = v1::CreateServiceTokenRequest {
        service: args.service.clone(),
        life_ms: args.life.ms(),
        ..Default::default()
    };
    let response = session.client.call(request).await?;
    let token = Zeroizing::new(response.token.unwrap_or_default().text);
    let (file, printed_token, instruction) = match &args.token_file {
        Some(file) => {
            files::write_durably(file, token.as_bytes(), files::PRIVATE_MODE).map_err(|error| {
                Failure::local(&error, "give --token-file a file in a directory that you can write")
            })?;
            (file.display().to_string(), None, "Start the instance with:".to_string())
        }
        None => {
            let file = format!("{}.token", args.service);
            let instruction =
                format!("Save it as {file} with mode 0600, and start the instance with:");
            (file, Some(token.as_str()), instruction)
        }
    };
    session.print_item(&view::service::token_item(
        &args.service,
        printed_token,
        response.expires_wall_ms,
        &coordinators,
    ))?;
    let expiry = text::timestamp(response.expires_wall_ms);
    let coordinators = text::shell_quote(&coordinators);
    let file = text::shell_quote(&file);
    print_message(&format!("The token can be used once, and expires at {expiry}.\n{instruction}"));
    print_message(&format!(
        "  yard {kind} --config {kind}.toml --server {coordinators} --token-file {file}"
    ));
    Ok(())
}

/// Removes a service. Without `force`, refuses to remove a provider that is known to have VMs.
async fn remove(session: &Session, name: &str, force: bool) -> Result<(), Failure> {
    let services = session.client.services(v1::ListServicesRequest {}).await?.services;
    // If a pool uses the provider, the cluster itself refuses the removal, with a better message.
    let is_unused_provider = services.iter().any(|service| {
        service.name == name
            && service.kind() == v1::ServiceKind::Provider
            && service.pools.is_empty()
    });
    // Each of the `findings` describes a problem and how to fix it, as in `yard doctor`.
    let LeftoverVms { has_vms, findings } = if is_unused_provider {
        find_leftover_vms(session, name).await?
    } else {
        LeftoverVms::default()
    };
    unknown_vms::print_findings(&findings);
    if has_vms && !force {
        return Err(Failure::new(
            exit::FAILED,
            format!(
                "cannot remove service {name}: it still has VMs, and nothing else would \
                 report them"
            ),
            "resolve the warnings above, or add --force to leave the VMs running",
        ));
    }
    let request = v1::RemoveServiceRequest { service: name.into(), force, ..Default::default() };
    session.client.remove_service(request).await?;
    print_message(&format!("service {name} removed"));
    if !findings.is_empty() {
        print_message(
            "warning: the cluster no longer reports or deletes its VMs; use the cloud's tools",
        );
    }
    Ok(())
}

/// Revokes the credentials of all instances of a service.
async fn revoke(session: &Session, name: &str) -> Result<(), Failure> {
    // Check that `name` is a service, because the call below also accepts the name of a user.
    let response = session.client.services(v1::ListServicesRequest {}).await?;
    if !response.services.iter().any(|service| service.name == name) {
        let message = format!("service {name:?} does not exist");
        return Err(Failure::new(exit::NOT_FOUND, message, "`yard service ls` lists the services"));
    }
    session.client.revoke(v1::RevokeRequest { user: name.into(), ..Default::default() }).await?;
    print_message(&format!(
        "credentials of service {name} revoked; create a token for each instance with `yard \
         service token {name}`"
    ));
    Ok(())
}
