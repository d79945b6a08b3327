//! The names and UIDs of the Unix accounts that agents and `yard deploy` create.
//!
//! A *login* is the name of an account.

use std::ops::{Range, RangeInclusive};

/// The longest name that `useradd` accepts.
pub const LOGIN_BYTES_MAX: usize = 32;
/// The range of [`uid_from_digest`]. Neither Linux distributions nor systemd allocate UIDs from
/// this range, and it fits an `i32`.
const DERIVED_UIDS: Range<u32> = 0x7000_0000..0x7ffe_0000;
/// Lower UIDs belong to system accounts.
const UID_MIN: u32 = 1_000;
/// 65533 owns a node's public cache, 65534 is `nobody`, and 65535 is the invalid 16-bit UID.
const SPECIAL_UIDS: RangeInclusive<u32> = 65_533..=65_535;

/// Whether the UID is reserved for the system, for the owner of the node's public cache or for
/// `nobody`, or does not fit an `i32`.
pub fn is_reserved_uid(uid: u32) -> bool {
    uid < UID_MIN || SPECIAL_UIDS.contains(&uid) || i32::try_from(uid).is_err()
}

/// Whether a new account may have this name.
pub fn is_valid_login(login: &str) -> bool {
    let is_valid_first = |byte: u8| byte.is_ascii_lowercase() || byte == b'_';
    let is_valid_byte =
        |byte: u8| is_valid_first(byte) || byte.is_ascii_digit() || b".-".contains(&byte);
    let has_valid_bytes =
        login.bytes().next().is_some_and(is_valid_first) && login.bytes().all(is_valid_byte);
    has_valid_bytes && login.len() <= LOGIN_BYTES_MAX && login != "root"
}

/// Derives a UID from the SHA-256 digest of a login. This function must never change, because files
/// on shared volumes are owned by the UIDs that it returns.
pub fn uid_from_digest(digest: &[u8; 32]) -> u32 {
    let leading_bits = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]);
    DERIVED_UIDS.start + leading_bits % (DERIVED_UIDS.end - DERIVED_UIDS.start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_uids_are_not_reserved() {
        assert!(!is_reserved_uid(DERIVED_UIDS.start) && !is_reserved_uid(DERIVED_UIDS.end));
    }
}
