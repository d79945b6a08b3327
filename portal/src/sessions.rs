//! Signed-in browsers and API clients. Their keys exist only in memory.

use crate::reasons::Reasons;
use data_encoding::BASE64URL_NOPAD;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;
use yard_client::Client;
use yard_present::output::Tone;
use yard_runtime::digest::{Hash, Sha256};

/// Each session has a connection, and a coordinator accepts 1,000 from one address.
const SESSIONS_MAX: usize = 800;
const USER_SESSIONS_MAX: usize = 16;

pub(crate) struct Session {
    pub(crate) client: Client,
    pub(crate) user: u64,
    pub(crate) expires_wall_ms: u64,
    pub(crate) reasons: Arc<Reasons>,
    /// The result of the last action, for the next page.
    pub(crate) flash: Mutex<Vec<(Tone, String)>>,
}

impl Session {
    pub(crate) fn new(client: Client, user: u64, expires_wall_ms: u64) -> Arc<Session> {
        Arc::new(Session {
            client,
            user,
            expires_wall_ms,
            reasons: Arc::default(),
            flash: Mutex::default(),
        })
    }
}

/// The secret of a request. A cookie is never accepted as a bearer token, nor the reverse: only a
/// request with a cookie has its origin checked.
#[derive(Clone, Copy)]
pub(crate) enum Secret<'a> {
    Cookie(&'a str),
    Bearer(&'a str),
}

impl Secret<'_> {
    fn hash(self) -> Hash {
        match self {
            Secret::Cookie(text) => sha256(format!("cookie.{text}")),
            Secret::Bearer(text) => sha256(format!("bearer.{text}")),
        }
    }
}

/// Sessions by the hash of their secret, so that the time of a lookup reveals nothing.
#[derive(Default)]
pub(crate) struct Sessions(Mutex<HashMap<Hash, Entry>>);

struct Entry {
    session: Arc<Session>,
    used: Instant,
}

impl Sessions {
    pub(crate) fn get(&self, secret: Secret<'_>) -> Option<Arc<Session>> {
        let mut all = lock(&self.0);
        let entry = all.get_mut(&secret.hash())?;
        entry.used = Instant::now();
        Some(Arc::clone(&entry.session))
    }

    /// Adds a session. At a limit, it replaces the least recently used one.
    pub(crate) fn insert(&self, secret: Secret<'_>, session: Arc<Session>) {
        let mut all = lock(&self.0);
        let now_wall_ms = yard_sdk::now_wall_ms();
        all.retain(|_, entry| entry.session.expires_wall_ms > now_wall_ms);
        let is_own = |entry: &Entry| entry.session.user == session.user;
        let user_is_full = all.values().filter(|it| is_own(it)).count() >= USER_SESSIONS_MAX;
        let may_go =
            |entry: &Entry| if user_is_full { is_own(entry) } else { all.len() >= SESSIONS_MAX };
        if let Some((&oldest, _)) = all.iter().filter(|it| may_go(it.1)).min_by_key(|it| it.1.used)
        {
            all.remove(&oldest);
        }
        all.insert(secret.hash(), Entry { session, used: Instant::now() });
    }

    pub(crate) fn remove(&self, secret: Secret<'_>) {
        lock(&self.0).remove(&secret.hash());
    }
}

/// 256 random bits, safe in a URL.
pub(crate) fn new_secret() -> String {
    BASE64URL_NOPAD.encode(&rand::random::<[u8; 32]>())
}

pub(crate) fn sha256(text: impl AsRef<[u8]>) -> Hash {
    let mut hash = Sha256::default();
    hash.update(text.as_ref());
    hash.finish()
}

/// No critical section of this crate leaves its data half changed.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
