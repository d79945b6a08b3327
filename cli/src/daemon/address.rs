//! `yard coordinator address`: the coordinators have new addresses, and none finds the others.

use super::coordinator::{UNIT, options};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use yard_cli::args::CoordinatorAddressArgs;
use yard_cli::failure::{Failure, exit};
use yard_cli::output::say;
use yard_common::id::MemberId;
use yard_coordinator::env::SystemEnv;
use yard_coordinator::{Build, OfflineError};
use yard_sdk::error::chain;

/// Shows where the coordinators are, or writes down where they are now.
pub(crate) async fn address(args: &CoordinatorAddressArgs, build: Build) -> Result<u8, Failure> {
    let options = options(&args.settings)?;
    let new = args.addresses.iter().map(|(id, at)| (id.map(MemberId), at.clone()));
    let new: BTreeMap<Option<MemberId>, String> = new.collect();
    if new.len() != args.addresses.len() {
        return Err(Failure::usage("a coordinator is listed twice", "list each coordinator once"));
    }
    let known = yard_coordinator::readdress(&options.folder, &new, Arc::new(SystemEnv), build);
    let known = known.await.map_err(|error| {
        let hint = match &error {
            OfflineError::Runs => {
                "stop the coordinator first; while there is a leader, `yard cluster status` \
                 shows the addresses"
            }
            OfflineError::Address(..) => "write HOST:PORT",
            _ => "",
        };
        Failure::new(exit::REFUSED, chain(&error), hint)
    })?;
    for (id, address) in &known.members {
        let this = if *id == known.own { " (this one)" } else { "" };
        match known.moved.get(id) {
            Some(new) => say(&format!("coordinator {id}{this} moved from {address} to {new}")),
            None => say(&format!("coordinator {id}{this} is at {address}")),
        }
    }
    if let Some(own) = known.moved.get(&known.own)
        && is_deaf(options.listen, own)
    {
        say(&format!(
            "note: this coordinator is configured to listen on {}; update `listen` in its \
             configuration file",
            options.listen
        ));
    }
    if !new.is_empty() {
        let next = super::next(UNIT, "yard coordinator run");
        say(&format!(
            "next: {next}, and start the other coordinators; the cluster then adopts the new \
             addresses"
        ));
    }
    Ok(0)
}

/// Whether a server that listens there surely does not hear who calls this address.
fn is_deaf(listen: SocketAddr, address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let called: Option<IpAddr> = host.parse().ok();
    !listen.ip().is_unspecified() && called.is_some_and(|called| called != listen.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_surely_wrong_is_warned_of() {
        for (listen, address, expected) in [
            ("0.0.0.0:7100", "10.0.0.1:7100", false),
            ("10.0.0.1:7100", "10.0.0.1:7200", false),
            ("10.0.0.1:7100", "head:7100", false),
            ("10.0.0.1:7100", "10.9.0.1:7100", true),
            ("[fd00::1]:7100", "[fd00::2]:7100", true),
        ] {
            assert_eq!(is_deaf(listen.parse().unwrap(), address), expected, "{listen} {address}");
        }
    }
}
