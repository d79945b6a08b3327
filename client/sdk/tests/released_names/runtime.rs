//! Fails to compile if `yard_runtime` loses a name that an earlier release of the SDK exposed in
//! its signatures. `main.rs` explains the lists.

mod archive {
    use yard_runtime::archive::{Content, Entry, Kind, Manifest, ManifestError};

    fields! { Content: sha256, len }
    fields! { Entry: path, kind }
    variants! { Kind: Directory, File, Link }
    fields! { Kind::File: content, executable }
    methods! {
        Manifest: new, from_bytes, to_bytes, hash_of, head_of, entries, files, contents, bytes
    }
    variants! { ManifestError: Form, Path, Order, Parent, Len }
}

mod digest {
    use yard_runtime::digest::Hash;
}

mod download {
    use yard_runtime::download::{DownloadError, Kind, Located, Page, Remote, RemoteError, Report};

    variants! { DownloadError: Remote, NotFound, NotAllowed, TooMany, NoSpace, Local }
    variants! { Kind: Directory, File, Link, Special, NotUtf8 }
    fields! { Kind::File: len, executable }
    fields! { Located: path, kind, nodes, missing }
    fields! { Page: entries, more }
    fields! { Report: files, bytes, by_node, notes, missing }

    fn remote_methods<R: Remote>(_: R::Error) {
        let _ = (R::nodes, R::list, R::read);
    }

    fn remote_error_methods<E: RemoteError>() {
        let _ = (E::is_not_found, E::is_unreachable, E::cause);
    }
}

mod files {
    use yard_runtime::files::FileError;

    variants! {
        FileError: Open, Read, TooLarge, NotText, NotPrivate, NotOurs, NoFolder, Write, Flush,
        Rename, MakeFolder, Locked
    }
    methods! { FileError: is_full }
}

mod identity {
    use yard_runtime::identity::{
        Fingerprint, Identity, IdentityError, Peer, PeerError, Principal, PrincipalKind,
        TokenError, TokenKind, Trust,
    };

    methods! { Identity: load, load_files, save, peer, trust }
    variants! {
        IdentityError: File, MakeKey, ReadKey, ReadAuthority, WriteRequest, LargeRequest,
        ReadRequest, WeakKey, BadName, Sign, BadCredential, BadPem, BadBundle, Fingerprint, Peer,
        Exists, OtherKey, KeyMismatch
    }
    fields! { IdentityError::Fingerprint: found, expected }
    fields! { Peer: principal, cluster, serial, not_before_wall_ms, not_after_wall_ms }
    methods! {
        Peer: read, issued_wall_ms, is_renewable, is_current, is_valid, may_follow, asks, is_due,
        renew_at_wall_ms
    }
    variants! { PeerError: Unreadable, NoPrincipal, LongSerial, OtherCluster, NotIssued }
    variants! { Principal: Member, Node, User }
    methods! { Principal: kind, number, uri, from_uri }
    variants! { PrincipalKind: Member, Node, User }
    methods! { PrincipalKind: ALL, word, from_word }
    variants! { TokenError: NotAToken, Parts, Damaged, OtherKind }
    fields! { TokenError::OtherKind: found, wanted }
    variants! { TokenKind: Join, Login, Member, Renew }
    methods! {
        Trust: from_certificates, from_pem, to_pem, cluster, fingerprint, certificates,
        verify_client, verify_server
    }
}

mod tls {
    use yard_runtime::tls::{ConnectError, Expect, TlsError};

    variants! { ConnectError: Address, Dial, TimedOut, Handshake, Distrusted, Protocol, OtherPeer }
    fields! { ConnectError::OtherPeer: address, found, expected }
    variants! { Expect: Any, Only }
    variants! { TlsError: NotCurrent, Unusable }
}
