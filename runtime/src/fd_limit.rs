//! Raises the limit on open file descriptors (`RLIMIT_NOFILE`).
//!
//! Unless Trainyard's systemd unit starts the process, the soft limit is usually 1,024. That is too
//! low for a coordinator with a few hundred nodes. A process may raise its soft limit up to the
//! hard limit.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The highest soft limit that is requested. None of our processes needs more descriptors, although
/// some systems allow 10^9.
const DESCRIPTORS_MAX: u64 = 1 << 20;

/// Raises the soft limit to the hard limit, but not above 2^20, and returns the limit in effect.
pub fn raise_soft_limit() -> usize {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let target_limit = maximum.unwrap_or(DESCRIPTORS_MAX).min(DESCRIPTORS_MAX);
    let soft_limit = current.unwrap_or(DESCRIPTORS_MAX);
    let raised_limits = Rlimit { current: Some(target_limit), maximum };
    let is_raised = soft_limit < target_limit && setrlimit(Resource::Nofile, raised_limits).is_ok();
    let new_limit = if is_raised { target_limit } else { soft_limit };
    usize::try_from(new_limit).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_raised_and_not_lowered() {
        let original_limits = getrlimit(Resource::Nofile);
        let new_limit = raise_soft_limit() as u64;
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        assert_eq!(current, Some(new_limit));
        assert_eq!(maximum, original_limits.maximum);
        assert!(new_limit >= original_limits.current.unwrap().min(DESCRIPTORS_MAX));
        assert!(new_limit >= maximum.unwrap_or(DESCRIPTORS_MAX).min(DESCRIPTORS_MAX));
    }
}
