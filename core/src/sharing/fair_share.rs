//! Fair share: the usage of each workspace and user as an exponential moving average, in integers.

use super::Sharing;
use crate::state::{QuotaSubjects, QuotaUsage};
use minicbor::{Decode, Encode};
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_common::id::{PrincipalId, WorkspaceId};

/// The [`fair_share_cost`] of one GPU, or of 16 CPUs.
pub const FAIR_SHARE_COST_PER_GPU: u64 = 80_000;
/// One GPU costs as much as this many thousandths of a CPU.
const CPU_MILLI_PER_GPU: u64 = 16_000;
/// Fractional bits of an average, so that an update after a millisecond is not lost to rounding.
const AVERAGE_FRACTION_BITS: u32 = 26;
/// Fractional bits of a decay factor.
const FACTOR_FRACTION_BITS: u32 = 60;
/// The natural logarithm of 2, with `FACTOR_FRACTION_BITS` fractional bits.
const LN_2: u128 = 799_144_290_325_165_979;

/// Identifies the account of a whole workspace, or of one user in it.
pub type AccountKey = (WorkspaceId, Option<PrincipalId>);

/// The fair-share cost of a set of resources.
#[must_use]
pub fn fair_share_cost(usage: &QuotaUsage) -> u64 {
    let total = usage.charged_total();
    let gpu_cost =
        total.gpu_parts.saturating_mul(FAIR_SHARE_COST_PER_GPU / u64::from(WHOLE_GPU_PARTS));
    let cpu_cost = total.cpu_milli.saturating_mul(FAIR_SHARE_COST_PER_GPU / CPU_MILLI_PER_GPU);
    gpu_cost.saturating_add(cpu_cost)
}

/// The usage of a workspace or user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct UsageAccount {
    /// The fair-share cost of the account's running attempts.
    #[n(0)]
    pub cost_rate: u64,
    /// The moving average of `cost_rate` at `updated_at_ms`, in fixed point.
    #[n(1)]
    average_fixed_point: u64,
    #[n(2)]
    updated_at_ms: u64,
    /// For a user's account: the cluster time at which a promoted job of the user last started. A
    /// job is *promoted* when a long wait moves it ahead in its queue.
    #[n(3)]
    pub promoted_at_ms: u64,
}

impl UsageAccount {
    /// The moving average of the account's running cost.
    #[must_use]
    pub fn average_cost(&self, now_ms: u64, half_life_ms: u64) -> u64 {
        self.advanced_to(now_ms, half_life_ms).average_fixed_point >> AVERAGE_FRACTION_BITS
    }

    /// The account with its moving average updated to `now_ms`.
    pub(crate) fn advanced_to(&self, now_ms: u64, half_life_ms: u64) -> UsageAccount {
        let decay_factor = decay(now_ms.saturating_sub(self.updated_at_ms), half_life_ms);
        let running_fixed_point =
            u128::from(self.cost_rate.saturating_mul(1 << AVERAGE_FRACTION_BITS));
        let weighted_sum = u128::from(self.average_fixed_point) * decay_factor
            + running_fixed_point * ((1 << FACTOR_FRACTION_BITS) - decay_factor);
        let rounded_average =
            ((weighted_sum + (1 << (FACTOR_FRACTION_BITS - 1))) >> FACTOR_FRACTION_BITS) as u64;
        UsageAccount { average_fixed_point: rounded_average, updated_at_ms: now_ms, ..*self }
    }
}

/// A workspace's fair-share weight and guaranteed quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Entitlement {
    /// Its weight relative to other workspaces.
    #[n(0)]
    pub weight: u32,
    /// Guaranteed GPUs, in ten-thousandths; 0 means no guarantee.
    #[n(1)]
    pub gpu_parts: u64,
    /// Guaranteed CPUs, in thousandths; 0 means no guarantee.
    #[n(2)]
    pub cpu_milli: u64,
}

impl Default for Entitlement {
    fn default() -> Self {
        Entitlement { weight: 1, gpu_parts: 0, cpu_milli: 0 }
    }
}

impl Sharing {
    /// A workspace's weight and guarantee.
    #[must_use]
    pub fn entitlement(&self, workspace: WorkspaceId) -> Entitlement {
        self.entitlements.get(&workspace).copied().unwrap_or_default()
    }

    /// The account with this key, or an empty one if no job has been charged to it.
    #[must_use]
    pub fn account(&self, key: AccountKey) -> UsageAccount {
        self.accounts.get(&key).copied().unwrap_or_default()
    }

    /// The sum of an account's average and running cost. Fair share serves the account with the
    /// lowest score first. A workspace's score is divided by its weight before the comparison.
    #[must_use]
    pub fn usage_score(&self, key: AccountKey, now_ms: u64) -> u64 {
        let account = self.account(key);
        account.average_cost(now_ms, self.settings.half_life_ms).saturating_add(account.cost_rate)
    }

    /// Updates the running cost of a job's two accounts: that of its workspace and that of its
    /// owner.
    pub(crate) fn update_cost_rate(
        &mut self,
        subjects: &QuotaSubjects,
        now_ms: u64,
        update: impl Fn(u64) -> u64,
    ) {
        for key in [(subjects.workspace, None), (subjects.workspace, Some(subjects.owner))] {
            let account = self.account(key).advanced_to(now_ms, self.settings.half_life_ms);
            self.accounts
                .insert(key, UsageAccount { cost_rate: update(account.cost_rate), ..account });
        }
    }
}

/// 2 to the power of `-elapsed_ms / half_life_ms`, in fixed point. Whole half-lives are a shift,
/// and the remainder uses the Taylor series of the exponential.
fn decay(elapsed_ms: u64, half_life_ms: u64) -> u128 {
    let exponent = LN_2 * u128::from(elapsed_ms % half_life_ms) / u128::from(half_life_ms);
    let mut sum = 0;
    let mut term = 1u128 << FACTOR_FRACTION_BITS;
    let mut term_index = 0;
    while term > 0 {
        sum = if term_index % 2 == 0 { sum + term } else { sum - term };
        term_index += 1;
        term = ((term * exponent) >> FACTOR_FRACTION_BITS) / term_index;
    }
    sum >> (elapsed_ms / half_life_ms).min(u64::from(u128::BITS - 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEEK_MS: u64 = 7 * 24 * 3_600_000;

    #[test]
    fn usage_approaches_the_running_cost_and_then_halves() {
        let busy_account = UsageAccount { cost_rate: 1_000_000, ..UsageAccount::default() };
        assert_eq!(busy_account.average_cost(WEEK_MS / 2, WEEK_MS), 292_893);
        assert_eq!(busy_account.average_cost(u64::MAX, WEEK_MS), 1_000_000);
        let idle_account =
            UsageAccount { cost_rate: 0, ..busy_account.advanced_to(WEEK_MS, WEEK_MS) };
        assert_eq!(idle_account.average_cost(3 * WEEK_MS, WEEK_MS), 125_000);
    }

    #[test]
    fn frequent_updates_accumulate_no_rounding_error() {
        let busy_account =
            UsageAccount { cost_rate: 8 * FAIR_SHARE_COST_PER_GPU, ..UsageAccount::default() };
        let updated_account =
            (0..100_000).fold(busy_account, |account, now_ms| account.advanced_to(now_ms, WEEK_MS));
        assert_eq!(
            [busy_account, updated_account].map(|account| account.average_cost(100_000, WEEK_MS)),
            [73, 73]
        );
    }
}
