//! `yard provider install --restrict-metadata`: a firewall rule that lets only root and the
//! provider reach the metadata service, which gives the VM's cloud identity to any process.
//!
//! The rule has a systemd unit of its own, because the identity exists even while the provider is
//! stopped.

use super::plan::Step;
use super::{UNITS_DIR, WANTS_DIR_NAME, systemd};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use yard_cli::args::InstallArgs;
use yard_cli::failure::{Failure, exit};
use yard_cli::output::print_message;

/// The warning that an installation without the rule prints.
pub(super) const UNRESTRICTED_WARNING: &str = "warning: every account on this host can use \
    the provider's cloud identity to create and delete VMs; to prevent that, add \
    --restrict-metadata";
/// The note of `yard provider uninstall`, which does not remove the rule.
pub(super) const RULE_KEPT_NOTE: &str = "yard-metadata.service is kept, because this VM still \
    has its cloud identity; to remove it, see \"Protect the provider's identity\" in the manual";

const UNIT_NAME: &str = "yard-metadata.service";
const RULES_PATH: &str = "/etc/yard/metadata.nft";
const NFT_PATH: &str = "/usr/sbin/nft";
/// The metadata service's IPv4 address on Azure, AWS and Google Cloud, and its IPv6 addresses on
/// AWS and Google Cloud.
const METADATA_ADDRESSES: [&str; 3] = ["169.254.169.254", "fd00:ec2::254", "fd20:ce::254"];

/// Whether an earlier installation has added the rule.
pub(super) fn is_rule_installed(root: &Path) -> bool {
    root.join(UNITS_DIR.trim_start_matches('/')).join(UNIT_NAME).exists()
}

/// The steps that install the rule. `endpoint_host` is the host of the configured metadata
/// endpoint, and `user` is the provider's account.
pub(super) fn rule_install_steps(
    args: &InstallArgs,
    endpoint_host: Option<&str>,
    user: &str,
) -> Result<Vec<Step>, Failure> {
    if changes_this_machine(args) && !Path::new(NFT_PATH).exists() {
        let message = format!("cannot restrict the metadata service: {NFT_PATH} does not exist");
        return Err(Failure::new(exit::FAILED, message, "install the package nftables"));
    }
    let unit_path = Path::new(UNITS_DIR).join(UNIT_NAME);
    Ok(vec![
        Step::WriteFile {
            path: RULES_PATH.into(),
            text: rules_text(endpoint_host, user),
            keep_existing: false,
        },
        Step::WriteFile { path: unit_path.clone(), text: unit_text(), keep_existing: false },
        Step::CreateSymlink {
            path: Path::new(UNITS_DIR).join(WANTS_DIR_NAME).join(UNIT_NAME),
            target: unit_path,
        },
    ])
}

/// Loads the rule, if the installation is for this machine.
pub(super) fn activate(args: &InstallArgs) -> Result<(), Failure> {
    if changes_this_machine(args) {
        systemd::systemctl(&["reload-or-restart", UNIT_NAME])?;
        print_message("only root and the provider can now reach the metadata service");
    }
    Ok(())
}

/// Whether the installation changes this machine: it is not a dry run, and does not go into another
/// root directory, such as that of a VM image.
fn changes_this_machine(args: &InstallArgs) -> bool {
    args.root == Path::new("/") && !args.dry_run
}

/// The text of the nftables rule file.
fn rules_text(endpoint_host: Option<&str>, user: &str) -> String {
    // Skip the configured endpoint if it is a host name or a loopback address. A host name resolves
    // to one of the standard addresses, and a loopback address belongs to a mock or a proxy.
    let addresses =
        METADATA_ADDRESSES.into_iter().chain(endpoint_host).filter_map(|text| text.parse().ok());
    let addresses: BTreeSet<IpAddr> =
        addresses.filter(|address: &IpAddr| !address.is_loopback()).collect();
    // Reject only TCP, and exempt the DNS port 53, because Google Cloud serves DNS and NTP at the
    // address of its metadata service.
    let reject_rule = |address: &IpAddr| {
        let family = if address.is_ipv4() { "ip" } else { "ip6" };
        format!("        {family} daddr {address} tcp dport != 53 reject with tcp reset\n")
    };
    let reject_rules: String = addresses.iter().map(reject_rule).collect();
    format!(
        "\
# Written by yard, and overwritten by the next install.
table inet yard_metadata
delete table inet yard_metadata
table inet yard_metadata {{
    # Google Cloud serves DNS and NTP at the same address.
    chain refuse {{
{reject_rules}    }}
    chain output {{
        type filter hook output priority 0;
        meta skuid != {{ 0, \"{user}\" }} jump refuse
    }}
    # Containers with their own network.
    chain forward {{
        type filter hook forward priority 0;
        jump refuse
    }}
}}
"
    )
}

fn unit_text() -> String {
    format!(
        "\
# Written by yard, and overwritten by the next install.
[Unit]
Description=Trainyard: only root and the provider may reach the cloud's metadata service
DefaultDependencies=no
Wants=network-pre.target
Before=network-pre.target
# nftables.service removes all rules when it starts or reloads.
After=local-fs.target nftables.service
PartOf=nftables.service
ReloadPropagatedFrom=nftables.service

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart={NFT_PATH} -f {RULES_PATH}
ExecReload={NFT_PATH} -f {RULES_PATH}

[Install]
WantedBy=multi-user.target
"
    )
}
