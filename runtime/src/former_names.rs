//! The former names of this crate's methods and associated constants.
//!
//! They forward to the present names, so that code written for earlier releases of the Rust SDK
//! still compiles. New code uses the present names. `client/sdk/tests/released_names` checks that
//! no released name disappears.
//!
//! The former names of types, free functions and other constants are not here. Each must be
//! declared in its original module, so that its old path still resolves.

use crate::archive::Manifest;
use crate::files::FileError;
use crate::identity::{
    CertificateInfo, Identity, IdentityError, KeyWithCsr, PeerError, Principal, PrincipalKind,
    Trust,
};

#[doc(hidden)]
impl Manifest {
    #[must_use]
    pub fn head_of(manifest_bytes: &[u8]) -> Vec<u8> {
        Manifest::stream_prefix(manifest_bytes)
    }

    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.total_file_bytes()
    }
}

#[doc(hidden)]
impl FileError {
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.is_disk_full()
    }
}

#[doc(hidden)]
impl PrincipalKind {
    #[must_use]
    pub fn word(self) -> &'static str {
        self.name()
    }

    #[must_use]
    pub fn from_word(name: &str) -> Option<PrincipalKind> {
        PrincipalKind::from_name(name)
    }
}

#[doc(hidden)]
impl Principal {
    #[must_use]
    pub fn number(self) -> u64 {
        self.numeric_id()
    }
}

#[doc(hidden)]
impl CertificateInfo {
    pub fn read(der: &[u8]) -> Result<CertificateInfo, PeerError> {
        CertificateInfo::from_der(der)
    }

    #[must_use]
    pub fn is_current(&self, now_wall_ms: u64) -> bool {
        self.is_unexpired(now_wall_ms)
    }

    #[must_use]
    pub fn may_follow(&self, old: &CertificateInfo, now_wall_ms: u64) -> bool {
        self.may_replace(old, now_wall_ms)
    }

    #[must_use]
    pub fn asks(&self, now_wall_ms: u64, random: u64) -> bool {
        self.should_request_renewal(now_wall_ms, random)
    }

    #[must_use]
    pub fn is_due(&self, now_wall_ms: u64, random: u64) -> bool {
        self.should_reissue(now_wall_ms, random)
    }
}

#[doc(hidden)]
impl Identity {
    #[must_use]
    pub fn peer(&self) -> &CertificateInfo {
        self.certificate_info()
    }
}

#[doc(hidden)]
impl KeyWithCsr {
    pub fn complete(self, certificate: &[u8], trust: Trust) -> Result<Identity, IdentityError> {
        self.into_identity(certificate, trust)
    }
}
