//! The idle limit of `yard notebook`, which keeps a forgotten notebook from holding a paid VM.
//!
//! The job enforces the limit itself, with `notebook_idle.py`, so it needs no client.

use crate::args::IdleLimit;
use yard_common::spec::time::DurationMs;
use yard_proto::v1;

/// The limit in managed pools, unless `--idle-limit` sets another.
const DEFAULT_MS: u64 = 3_600_000;

/// Installs the configuration file if the limit applies. It takes [`IdlePolicy::arguments`].
pub(super) const INSTALL: &str = r#"if [ "$2" = all ] || [ -n "$YARD_MANAGED_NODE" ]; then
  config="$YARD_JOB_TEMP/jupyter-config"
  mkdir -p "$config" && printf %s "$3" >"$config/jupyter_server_config.py" || exit
  export NOTEBOOK_IDLE_LIMIT_S="$1"
  export JUPYTER_CONFIG_PATH="$config${JUPYTER_CONFIG_PATH:+:$JUPYTER_CONFIG_PATH}"
fi
"#;

/// A notebook's idle limit, and where it applies.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct IdlePolicy {
    limit: DurationMs,
    /// Whether the job may also run on a node that was installed by hand, where it has no limit.
    is_conditional: bool,
}

impl IdlePolicy {
    /// `pools` are those in which the job may run. None: it has no limit.
    pub(super) fn choose(flag: Option<IdleLimit>, pools: &[v1::Pool]) -> Option<IdlePolicy> {
        match flag {
            Some(IdleLimit(limit)) => Some(IdlePolicy { limit: limit?, is_conditional: false }),
            None if pools.iter().all(|pool| pool.managed.is_none()) => None,
            None => Some(IdlePolicy {
                limit: DurationMs::new(DEFAULT_MS)?,
                is_conditional: pools.iter().any(|pool| pool.managed.is_none() && pool.nodes > 0),
            }),
        }
    }

    /// The arguments of [`INSTALL`], from `$0` on.
    pub(super) fn arguments(&self) -> [String; 4] {
        let seconds = (self.limit.ms() / 1_000).to_string();
        let nodes = if self.is_conditional { "managed" } else { "all" };
        ["notebook", &seconds, nodes, include_str!("notebook_idle.py")].map(String::from)
    }

    /// The line for the user.
    pub(super) fn describe(&self) -> String {
        let place = if self.is_conditional { "in a managed pool, " } else { "" };
        format!(
            "idle limit: {place}the notebook stops after {} without running code or an open \
             browser tab; change that with --idle-limit DURATION, or --idle-limit none",
            self.limit
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds and the nodes that the job receives, with a pool for each flag in `managed`.
    fn policy(flag: Option<&str>, managed: &[bool]) -> Option<String> {
        let flag = flag.map(|text| text.parse().unwrap());
        let pool = |is_managed: &bool| v1::Pool {
            managed: is_managed.then(Default::default),
            nodes: 1,
            ..v1::Pool::default()
        };
        let pools: Vec<v1::Pool> = managed.iter().map(pool).collect();
        Some(IdlePolicy::choose(flag, &pools)?.arguments()[1..3].join(" "))
    }

    #[test]
    fn the_default_applies_only_in_managed_pools_and_the_flag_everywhere() {
        assert_eq!(policy(None, &[false]), None);
        assert_eq!(policy(None, &[true]).unwrap(), "3600 all");
        assert_eq!(policy(None, &[false, true]).unwrap(), "3600 managed");
        assert_eq!(policy(Some("90m"), &[false]).unwrap(), "5400 all");
        for off in ["none", "Off", "0", "0s"] {
            assert_eq!(policy(Some(off), &[true]), None, "{off}");
        }
        assert!("4s".parse::<IdleLimit>().unwrap_err().contains("minimum is 5s"));
    }
}
