//! Restricts the destinations of all sockets that the processes of a cgroup create.
//!
//! One BPF program drops packets of any protocol. TCP would retransmit them for minutes, so two
//! more make `connect` fail immediately. All look the address up in one longest-prefix map.

use crate::bpf::{self, Instruction, Kind, answer, instruction, load_word, skip_unless};
use nix::libc;
use std::io;
use std::net::Ipv6Addr;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

const STORE_VALUE: u8 = 0x62;
const STORE_REGISTER: u8 = 0x63;
const MOVE_VALUE: u8 = 0xb7;
const MOVE_REGISTER: u8 = 0xbf;
const ADD: u8 = 0x07;
const LOAD_WIDE: u8 = 0x18;
const SKIP_IF_EQUAL: u8 = 0x15;
const CALL: u8 = 0x85;
/// The register that points to the end of the stack.
const FRAME: u8 = 10;

/// The map's key is on the stack: a prefix length, and then an IPv6 address, which ends the stack.
const KEY_OFFSET: i16 = -20;

/// Initializes the key as the IPv4-mapped address 0.0.0.0.
fn new_key() -> Vec<Instruction> {
    let words = [128, 0, 0, 0xffff_u32.to_be(), 0];
    (KEY_OFFSET..)
        .step_by(4)
        .zip(words)
        .map(|(offset, word)| instruction(STORE_VALUE, FRAME, offset, word))
        .collect()
}

fn point_to_stack(register: u8, offset: i16) -> [Instruction; 2] {
    [
        instruction(MOVE_REGISTER, register | FRAME << 4, 0, 0),
        instruction(ADD, register, 0, i32::from(offset) as u32),
    ]
}

/// Ends the program with the map's verdict on the key.
fn verdict(map: &OwnedFd) -> Vec<Instruction> {
    const MAP_LOOKUP_ELEM: u32 = 1;
    const PSEUDO_MAP_FD: u8 = 1;
    let mut code =
        vec![instruction(LOAD_WIDE, 1 | PSEUDO_MAP_FD << 4, 0, map.as_raw_fd() as u32), [0; 8]];
    code.extend(point_to_stack(2, KEY_OFFSET));
    code.extend([
        instruction(CALL, 0, 0, MAP_LOOKUP_ELEM),
        instruction(SKIP_IF_EQUAL, 0, 5, 0),
        instruction(MOVE_REGISTER, 1, 0, 0),
        load_word(2, 0),
        skip_unless(2, 1, 2),
    ]);
    code.extend([answer(true), answer(false)].concat());
    code
}

/// Runs `body` if the word at an offset of the program's argument has a value.
fn when(offset: i16, value: u32, body: &[Instruction]) -> Vec<Instruction> {
    [&[load_word(2, offset), skip_unless(2, value, body.len() as i16)], body].concat()
}

/// The program for `struct bpf_sock_addr`, whose address has `len` bytes at `offset`.
fn connect_program(map: &OwnedFd, offset: i16, len: i16) -> Vec<Instruction> {
    const TYPE_OFFSET: i16 = 32;
    let mut body = new_key();
    for word in (0..len).step_by(4) {
        body.extend([
            load_word(2, offset + word),
            instruction(STORE_REGISTER, FRAME | 2 << 4, word - len, 0),
        ]);
    }
    body.extend(verdict(map));
    // Programs connect a UDP socket to a public address only to learn their own address.
    [when(TYPE_OFFSET, libc::SOCK_STREAM as u32, &body), answer(true).into()].concat()
}

/// The program for `struct __sk_buff`, whose data begins with the IP header.
fn packet_program(map: &OwnedFd) -> Vec<Instruction> {
    const PROTOCOL_OFFSET: i16 = 16;
    const SKB_LOAD_BYTES: u32 = 26;
    let mut code = new_key();
    for (protocol, offset, len) in [(libc::ETH_P_IP, 16, 4), (libc::ETH_P_IPV6, 24, 16)] {
        let mut body =
            vec![instruction(MOVE_VALUE, 2, 0, offset), instruction(MOVE_VALUE, 4, 0, len)];
        body.extend(point_to_stack(3, -(len as i16)));
        body.extend([instruction(CALL, 0, 0, SKB_LOAD_BYTES), instruction(SKIP_IF_EQUAL, 0, 2, 0)]);
        body.extend(answer(false));
        body.extend(verdict(map));
        code.extend(when(PROTOCOL_OFFSET, (protocol as u16).to_be().into(), &body));
    }
    code.extend(answer(false));
    code
}

/// A filter that the kernel has accepted.
#[derive(Debug)]
pub struct EgressFilter([(Kind, OwnedFd); 3]);

impl EgressFilter {
    /// Each rule is a network, the length of its prefix, and whether it is allowed. IPv4 networks
    /// are IPv4-mapped. An address that matches no rule is denied.
    pub fn new(rules: &[(Ipv6Addr, u8, bool)]) -> io::Result<EgressFilter> {
        let map = bpf::prefix_map(rules)?;
        let load =
            |kind, code: Vec<Instruction>| bpf::load(kind, &code).map(|program| (kind, program));
        Ok(EgressFilter([
            load(Kind::Egress, packet_program(&map))?,
            load(Kind::Connect4, connect_program(&map, 4, 4))?,
            load(Kind::Connect6, connect_program(&map, 8, 16))?,
        ]))
    }

    /// Attaches the filter to a v2 cgroup, for the lifetime of that cgroup.
    pub fn attach(&self, group: BorrowedFd<'_>) -> io::Result<()> {
        self.0.iter().try_for_each(|(kind, program)| bpf::attach(group, program, *kind))
    }
}
