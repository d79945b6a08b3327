//! An address blocklist for a v2 cgroup: BPF programs that the kernel runs when a process connects,
//! or sends without a connection. They stay attached for the lifetime of the cgroup.

use crate::bpf::{self, Instruction, Kind, answer, load_word, skip_unless};
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::BorrowedFd;

/// DNS is always allowed, because some clouds serve it from the same address as their instance
/// credentials.
const DNS_PORT: u16 = 53;

/// The byte offsets of the destination's fields in `struct bpf_sock_addr`.
const V4_OFFSET: i16 = 4;
const V6_OFFSET: i16 = 8;
const PORT_OFFSET: i16 = 24;

/// Splits an address into 32-bit words, keeping the network byte order.
fn words(bytes: &[u8]) -> Vec<u32> {
    let word = |chunk: &[u8]| u32::from_ne_bytes([chunk[0], chunk[1], chunk[2], chunk[3]]);
    bytes.chunks_exact(4).map(word).collect()
}

/// A program that denies these addresses, each given as its words, and compares them with the field
/// at `offset`. It allows all other addresses, and the DNS port.
fn program(offset: i16, addresses: &[Vec<u32>]) -> Vec<Instruction> {
    let port = u32::from(DNS_PORT.to_be());
    let mut code = vec![load_word(2, PORT_OFFSET), skip_unless(2, port, 2)];
    code.extend(answer(true));
    for address in addresses {
        // If a word differs, jump past this address's denial.
        let count = address.len() as i16;
        for (index, word) in address.iter().enumerate() {
            let index = index as i16;
            code.push(load_word(2, offset + 4 * index));
            code.push(skip_unless(2, *word, 2 * (count - index - 1) + 2));
        }
        code.extend(answer(false));
    }
    code.extend(answer(true));
    code
}

/// The program for each hook.
fn programs(addresses: &[IpAddr]) -> [(Kind, Vec<Instruction>); 4] {
    let v4_words = |address: &IpAddr| match address {
        IpAddr::V4(address) => Some(words(&address.octets())),
        IpAddr::V6(address) => address.to_ipv4_mapped().map(|address| words(&address.octets())),
    };
    let to_v6 = |address: &IpAddr| -> Ipv6Addr {
        match address {
            // An IPv6 socket reaches IPv4 addresses through their IPv4-mapped form.
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => *address,
        }
    };
    let v4 = program(V4_OFFSET, &addresses.iter().filter_map(v4_words).collect::<Vec<_>>());
    let v6: Vec<_> = addresses.iter().map(|address| words(&to_v6(address).octets())).collect();
    let v6 = program(V6_OFFSET, &v6);
    let connects = [Kind::Connect4, Kind::Connect6];
    let sends = [Kind::Send4, Kind::Send6];
    [(connects[0], v4.clone()), (connects[1], v6.clone()), (sends[0], v4), (sends[1], v6)]
}

/// Blocks these addresses for a v2 cgroup and its descendants. Replaces any earlier blocklist.
pub fn block_addresses(group: BorrowedFd<'_>, addresses: &[IpAddr]) -> io::Result<()> {
    for (kind, code) in programs(addresses) {
        let program = (!addresses.is_empty()).then(|| bpf::load(kind, &code)).transpose()?;
        bpf::replace(group, program.as_ref(), kind)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether an address may be reached at a port.
    fn reaches(refused: &[IpAddr], address: &str, port: u16) -> bool {
        let address: IpAddr = address.parse().unwrap();
        let mut context = [0u32; 7];
        context[6] = u32::from(port.to_be());
        let kinds = match address {
            IpAddr::V4(address) => {
                context[1] = words(&address.octets())[0];
                [Kind::Connect4, Kind::Send4]
            }
            IpAddr::V6(address) => {
                context[2..6].copy_from_slice(&words(&address.octets()));
                [Kind::Connect6, Kind::Send6]
            }
        };
        let programs = programs(refused);
        let program_for =
            |kind| programs.iter().find(|(hook, _)| *hook == kind).map(|(_, code)| code);
        let [connects, sends] = kinds.map(|kind| bpf::run(program_for(kind).unwrap(), &context));
        assert_eq!(connects, sends);
        connects
    }

    #[test]
    fn blocked_addresses_are_denied_in_every_form_and_others_are_allowed() {
        let refused = ["169.254.169.254", "168.63.129.16", "fd00:ec2::254"];
        let refused = refused.map(|address| address.parse().unwrap());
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
            assert_eq!(reaches(&refused, address, 80), is_allowed, "{address}");
            assert!(reaches(&refused, address, DNS_PORT), "{address}");
            assert!(reaches(&[], address, 80), "{address}");
        }
    }
}
