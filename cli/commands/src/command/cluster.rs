//! `yard cluster`: the status of the coordinators, their membership and the leadership.

use super::raise_level::raise_level;
use crate::args::ClusterCommand;
use crate::failure::{Failure, exit};
use crate::input::confirm;
use crate::output::print_message;
use crate::session::Session;
use yard_client::ClientError;
use yard_present::view;
use yard_proto::v1;

/// Runs a subcommand of `yard cluster`.
pub(crate) async fn cluster(session: &Session, command: &ClusterCommand) -> Result<u8, Failure> {
    match command {
        ClusterCommand::Status => show_status(session).await?,
        ClusterCommand::Token { life: lifetime } => {
            let request =
                v1::CreateMemberTokenRequest { life_ms: lifetime.ms(), ..Default::default() };
            let response = session.client.call(request).await?;
            super::users::print_token(session, response.token, response.expires_wall_ms)?;
        }
        ClusterCommand::Add { member: coordinator_id } => {
            let request = v1::AddMemberRequest { member_id: *coordinator_id };
            session.client.add_member(request).await?;
            print_message(&format!("coordinator {coordinator_id} is now a voter"));
        }
        ClusterCommand::Remove { member: coordinator_id, force, yes } => {
            remove_coordinator(session, *coordinator_id, *force, *yes).await?
        }
        // Never reached: the package `yard` handles the snapshot subcommands first, because they
        // need the coordinator's backup format.
        ClusterCommand::Snapshot(_) => {}
        ClusterCommand::TransferLeader { member: coordinator_id } => {
            // Id 0 selects the most up-to-date coordinator.
            let request = v1::TransferLeaderRequest { member_id: coordinator_id.unwrap_or(0) };
            let response = session.client.transfer_leader(request).await?;
            print_message(&format!(
                "coordinator {} is now the leader",
                response.leader.unwrap_or_default().member_id
            ));
        }
        ClusterCommand::RaiseLevel { level, yes } => raise_level(session, *level, *yes).await?,
    }
    Ok(0)
}

async fn show_status(session: &Session) -> Result<(), Failure> {
    let status = session.client.status(v1::StatusRequest::default()).await?;
    let replication =
        match session.client.replication_status(v1::ReplicationStatusRequest::default()).await {
            Ok(replication) => Some(replication),
            // The call is denied to a user without a cluster-wide role.
            Err(ClientError::Denied(_)) => None,
            Err(error) => {
                print_message(&format!(
                    "warning: the replication of stored data is unknown: {error}"
                ));
                None
            }
        };
    session.print_item(&view::cluster::status_item_with_replication(&status, replication.as_ref()))
}

/// Moves a coordinator's data to the others, and removes it.
async fn remove_coordinator(
    session: &Session,
    coordinator_id: u64,
    force: bool,
    skip_confirmation: bool,
) -> Result<(), Failure> {
    // With `--yes`, do not check that the id exists, so that repeating a removal is not an error.
    if !skip_confirmation {
        let coordinators = session.client.status(v1::StatusRequest { brief: true }).await?.members;
        if coordinators.iter().all(|coordinator| coordinator.id != coordinator_id) {
            let message = format!("there is no coordinator {coordinator_id}");
            let fix = "`yard cluster status` lists the coordinators with their ids";
            return Err(Failure::new(exit::NOT_FOUND, message, fix));
        }
    }
    let loss_note = if force { ", and data that cannot be moved off it is lost" } else { "" };
    let question = format!(
        "Coordinator {coordinator_id} cannot rejoin under this id{loss_note}. Remove it \
         permanently?"
    );
    confirm(&question, skip_confirmation)?;
    let request = v1::DecommissionMemberRequest { member_id: coordinator_id, force };
    let mut last_progress_line = String::new();
    // Repeat the request until the data is moved. Each response reports the progress.
    let removal = loop {
        let removal = session.client.decommission_member(request).await?;
        if removal.is_removed {
            break removal;
        }
        let progress_line = view::replication::removal_progress(coordinator_id, &removal);
        if progress_line != last_progress_line {
            print_message(&progress_line);
            last_progress_line = progress_line;
        }
    };
    for lost_item in &removal.lost {
        print_message(&format!("lost: {lost_item}"));
    }
    for warning in &removal.warnings {
        print_message(&format!("warning: {warning}"));
    }
    print_message(&format!("coordinator {coordinator_id} removed"));
    print_message(
        "next: stop it, and run `yard coordinator reset` on its machine to delete its data",
    );
    print_message(
        "note: service accounts know only the coordinators that existed when their credentials \
         were created; run `yard user credential NAME` again, or set YARD_ADDR for them",
    );
    Ok(())
}
