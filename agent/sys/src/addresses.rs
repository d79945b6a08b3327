//! An address blocklist for a v2 cgroup: BPF programs that the kernel runs when a process connects,
//! or sends without a connection. They stay attached until they are replaced, or the cgroup is
//! removed.

use crate::bpf::{
    self, EXIT_SEQUENCE_LEN, Hook, Instruction, R2, Verdict, exit_with, load_word,
    skip_unless_equal,
};
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::BorrowedFd;

/// DNS is always allowed, because some clouds serve it from the address of their metadata service.
const DNS_PORT: u16 = 53;

/// The byte offset of the destination's IPv4 address in `struct bpf_sock_addr`.
pub(crate) const V4_ADDRESS_OFFSET: i16 = 4;
/// The byte offset of the destination's IPv6 address.
pub(crate) const V6_ADDRESS_OFFSET: i16 = 8;
/// The byte offset of the destination's port.
pub(crate) const PORT_OFFSET: i16 = 24;
/// The byte offset of the socket's type.
pub(crate) const SOCKET_TYPE_OFFSET: i16 = 32;

/// Splits an address into 32-bit words, keeping the network byte order.
fn to_words(bytes: &[u8]) -> Vec<u32> {
    let to_word = |chunk: &[u8]| u32::from_ne_bytes([chunk[0], chunk[1], chunk[2], chunk[3]]);
    bytes.chunks_exact(4).map(to_word).collect()
}

/// Builds a program that denies `addresses`, each given as 32-bit words. `address_offset` locates
/// the destination address in the program's context. The program allows all other addresses, and
/// the DNS port of any address.
fn blocklist_program(address_offset: i16, addresses: &[Vec<u32>]) -> Vec<Instruction> {
    /// The number of instructions that compare one word: a load and a conditional skip.
    const COMPARISON_LEN: i16 = 2;
    let dns_port = u32::from(DNS_PORT.to_be());
    // The BPF register `R2` holds the word that is being compared.
    let mut code =
        vec![load_word(R2, PORT_OFFSET), skip_unless_equal(R2, dns_port, EXIT_SEQUENCE_LEN)];
    code.extend(exit_with(Verdict::Allow));
    for address in addresses {
        let word_count = address.len() as i16;
        for (index, word) in address.iter().enumerate() {
            let index = index as i16;
            // If the word differs, skip this address's remaining comparisons and its denial.
            let skip_count = COMPARISON_LEN * (word_count - index - 1) + EXIT_SEQUENCE_LEN;
            code.push(load_word(R2, address_offset + 4 * index));
            code.push(skip_unless_equal(R2, *word, skip_count));
        }
        code.extend(exit_with(Verdict::Deny));
    }
    code.extend(exit_with(Verdict::Allow));
    code
}

/// The program for each hook.
fn programs_by_hook(addresses: &[IpAddr]) -> [(Hook, Vec<Instruction>); 4] {
    let v4_words = |address: &IpAddr| match address {
        IpAddr::V4(address) => Some(to_words(&address.octets())),
        IpAddr::V6(address) => address.to_ipv4_mapped().map(|address| to_words(&address.octets())),
    };
    let to_v6 = |address: &IpAddr| -> Ipv6Addr {
        match address {
            // An IPv6 socket reaches IPv4 addresses through their IPv4-mapped form.
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => *address,
        }
    };
    let v4_addresses: Vec<_> = addresses.iter().filter_map(v4_words).collect();
    let v4_program = blocklist_program(V4_ADDRESS_OFFSET, &v4_addresses);
    let v6_addresses: Vec<_> =
        addresses.iter().map(|address| to_words(&to_v6(address).octets())).collect();
    let v6_program = blocklist_program(V6_ADDRESS_OFFSET, &v6_addresses);
    [
        (Hook::Connect4, v4_program.clone()),
        (Hook::Connect6, v6_program.clone()),
        (Hook::Send4, v4_program),
        (Hook::Send6, v6_program),
    ]
}

/// Blocks these addresses for a v2 cgroup and its descendants. Replaces any earlier blocklist.
pub fn block_addresses(cgroup: BorrowedFd<'_>, addresses: &[IpAddr]) -> io::Result<()> {
    for (hook, code) in programs_by_hook(addresses) {
        let program = (!addresses.is_empty()).then(|| bpf::load(hook, &code)).transpose()?;
        bpf::replace(cgroup, program.as_ref(), hook)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the programs for `blocklist` allow an address and port. Runs them in an interpreter.
    fn is_reachable(blocklist: &[IpAddr], address: &str, port: u16) -> bool {
        let address: IpAddr = address.parse().unwrap();
        let word_index = |offset: i16| offset as usize / 4;
        let mut sock_addr = [0u32; 7];
        sock_addr[word_index(PORT_OFFSET)] = u32::from(port.to_be());
        let (offset, address_words, hooks) = match address {
            IpAddr::V4(address) => {
                (V4_ADDRESS_OFFSET, to_words(&address.octets()), [Hook::Connect4, Hook::Send4])
            }
            IpAddr::V6(address) => {
                (V6_ADDRESS_OFFSET, to_words(&address.octets()), [Hook::Connect6, Hook::Send6])
            }
        };
        sock_addr[word_index(offset)..][..address_words.len()].copy_from_slice(&address_words);
        let programs = programs_by_hook(blocklist);
        let [may_connect, may_send] = hooks.map(|hook| {
            let (_, code) = programs.iter().find(|(other_hook, _)| *other_hook == hook).unwrap();
            bpf::interpret(code, &sock_addr)
        });
        assert_eq!(may_connect, may_send);
        may_connect
    }

    #[test]
    fn blocked_addresses_are_denied_in_every_form_and_others_are_allowed() {
        let blocklist = ["169.254.169.254", "168.63.129.16", "fd00:ec2::254"];
        let blocklist = blocklist.map(|address| address.parse().unwrap());
        let cases = [
            ("169.254.169.254", false),
            ("168.63.129.16", false),
            ("::ffff:169.254.169.254", false),
            ("fd00:ec2::254", false),
            ("169.254.169.253", true),
            ("254.169.254.169", true),
            ("fd00:ec2::255", true),
            ("fd00:ec3::254", true),
            ("::1", true),
            ("10.0.0.4", true),
        ];
        for (address, is_allowed) in cases {
            assert_eq!(is_reachable(&blocklist, address, 80), is_allowed, "{address}");
            assert!(is_reachable(&blocklist, address, DNS_PORT), "{address}");
            assert!(is_reachable(&[], address, 80), "{address}");
        }
    }
}
