//! `yard coordinator address`: records new coordinator addresses offline, for when the coordinators
//! have moved and can no longer reach each other.

use super::coordinator::{UNIT_NAME, load_options};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use yard_cli::args::CoordinatorAddressArgs;
use yard_cli::failure::{Failure, exit};
use yard_cli::output::print_message;
use yard_common::id::MemberId;
use yard_coordinator::env::SystemEnv;
use yard_coordinator::{BuildInfo, OfflineError};
use yard_sdk::error::format_error_chain;

/// Records the new addresses in `args`, if any, and prints the addresses of all coordinators.
pub(crate) async fn show_or_set_addresses(
    args: &CoordinatorAddressArgs,
    build: BuildInfo,
) -> Result<u8, Failure> {
    let options = load_options(&args.paths)?;
    // The key `None` stands for this coordinator.
    let new_addresses =
        args.addresses.iter().map(|(id, address)| (id.map(MemberId), address.clone()));
    let new_addresses: BTreeMap<Option<MemberId>, String> = new_addresses.collect();
    if new_addresses.len() != args.addresses.len() {
        return Err(Failure::usage("a coordinator is listed twice", "list each coordinator once"));
    }
    let result = yard_coordinator::set_coordinator_addresses(
        &options.data_dir,
        &new_addresses,
        Arc::new(SystemEnv),
        build,
    )
    .await;
    let address_table = result.map_err(|error| {
        let hint = match &error {
            OfflineError::Running => {
                "stop the coordinator first; while there is a leader, `yard cluster status` \
                 shows the addresses"
            }
            OfflineError::Address(..) => "write HOST:PORT",
            _ => "",
        };
        Failure::new(exit::FAILED, format_error_chain(&error), hint)
    })?;
    // The Raft log has each coordinator's old address. An override is a new address that an
    // operator has set.
    for (id, address) in &address_table.raft_log_addresses {
        let marker = if *id == address_table.own_id { " (this one)" } else { "" };
        match address_table.overrides.get(id) {
            Some(new_address) => print_message(&format!(
                "coordinator {id}{marker} moved from {address} to {new_address}"
            )),
            None => print_message(&format!("coordinator {id}{marker} is at {address}")),
        }
    }
    if let Some(own_address) = address_table.overrides.get(&address_table.own_id)
        && is_listening_on_other_ip(options.listen, own_address)
    {
        print_message(&format!(
            "note: this coordinator is configured to listen on {}; update `listen` in its \
             configuration file",
            options.listen
        ));
    }
    if !new_addresses.is_empty() {
        let start_command = super::command_to_start(UNIT_NAME, "yard coordinator run");
        print_message(&format!(
            "next: {start_command}, and start the other coordinators; the cluster then adopts \
             the new addresses"
        ));
    }
    Ok(0)
}

/// Whether a server that listens on `listen` certainly cannot be reached at `address`. Only IP
/// addresses are compared, not host names or ports.
fn is_listening_on_other_ip(listen: SocketAddr, address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let advertised_ip: Option<IpAddr> = host.parse().ok();
    !listen.ip().is_unspecified()
        && advertised_ip.is_some_and(|advertised_ip| advertised_ip != listen.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_different_specific_ip_is_a_mismatch() {
        for (listen, address, expected) in [
            ("0.0.0.0:7100", "10.0.0.1:7100", false),
            ("10.0.0.1:7100", "10.0.0.1:7200", false),
            ("10.0.0.1:7100", "head:7100", false),
            ("10.0.0.1:7100", "10.9.0.1:7100", true),
            ("[fd00::1]:7100", "[fd00::2]:7100", true),
        ] {
            assert_eq!(
                is_listening_on_other_ip(listen.parse().unwrap(), address),
                expected,
                "{listen} {address}"
            );
        }
    }
}
