//! The sessions of signed-in browsers and API clients. Each session has a certificate and a private
//! key for its user; the key exists only in memory.

use crate::form_answers::FormAnswers;
use crate::row_details::RowDetails;
use crate::wait_reasons::WaitReasonCache;
use data_encoding::BASE64URL_NOPAD;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;
use yard_client::Client;
use yard_present::output::Tone;
use yard_runtime::digest::{Hash, Sha256};

/// The limit on sessions, over all users. Each session has its own connection to a coordinator.
const SESSIONS_MAX: usize = 800;
const SESSIONS_PER_USER_MAX: usize = 16;

pub(crate) struct Session {
    /// Calls the coordinators with the user's certificate.
    pub(crate) client: Client,
    pub(crate) user_id: u64,
    pub(crate) expires_wall_ms: u64,
    /// Why the queued jobs on this user's pages are waiting.
    pub(crate) reason_cache: Arc<WaitReasonCache>,
    pub(crate) row_details: RowDetails,
    pub(crate) form_answers: FormAnswers,
    /// Messages about the last action, each with its display style. The next page shows them once.
    pub(crate) flash_messages: Mutex<Vec<(Tone, String)>>,
}

impl Session {
    pub(crate) fn new(client: Client, user_id: u64, expires_wall_ms: u64) -> Arc<Session> {
        Arc::new(Session {
            client,
            user_id,
            expires_wall_ms,
            reason_cache: Arc::default(),
            row_details: RowDetails::default(),
            form_answers: FormAnswers::default(),
            flash_messages: Mutex::default(),
        })
    }
}

/// The secret that identifies a request's session. A cookie is never accepted as a bearer token,
/// nor the reverse, because the origin check against CSRF applies only to requests with a cookie.
#[derive(Clone, Copy)]
pub(crate) enum SessionSecret<'a> {
    Cookie(&'a str),
    Bearer(&'a str),
}

impl SessionSecret<'_> {
    fn hash(self) -> Hash {
        match self {
            SessionSecret::Cookie(text) => sha256(format!("cookie.{text}")),
            SessionSecret::Bearer(text) => sha256(format!("bearer.{text}")),
        }
    }
}

/// Sessions by the hash of their secret, so that the timing of a lookup does not reveal a secret.
#[derive(Default)]
pub(crate) struct Sessions(Mutex<HashMap<Hash, Entry>>);

struct Entry {
    session: Arc<Session>,
    last_used_at: Instant,
    /// Why the session is no longer valid. The entry stays, so that each tab can show the reason.
    end_reason: Option<String>,
}

impl Sessions {
    /// Looks up a valid session, and marks it as recently used.
    pub(crate) fn get_and_touch(&self, secret: SessionSecret<'_>) -> Option<Arc<Session>> {
        let mut entries = self.0.lock();
        let entry = entries.get_mut(&secret.hash()).filter(|entry| entry.end_reason.is_none())?;
        entry.last_used_at = Instant::now();
        Some(Arc::clone(&entry.session))
    }

    /// Adds a session, and removes expired ones. If the user is at their limit, evicts their least
    /// recently used session. Otherwise, if the portal is at its limit, evicts the least recently
    /// used session of any user.
    pub(crate) fn insert(&self, secret: SessionSecret<'_>, session: Arc<Session>) {
        let mut entries = self.0.lock();
        let now_wall_ms = yard_sdk::now_wall_ms();
        entries.retain(|_, entry| entry.session.expires_wall_ms > now_wall_ms);
        let is_same_user = |entry: &Entry| entry.session.user_id == session.user_id;
        let user_session_count = entries.values().filter(|entry| is_same_user(entry)).count();
        let is_user_at_limit = user_session_count >= SESSIONS_PER_USER_MAX;
        let is_portal_at_limit = entries.len() >= SESSIONS_MAX;
        let can_evict =
            |entry: &Entry| if is_user_at_limit { is_same_user(entry) } else { is_portal_at_limit };
        let candidates = entries.iter().filter(|(_, entry)| can_evict(entry));
        if let Some((&oldest_hash, _)) = candidates.min_by_key(|(_, entry)| entry.last_used_at) {
            entries.remove(&oldest_hash);
        }
        entries.insert(
            secret.hash(),
            Entry { session, last_used_at: Instant::now(), end_reason: None },
        );
    }

    /// Makes a session invalid for good.
    pub(crate) fn end(&self, secret: SessionSecret<'_>, reason: &str) {
        if let Some(entry) = self.0.lock().get_mut(&secret.hash()) {
            entry.end_reason = Some(reason.into());
        }
    }

    pub(crate) fn end_reason(&self, secret: SessionSecret<'_>) -> Option<String> {
        self.0.lock().get(&secret.hash())?.end_reason.clone()
    }

    /// Removes a session, and the tokens that were created with it.
    pub(crate) fn remove_with_tokens(&self, secret: SessionSecret<'_>) {
        let mut entries = self.0.lock();
        if let Some(removed) = entries.remove(&secret.hash()) {
            entries.retain(|_, entry| !Arc::ptr_eq(&entry.session, &removed.session));
        }
    }
}

/// 256 random bits, safe in a URL.
pub(crate) fn new_secret() -> String {
    BASE64URL_NOPAD.encode(&rand::random::<[u8; 32]>())
}

pub(crate) fn sha256(bytes: impl AsRef<[u8]>) -> Hash {
    let mut hasher = Sha256::default();
    hasher.update(bytes.as_ref());
    hasher.finish()
}
